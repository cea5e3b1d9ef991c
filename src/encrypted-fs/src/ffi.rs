//! The functions that `file_system.cc` calls.
//!
//! Safety, for all of them: `keys` is a boxed [`Keyring`] and `cipher` a boxed [`FileCipher`],
//! which the C++ side frees once, after their last use. Both types are `Sync`. Buffers have the
//! sizes of their types, and nothing else uses them during the call.

use std::{
    ffi::{CStr, OsStr, c_char, c_void},
    io::Write,
    os::unix::ffi::OsStrExt,
    path::Path,
    ptr, slice,
};

use librocksdb_sys::rocksdb_env_t;

use crate::header::{self, Corrupt, Header};
use orrery_encryption::{FileCipher, Keyring};

/// A zero-filled buffer for an error message.
type Message = [u8; 128];

#[repr(i32)]
enum Outcome {
    Plain,
    Encrypted,
    Corrupt,
    UnknownKey,
}

#[repr(C)]
pub(crate) struct Callbacks {
    keys: *mut c_void,
    free_keys: unsafe extern "C" fn(*mut c_void),
    is_exempt: unsafe extern "C" fn(*const c_char) -> bool,
    is_encrypted: unsafe extern "C" fn(*const Header) -> bool,
    new_cipher: unsafe extern "C" fn(*mut c_void, *mut Header) -> *mut c_void,
    open_cipher:
        unsafe extern "C" fn(*mut c_void, *const Header, *mut *mut c_void, *mut Message) -> Outcome,
    apply: unsafe extern "C" fn(*mut c_void, u64, *mut u8, usize),
    free_cipher: unsafe extern "C" fn(*mut c_void),
}

unsafe extern "C" {
    pub(crate) fn orrery_encrypted_env_create(rust: &Callbacks) -> *mut rocksdb_env_t;
}

impl Callbacks {
    /// The result leaks `keys` unless it is passed to [`orrery_encrypted_env_create`], once.
    pub(crate) fn new(keys: Keyring) -> Callbacks {
        Callbacks {
            keys: into_raw(keys),
            free_keys: free::<Keyring>,
            is_exempt,
            is_encrypted,
            new_cipher,
            open_cipher,
            apply,
            free_cipher: free::<FileCipher>,
        }
    }
}

fn into_raw<T: Send + Sync>(value: T) -> *mut c_void {
    Box::into_raw(Box::new(value)).cast()
}

unsafe extern "C" fn free<T>(value: *mut c_void) {
    // SAFETY: see the module's description.
    drop(unsafe { Box::from_raw(value.cast::<T>()) });
}

unsafe extern "C" fn is_exempt(path: *const c_char) -> bool {
    // SAFETY: the pointer comes from `std::string::c_str`.
    let path = unsafe { CStr::from_ptr(path) };
    crate::is_exempt(Path::new(OsStr::from_bytes(path.to_bytes())))
}

unsafe extern "C" fn is_encrypted(bytes: *const Header) -> bool {
    // SAFETY: see the module's description.
    header::decode(unsafe { &*bytes }) != Ok(None)
}

/// Returns the cipher of a new file and writes its header, or returns null if it is to be plain.
unsafe extern "C" fn new_cipher(keys: *mut c_void, bytes: *mut Header) -> *mut c_void {
    // SAFETY: see the module's description.
    let keys = unsafe { &*keys.cast::<Keyring>() };
    let Some(cipher) = keys.new_cipher() else { return ptr::null_mut() };
    // SAFETY: see the module's description.
    unsafe { bytes.write(header::encode(&cipher.key())) };
    into_raw(cipher)
}

/// Sets `cipher` if the outcome is `Encrypted`, and `message` if it is `UnknownKey`.
unsafe extern "C" fn open_cipher(
    keys: *mut c_void,
    bytes: *const Header,
    cipher: *mut *mut c_void,
    message: *mut Message,
) -> Outcome {
    // SAFETY: see the module's description.
    let (keys, bytes, cipher, [text @ .., _]) =
        unsafe { (&*keys.cast::<Keyring>(), &*bytes, &mut *cipher, &mut *message) };
    match header::decode(bytes).map(|key| key.map(|key| keys.cipher(&key))) {
        Ok(None) => Outcome::Plain,
        Ok(Some(Ok(opened))) => {
            *cipher = into_raw(opened);
            Outcome::Encrypted
        }
        Ok(Some(Err(unknown))) => {
            // A message that does not fit is truncated.
            let _ = write!(&mut text[..], "{unknown}");
            Outcome::UnknownKey
        }
        Err(Corrupt) => Outcome::Corrupt,
    }
}

unsafe extern "C" fn apply(cipher: *mut c_void, offset: u64, bytes: *mut u8, length: usize) {
    // SAFETY: see the module's description. `bytes` has `length` bytes, and is not null.
    let (cipher, bytes) =
        unsafe { (&*cipher.cast::<FileCipher>(), slice::from_raw_parts_mut(bytes, length)) };
    cipher.apply(offset, bytes);
}
