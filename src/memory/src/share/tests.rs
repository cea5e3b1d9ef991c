//! Tests of the account of a member with 256 MiB.

use std::{iter, pin::pin};

use tokio::time::Instant;

use super::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

fn account() -> &'static Account {
    Box::leak(Box::new(Account::new(96 * MIB)))
}

/// Charges `bytes` on one new connection after another, until that fails.
fn exhaust(account: &'static Account, class: Class, bytes: usize) -> Vec<Charge> {
    iter::from_fn(|| Share::new(account).charge(class, bytes).ok()).collect()
}

#[test]
fn heavier_connections_are_refused_earlier() {
    let account = account();
    let mut held = Vec::new();
    for (bytes, ceiling) in [(6 * MIB, 72), (MIB, 84), (32 * KIB, 90)] {
        held.push(exhaust(account, Class::Call, bytes));
        assert_eq!(account.usage().used_bytes, ceiling * MIB);
    }
    for class in [Class::LastingReserve, Class::Reserve] {
        held.push(exhaust(account, class, 16 * KIB));
    }
    assert_eq!(account.usage().used_bytes, 96 * MIB);
    let share = Share::new(account);
    held.push(vec![share.charge(Class::Call, 16 * KIB).unwrap()]);
    assert!(share.charge(Class::Call, 1).is_err());
    drop(held);
    assert_eq!(account.usage().used_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn memory_without_a_charge_counts_beyond_half_of_the_limit() {
    static HELD: AtomicUsize = AtomicUsize::new(0);
    let account = Box::leak(Box::new(Account::measuring(96 * MIB, || Some(HELD.load(Relaxed)))));
    for (held, heavy, light) in [(128, 72, 90), (158, 42, 60), (250, 12, 30), (100, 72, 90)] {
        HELD.store(held * MIB, Relaxed);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(account.usage().used_bytes, (72 - heavy) * MIB);
        assert_eq!(exhaust(account, Class::Call, 6 * MIB).len() * 6, heavy);
        assert_eq!(exhaust(account, Class::Call, 64 * KIB).len() / 16, light);
        Share::new(account).charge(Class::Reserve, 8 * KIB).unwrap();
    }
}

#[test]
fn connection_exceeds_half_only_with_one_charge() {
    let share = Share::new(account());
    let many = Vec::from_iter(iter::from_fn(|| share.charge(Class::Call, MIB).ok()));
    assert_eq!(many.len(), 48);
    assert!(!share.account().was_short_within(Duration::MAX), "others still have room");
    drop(many);
    let mut one = share.charge(Class::Call, 66 * MIB).unwrap();
    assert_eq!(one.resize(67 * MIB), Err(Refusal::TooLarge(66 * MIB)));
    assert_eq!(one.bytes(), 66 * MIB);
}

#[test]
fn streams_leave_room_for_calls_and_for_other_connections() {
    let account = account();
    let leaking = Share::new(account);
    let _first = leaking.charge(Class::Lasting, 24 * MIB).unwrap();
    let refusal = leaking.charge(Class::Lasting, 1).unwrap_err().to_string();
    assert!(refusal.contains("on this connection: the limit is 24 MiB; to raise it"), "{refusal}");
    let _heavy = exhaust(account, Class::Lasting, MIB);
    assert_eq!(account.usage().used_bytes, 36 * MIB);
    let _light = exhaust(account, Class::Lasting, 16 * KIB);
    assert_eq!(account.usage().used_bytes, 48 * MIB);
    leaking.charge(Class::Call, 24 * MIB).unwrap();
}

#[tokio::test(start_paused = true)]
async fn call_waits_only_while_that_can_help() {
    let share = Share::new(account());
    let mut charge = share.empty(Class::Call);
    let others = exhaust(share.account(), Class::Call, MIB);
    let start = Instant::now();
    assert!(matches!(share.wait(|| charge.resize(90 * MIB)).await, Err(Refusal::TooLarge(_))));
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(share.wait(|| charge.resize(MIB)).await, Err(Refusal::Busy));
    assert_eq!(start.elapsed(), WAIT_MAX);
    tokio::spawn(async {
        sleep(Duration::from_secs(1)).await;
        drop(others);
    });
    assert_eq!(share.wait(|| charge.resize(MIB)).await, Ok(()));
}

/// Returns whether a connection with a queued response is closed, if its client does `read` once
/// a second.
async fn is_closed(is_short: bool, read: fn(&Share)) -> bool {
    let share = Share::new(account());
    share.enqueue(MIB);
    let mut stalled = pin!(share.stalled());
    for _ in 0..10 {
        if timeout(Duration::from_secs(1), &mut stalled).await.is_ok() {
            return true;
        }
        if is_short {
            share.account().note_shortage();
        }
        read(&share);
    }
    false
}

#[tokio::test(start_paused = true)]
async fn only_stalled_connections_close_and_only_for_others() {
    assert!(is_closed(true, |share| share.record_write(17)).await);
    assert!(!is_closed(false, |_| ()).await);
    assert!(!is_closed(true, |share| share.record_write(64 * KIB)).await);
    let keep_up = |share: &Share| {
        share.dequeue(MIB);
        share.enqueue(MIB);
    };
    assert!(!is_closed(true, keep_up).await);
}
