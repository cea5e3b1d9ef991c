//! Tests for snapshot transfer.

use std::sync::atomic::AtomicUsize;

use futures::stream;

use super::*;

fn start(meta: &'static str) -> (u64, SnapshotStart) {
    let meta = Bytes::from_static(meta.as_bytes());
    (1, SnapshotStart { vote: VOTE, last: Some(log_id(5)), meta })
}

/// Returns `count` distinct chunks of 64 KiB.
fn chunks(count: usize) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
    stream::iter((0..count).map(|number| Ok(Bytes::from(vec![number as u8; 64 << 10]))))
}

fn never() -> std::future::Pending<()> {
    std::future::pending()
}

#[tokio::test]
async fn transfers_snapshot_intact() {
    let (one, mut two) = pair().await;
    for count in [0, 1, 200] {
        let sent = one.peers.send_snapshot(two.id, start(""), |_| chunks(count), never()).await;
        assert_eq!(sent, Ok(SnapshotReply { vote: VOTE }));
        let expected = (0..count).flat_map(|number| vec![number as u8; 64 << 10]);
        let received = two.snapshots.recv().await.unwrap().unwrap();
        assert!(received.iter().copied().eq(expected), "{count} chunks");
    }
}

#[tokio::test]
async fn cancellation_interrupts_receiver() {
    let (one, mut two) = pair().await;
    let sent = AtomicUsize::new(0);
    let endless = stream::repeat_with(|| {
        sent.fetch_add(1, Ordering::SeqCst);
        Ok(Bytes::from(vec![0; 1 << 20]))
    });
    let cancel = eventually(|| sent.load(Ordering::SeqCst) > 10);
    let result = one.peers.send_snapshot(two.id, start(""), |_| endless, cancel).await;
    assert_eq!(result, Err(PeerError::Cancelled));
    let received = timeout(TIMEOUT, two.snapshots.recv()).await.unwrap().unwrap();
    assert!(matches!(received, Err(SnapshotError::Interrupted(_))), "{received:?}");
}

#[tokio::test]
async fn read_error_interrupts_receiver() {
    let (one, mut two) = pair().await;
    let broken = chunks(3).chain(stream::iter([Err(io::Error::other("bad sector"))]));
    let result = one.peers.send_snapshot(two.id, start(""), |_| broken, never()).await;
    assert_eq!(result, Err(PeerError::SnapshotRead("bad sector".to_owned())));
    let received = timeout(TIMEOUT, two.snapshots.recv()).await.unwrap().unwrap();
    assert!(matches!(received, Err(SnapshotError::Interrupted(_))), "{received:?}");
}

#[tokio::test]
async fn receiver_abort_stops_transfer() {
    let (one, two) = pair().await;
    let endless = stream::repeat_with(|| Ok(Bytes::from(vec![0; 1 << 20])));
    let sent = one.peers.send_snapshot(two.id, start("unwanted"), |_| endless, never());
    let failed = PeerError::Failed(RemoteError("unwanted".to_owned()));
    assert_eq!(timeout(TIMEOUT, sent).await.unwrap(), Err(failed));
}

#[tokio::test]
async fn transfer_does_not_block_requests() {
    let (one, two) = pair().await;
    let endless = stream::repeat_with(|| Ok(Bytes::from(vec![0; 1 << 20])));
    let requests = async {
        for _ in 0..20 {
            one.echo(&two).await;
        }
    };
    let sent = one.peers.send_snapshot(two.id, start(""), |_| endless, requests).await;
    assert_eq!(sent, Err(PeerError::Cancelled));
}

#[tokio::test]
async fn fails_if_peer_is_unreachable() {
    let (one, two) = pair().await;
    two.peers.shutdown().await;
    let sent = one.peers.send_snapshot(two.id, start(""), |_| chunks(1), never()).await;
    assert!(matches!(sent, Err(PeerError::Unreachable { .. })), "{sent:?}");
}
