//! Tests of delay and faults on a pipe. The clock is paused, so time advances only while tasks
//! wait.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    time::{Instant, timeout},
};

use super::{fault, region};
use crate::wan::{
    fault::{Direction, Effect, Faults, Link},
    pipe::{IN_FLIGHT_BYTES_MAX, forward},
    timer::Timer,
};

/// Timing tolerance. Each tokio timer fires less than 2 ms late.
const SLACK: Duration = Duration::from_millis(4);

const ONE_WAY: Duration = Duration::from_millis(42);

/// Size of the simulated socket buffer.
const SOCKET_BYTES: usize = 256 << 10;

fn link(faults: &Faults, from: &str, to: &str, one_way: Duration) -> Link {
    faults.link(region(from), region(to), one_way)
}

/// Returns both ends of a connection between regions a and b.
fn connection(faults: &Faults, one_way: Duration) -> (DuplexStream, DuplexStream) {
    let (client, near) = duplex(SOCKET_BYTES);
    let (far, server) = duplex(SOCKET_BYTES);
    let (from_client, to_client) = tokio::io::split(near);
    let (from_server, to_server) = tokio::io::split(far);
    let (up, down) = (link(faults, "a", "b", one_way), link(faults, "b", "a", one_way));
    tokio::spawn(forward(from_client, to_server, Bytes::new(), up, Timer::Coarse));
    tokio::spawn(forward(from_server, to_client, Bytes::new(), down, Timer::Coarse));
    (client, server)
}

async fn receive(stream: &mut DuplexStream, expected: &str) {
    let mut bytes = vec![0; expected.len()];
    stream.read_exact(&mut bytes).await.unwrap();
    assert_eq!(String::from_utf8(bytes).unwrap(), expected);
}

/// Asserts that nothing arrives for 1 hour.
async fn assert_no_data(stream: &mut DuplexStream) {
    let mut byte = [0];
    let hour = Duration::from_secs(3600);
    timeout(hour, stream.read(&mut byte)).await.expect_err("unexpected data");
}

#[tokio::test(start_paused = true)]
async fn round_trip_matches_link_delay() {
    let (mut client, mut server) = connection(&Faults::default(), ONE_WAY);
    for _ in 0..3 {
        let start = Instant::now();
        client.write_all(b"ping").await.unwrap();
        receive(&mut server, "ping").await;
        assert!((ONE_WAY..ONE_WAY + SLACK).contains(&start.elapsed()), "{:?}", start.elapsed());
        server.write_all(b"pong").await.unwrap();
        receive(&mut client, "pong").await;
        let expected = ONE_WAY * 2;
        assert!((expected..expected + SLACK).contains(&start.elapsed()), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn preserves_order_when_delay_drops() {
    let faults = Faults::default();
    let (mut client, mut server) = connection(&faults, ONE_WAY);
    let slow = Effect::Slow { added_ms: 500 };
    faults.set(fault("a", "b", Direction::One, slow), None).unwrap();
    let start = Instant::now();
    client.write_all(b"first").await.unwrap();
    let pause = Duration::from_millis(10);
    tokio::time::sleep(pause).await;
    faults.clear(None);
    client.write_all(b"second").await.unwrap();
    receive(&mut server, "firstsecond").await;
    // Bytes already in flight are rescheduled with the shorter delay.
    let expected = pause + ONE_WAY;
    assert!((expected..expected + SLACK).contains(&start.elapsed()), "{:?}", start.elapsed());
    server.write_all(b"back").await.unwrap();
    let start = Instant::now();
    receive(&mut client, "back").await;
    assert!(start.elapsed() < ONE_WAY + SLACK, "the reverse direction is unaffected");
}

#[tokio::test(start_paused = true)]
async fn loss_delays_bytes_until_retransmitted_or_healed() {
    let faults = Faults::default();
    let (mut client, mut server) = connection(&faults, ONE_WAY);
    faults.set(fault("a", "b", Direction::One, Effect::Loss { percent: 100 }), None).unwrap();
    tokio::time::sleep(ONE_WAY).await;
    let start = Instant::now();
    client.write_all(b"first").await.unwrap();
    receive(&mut server, "first").await;
    let expected = ONE_WAY + (ONE_WAY * 2 + Duration::from_millis(200)) * 63;
    assert!((expected..expected + SLACK).contains(&start.elapsed()), "{:?}", start.elapsed());
    client.write_all(b"second").await.unwrap();
    tokio::time::sleep(ONE_WAY).await;
    faults.clear(None);
    timeout(ONE_WAY + SLACK, receive(&mut server, "second")).await.unwrap();
}

/// With a 64 KiB window this transfer would take 100 s.
#[tokio::test(start_paused = true)]
async fn sustains_high_bandwidth_delay_product() {
    let one_way = Duration::from_millis(100);
    let (mut client, mut server) = connection(&Faults::default(), one_way);
    let total = 64 << 20;
    let start = Instant::now();
    let sender = tokio::spawn(async move {
        let buf = vec![7; 1 << 20];
        for _ in 0..total / buf.len() {
            client.write_all(&buf).await.unwrap();
        }
        client
    });
    let (mut received, mut buf) = (0, vec![0; 1 << 20]);
    while received < total {
        let count = server.read(&mut buf).await.unwrap();
        assert!(count > 0 && buf[..count].iter().all(|byte| *byte == 7));
        received += count;
    }
    let windows = total.div_ceil(IN_FLIGHT_BYTES_MAX) as u32;
    assert!(start.elapsed() < one_way * (windows + 2), "{:?}", start.elapsed());
    sender.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn partition_holds_bytes_until_healed() {
    let faults = Faults::default();
    let (mut client, mut server) = connection(&faults, ONE_WAY);
    client.write_all(b"on its way").await.unwrap();
    tokio::time::sleep(ONE_WAY / 2).await;
    faults.set(fault("a", "b", Direction::Both, Effect::Cut), None).unwrap();
    assert_no_data(&mut server).await;
    client.write_all(b", more").await.unwrap();
    server.write_all(b"and back").await.unwrap();
    assert_no_data(&mut client).await;
    faults.clear(None);
    receive(&mut server, "on its way, more").await;
    receive(&mut client, "and back").await;
}

#[tokio::test(start_paused = true)]
async fn one_way_partition_leaves_reverse_open() {
    let faults = Faults::default();
    let (mut client, mut server) = connection(&faults, ONE_WAY);
    let lease = Some(Duration::from_secs(7200));
    faults.set(fault("b", "a", Direction::One, Effect::Cut), lease).unwrap();
    client.write_all(b"do you hear me").await.unwrap();
    receive(&mut server, "do you hear me").await;
    server.write_all(b"yes").await.unwrap();
    assert_no_data(&mut client).await;
    receive(&mut client, "yes").await; // the lease has expired
}

#[tokio::test(start_paused = true)]
async fn bounds_buffered_bytes() {
    let faults = Faults::default();
    let (mut client, server) = connection(&faults, ONE_WAY);
    faults.set(fault("a", "b", Direction::One, Effect::Cut), None).unwrap();
    let (mut sent, buf) = (0, vec![0; SOCKET_BYTES]);
    let minute = Duration::from_secs(60);
    while timeout(minute, client.write_all(&buf)).await.is_ok() {
        sent += buf.len();
    }
    assert!(sent >= IN_FLIGHT_BYTES_MAX, "{sent}");
    assert!(sent <= IN_FLIGHT_BYTES_MAX + 4 * SOCKET_BYTES, "{sent}");
    drop(server);
}

#[tokio::test(start_paused = true)]
async fn eof_follows_data_and_is_held_by_partition() {
    let faults = Faults::default();
    let (mut client, mut server) = connection(&faults, ONE_WAY);
    let start = Instant::now();
    client.write_all(b"last").await.unwrap();
    client.shutdown().await.unwrap();
    let mut text = String::new();
    server.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "last");
    assert!((ONE_WAY..ONE_WAY + SLACK).contains(&start.elapsed()), "{:?}", start.elapsed());
    server.write_all(b"half open").await.unwrap();
    receive(&mut client, "half open").await;

    faults.set(fault("a", "b", Direction::Both, Effect::Cut), None).unwrap();
    drop(server); // as if the process were killed
    assert_no_data(&mut client).await;
    faults.clear(None);
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}
