//! `LD_PRELOAD` shim that shifts the wall clock. `ORRERY_CLOCK_OFFSET` names a file whose first 8
//! bytes are the offset in nanoseconds, little-endian. The file is memory-mapped, so a change
//! applies to the next clock read.
//!
//! The monotonic clock is not shifted: Rust's standard library passes absolute monotonic deadlines
//! to raw system calls, and would block forever on a mismatch.

use std::{
    ptr,
    sync::atomic::{AtomicI64, AtomicPtr, AtomicU8, Ordering},
};

use libc::{c_int, c_void, clockid_t, time_t, timespec, timeval};

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Length of the mapping.
const MAP_LEN: usize = 8;

static STATE: AtomicU8 = AtomicU8::new(UNINIT);
const UNINIT: u8 = 0;
const MAPPING: u8 = 1;
const READY: u8 = 2;

/// Pointer to the mapped offset, or null if there is none.
static OFFSET: AtomicPtr<AtomicI64> = AtomicPtr::new(ptr::null_mut());

fn offset() -> i64 {
    if STATE.load(Ordering::Acquire) != READY {
        let first = STATE.compare_exchange(UNINIT, MAPPING, Ordering::AcqRel, Ordering::Acquire);
        if first.is_ok() {
            OFFSET.store(map(), Ordering::Release);
            STATE.store(READY, Ordering::Release);
        }
    }
    let addr = OFFSET.load(Ordering::Acquire);
    if addr.is_null() {
        return 0;
    }
    // SAFETY: the mapping is 8 bytes long, page-aligned, never unmapped, and accessed only
    // atomically here.
    unsafe { (*addr).load(Ordering::Relaxed) }
}

/// Maps the offset file, or returns null. Must not read a clock or allocate.
fn map() -> *mut AtomicI64 {
    // SAFETY: the name is NUL-terminated. Like libc, this reads the environment before any thread
    // modifies it.
    let path = unsafe { libc::getenv(c"ORRERY_CLOCK_OFFSET".as_ptr()) };
    if path.is_null() {
        return ptr::null_mut();
    }
    // SAFETY: `path` is a C string returned by `getenv`.
    let fd = unsafe { libc::open(path, libc::O_RDONLY | libc::O_CLOEXEC) };
    if fd < 0 {
        return ptr::null_mut();
    }
    // SAFETY: the kernel chooses the address, so no existing memory is affected.
    let mapped =
        unsafe { libc::mmap(ptr::null_mut(), MAP_LEN, libc::PROT_READ, libc::MAP_SHARED, fd, 0) };
    // SAFETY: this function owns the descriptor.
    unsafe { libc::close(fd) };
    if mapped == libc::MAP_FAILED { ptr::null_mut() } else { mapped.cast() }
}

/// Overrides libc's `clock_gettime`.
///
/// # Safety
/// `time` must be null or point to a `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the arguments are forwarded unchanged.
    let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    let is_wall = clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE;
    if result == 0 && is_wall && !time.is_null() {
        // SAFETY: the kernel has just initialized `*time`.
        let time = unsafe { &mut *time };
        let nanos = i128::from(time.tv_sec) * i128::from(NANOS_PER_SECOND)
            + i128::from(time.tv_nsec)
            + i128::from(offset());
        time.tv_sec = nanos.div_euclid(i128::from(NANOS_PER_SECOND)) as time_t;
        time.tv_nsec = nanos.rem_euclid(i128::from(NANOS_PER_SECOND)) as i64;
    }
    result as c_int
}

/// Overrides libc's `gettimeofday`.
///
/// # Safety
/// `time` must be null or point to a `timeval`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(time: *mut timeval, _zone: *mut c_void) -> c_int {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a valid `timespec`.
    let result = unsafe { clock_gettime(libc::CLOCK_REALTIME, &mut now) };
    if result == 0 && !time.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { *time = timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1_000 } };
    }
    result
}

/// Overrides libc's `time`.
///
/// # Safety
/// `seconds` must be null or point to a `time_t`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(seconds: *mut time_t) -> time_t {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a valid `timespec`.
    unsafe { clock_gettime(libc::CLOCK_REALTIME, &mut now) };
    if !seconds.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { *seconds = now.tv_sec };
    }
    now.tv_sec
}
