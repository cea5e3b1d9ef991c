//! The memory of one call, as it is charged to the share of its connection.
//!
//! The listener opens a [`CallMemory`] for every request, and charges the bytes of the request and
//! of the response as they pass (`http/calls.rs`), so a handler needs no code to be counted. One
//! that can build a large response reserves the memory first, because only then can it wait.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use http::Extensions;

use orrery_memory::{ACCOUNT, Charge, Class, OpenCall, Refusal, Share, limits::STREAM_BYTES};

/// The charge for any call, in bytes: its futures, its buffers, and its small messages.
const CALL_BYTES: usize = 12 << 10;

/// The size of a request, and of a response, that [`CALL_BYTES`] includes.
pub(crate) const INCLUDED_BYTES: usize = 2 << 10;

/// Whether a call may use the reserve of the account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// A lease renewal, a health probe, or a request for the member's status.
    Essential,
}

/// The charges of a call, which end when the last clone is dropped. A request extension.
#[derive(Clone, Debug)]
pub struct CallMemory(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    call: OpenCall,
    priority: Priority,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// For the call itself and its request.
    input: Charge,
    /// The part of `input` that does not depend on the request's body.
    fixed_bytes: usize,
    is_lasting: bool,
    /// Whether the response is sent in pages.
    is_long: bool,
    /// The greater of `reserved_bytes` and `unsent_bytes`. Created on first use.
    output: Option<Charge>,
    reserved_bytes: usize,
    unsent_bytes: usize,
}

/// A part of a response, which stays charged until the connection has written it.
struct Unsent {
    bytes: Bytes,
    call: CallMemory,
}

impl CallMemory {
    /// Charges a new call, whose headers take `header_bytes`.
    pub(crate) fn open(
        share: &Share,
        priority: Priority,
        header_bytes: usize,
    ) -> Result<CallMemory, Refusal> {
        let fixed_bytes = CALL_BYTES + header_bytes.saturating_sub(INCLUDED_BYTES);
        let input = priority.charge(share, Class::Call, Class::Reserve, fixed_bytes)?;
        Ok(CallMemory::with_input(input, share, priority))
    }

    /// Returns the memory of a request. One that did not come through a listener gets its own.
    pub fn of(extensions: &Extensions) -> CallMemory {
        extensions.get().cloned().unwrap_or_else(|| CallMemory::unopened(&Share::new(&ACCOUNT)))
    }

    /// Returns the memory of a call that has no charge of its own yet, such as an in-process one.
    pub(crate) fn unopened(share: &Share) -> CallMemory {
        CallMemory::with_input(share.empty(Class::Call), share, Priority::Normal)
    }

    fn with_input(input: Charge, share: &Share, priority: Priority) -> CallMemory {
        let call = share.open_call(input.bytes() > 0);
        let state = State {
            fixed_bytes: input.bytes(),
            input,
            is_lasting: false,
            is_long: false,
            output: None,
            reserved_bytes: 0,
            unsent_bytes: 0,
        };
        CallMemory(Arc::new(Inner { call, priority, state: Mutex::new(state) }))
    }

    /// Returns the share of the call's connection.
    pub fn share(&self) -> &Share {
        self.0.call.share()
    }

    /// Charges `bytes` that the call holds for a short time.
    pub(crate) fn charge(&self, bytes: usize) -> Result<Charge, Refusal> {
        self.0.priority.charge(self.share(), Class::Call, Class::Reserve, bytes)
    }

    /// Turns this into a call that stays until its client ends it, with `extra_bytes` of buffers.
    ///
    /// # Errors
    /// Fails if there are too many streams.
    pub fn make_lasting(&self, extra_bytes: usize) -> Result<(), Refusal> {
        let mut state = self.state();
        let stream_bytes = if state.is_lasting { 0 } else { STREAM_BYTES - CALL_BYTES };
        let added = stream_bytes + extra_bytes;
        let bytes = state.input.bytes() + added;
        if state.is_lasting {
            state.input.resize(bytes)?;
        } else {
            let priority = self.0.priority;
            state.input =
                priority.charge(self.share(), Class::Lasting, Class::LastingReserve, bytes)?;
        }
        state.fixed_bytes += added;
        state.is_lasting = true;
        Ok(())
    }

    pub(crate) fn is_lasting(&self) -> bool {
        self.state().is_lasting
    }

    /// Returns whether this is a stream that must produce nothing for now. One of renewals waits
    /// only for its own responses.
    pub(crate) fn must_pause(&self) -> bool {
        if !self.share().is_backed_up() {
            return false;
        }
        let state = self.state();
        let must_pause = state.is_lasting
            && (self.0.priority == Priority::Normal || state.unsent_bytes > INCLUDED_BYTES);
        if must_pause {
            self.share().account().note_shortage();
        }
        must_pause
    }

    /// Raises the charge for the request to `bytes`, unless it is higher. A stream stays charged
    /// for its largest message, because its buffer does not shrink.
    ///
    /// # Errors
    /// Fails if the account does not admit them.
    pub fn expect(&self, bytes: usize) -> Result<(), Refusal> {
        if bytes <= INCLUDED_BYTES {
            return Ok(());
        }
        let mut state = self.state();
        let total = state.fixed_bytes.saturating_add(bytes - INCLUDED_BYTES);
        if total > state.input.bytes() { state.input.resize(total) } else { Ok(()) }
    }

    /// Returns the bytes of the request that are charged, whether or not they have arrived.
    pub(crate) fn expected(&self) -> usize {
        let state = self.state();
        state.input.bytes() - state.fixed_bytes + INCLUDED_BYTES
    }

    /// Like [`CallMemory::expect`], but waits for the memory.
    ///
    /// # Errors
    /// Fails if waiting cannot help, or has not helped in time.
    pub async fn wait_to_receive(&self, bytes: usize) -> Result<(), Refusal> {
        self.wait(|| self.expect(bytes)).await
    }

    /// Ends the charge for the request of a call whose handler has returned.
    pub(crate) fn release_request(&self) {
        let state = &mut *self.state();
        if !state.is_lasting {
            state.input.force(state.fixed_bytes);
        }
    }

    /// Returns the bytes that are reserved for the response.
    pub(crate) fn reserved(&self) -> usize {
        self.state().reserved_bytes
    }

    /// Marks the response as one that holds its memory for as long as its client reads it.
    pub(crate) fn make_long(&self) {
        self.state().is_long = true;
    }

    /// Sets the memory for the response to `bytes`, until the response has been produced.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the account does not admit the growth.
    pub fn try_reserve(&self, bytes: usize) -> Result<(), Refusal> {
        let mut state = self.state();
        if state.is_long {
            self.share()
                .account()
                .check_long_response(bytes.saturating_sub(state.reserved_bytes))?;
        }
        let total = bytes.max(state.unsent_bytes);
        if let Some(output) = self.output(&mut state, total) {
            output.resize(total.saturating_sub(INCLUDED_BYTES))?;
        }
        state.reserved_bytes = bytes;
        Ok(())
    }

    /// Like [`CallMemory::try_reserve`], but waits for the memory.
    ///
    /// # Errors
    /// Fails if waiting cannot help, or has not helped in time.
    pub async fn reserve(&self, bytes: usize) -> Result<(), Refusal> {
        self.wait(|| self.try_reserve(bytes)).await
    }

    /// Lowers the memory for the response to at most `bytes`.
    pub fn reserve_at_most(&self, bytes: usize) {
        self.update(|state| state.reserved_bytes = bytes.min(state.reserved_bytes));
    }

    /// Returns `bytes` of the response, which are charged until they are dropped.
    pub fn unsent(&self, bytes: Bytes) -> Bytes {
        self.share().enqueue(bytes.len());
        self.update(|state| state.unsent_bytes += bytes.len());
        Bytes::from_owner(Unsent { bytes, call: self.clone() })
    }

    async fn wait(&self, mut attempt: impl FnMut() -> Result<(), Refusal>) -> Result<(), Refusal> {
        match attempt() {
            // Boxed, because the future is rarely needed.
            Err(Refusal::Busy) => Box::pin(self.share().wait(attempt)).await,
            result => result,
        }
    }

    /// Changes the state, and makes the charge for the response follow.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        let total = state.reserved_bytes.max(state.unsent_bytes);
        if let Some(output) = self.output(&mut state, total) {
            output.force(total.saturating_sub(INCLUDED_BYTES));
        }
    }

    /// Returns the charge for the response, unless it neither exists nor is needed for `bytes`.
    fn output<'a>(&self, state: &'a mut State, bytes: usize) -> Option<&'a mut Charge> {
        if bytes > INCLUDED_BYTES && state.output.is_none() {
            state.output = Some(self.share().empty(Class::Call));
        }
        state.output.as_mut()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().expect("lock is not poisoned")
    }
}

impl Priority {
    /// Charges `bytes` as `class`. If that fails for an essential call, charges them as `reserve`.
    fn charge(
        self,
        share: &Share,
        class: Class,
        reserve: Class,
        bytes: usize,
    ) -> Result<Charge, Refusal> {
        share.charge(class, bytes).or_else(|refusal| match self {
            Priority::Essential => share.charge(reserve, bytes).or(Err(refusal)),
            Priority::Normal => Err(refusal),
        })
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.call.share().dequeue(self.bytes.len());
        self.call.update(|state| state.unsent_bytes -= self.bytes.len());
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use orrery_memory::Account;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a share of the account of a member with 256 MiB.
    pub(crate) fn share() -> Share {
        Share::new(Box::leak(Box::new(Account::new(96 * MIB))))
    }

    /// Takes all that `share`'s account has for calls of normal priority.
    pub(crate) fn exhaust(share: &Share) -> Charge {
        let mut others = Share::new(share.account()).empty(Class::Call);
        others.force(90 * MIB);
        others
    }

    #[test]
    fn response_stays_charged_until_it_is_written() {
        let share = share();
        let used_mib = || share.account().usage().used_bytes / MIB;
        let call = CallMemory::open(&share, Priority::Normal, 0).unwrap();
        call.expect(MIB).unwrap();
        call.try_reserve(4 * MIB).unwrap();
        assert_eq!(used_mib(), 5);
        call.release_request();
        let frame = call.unsent(vec![0; 2 * MIB].into());
        assert_eq!(used_mib(), 4, "the reservation covers the frame");
        call.reserve_at_most(0);
        drop(call);
        assert_eq!(used_mib(), 2);
        drop(frame);
        assert_eq!(share.account().usage().used_bytes, 0);
    }

    #[test]
    fn long_responses_leave_room_for_short_ones() {
        let account = share().account();
        let call = |is_long, bytes| {
            let call = CallMemory::unopened(&Share::new(account));
            if is_long {
                call.make_long();
            }
            call.try_reserve(bytes).map(|()| call)
        };
        let lists = Vec::from_iter(std::iter::from_fn(|| call(true, MIB).ok()));
        assert_eq!(lists.len(), 72);
        call(false, 4 * MIB).unwrap();
    }

    #[test]
    fn only_essential_calls_get_the_reserve() {
        let share = share();
        let _others = exhaust(&share);
        let _first = CallMemory::open(&share, Priority::Normal, 0).unwrap();
        assert_eq!(CallMemory::open(&share, Priority::Normal, 0).err(), Some(Refusal::Busy));
        let renewals = CallMemory::open(&share, Priority::Essential, 0).unwrap();
        renewals.make_lasting(0).unwrap();
        renewals.charge(10_000).unwrap();
    }
}
