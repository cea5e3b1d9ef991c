//! What a witness does besides voting: it hands leadership back, and drops log entries that no
//! member lacks.
//!
//! A member that was away gets what it missed from the log, or as a snapshot. A witness has nothing
//! to make a snapshot of, so without the entries it could bring no member up to date. It keeps them
//! until every voter with keys has them, or until they take too much of the disk.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::{
    node::{Options, election::placement::Placement, jobs, peer_rpc::leader_client::Leader},
    raft::{CAUGHT_UP_WITHIN, Leadership, Raft},
    storage::share_of_disk,
};
use base::proto::peer::LogShared;

/// How long to wait before leadership is offered again after no member took it.
const RETRY: Duration = Duration::from_millis(100);

/// How often the leader is asked which entries may go.
const FORGET_TURN: Duration = Duration::from_secs(2);

/// How often it is logged that no member can take writes.
const TELL_TURN: Duration = Duration::from_secs(10);

/// Bytes that the log may take on disk; on a small disk, one part in `LOG_SHARE`.
const LOG_BYTES_MAX: u64 = 8 << 30;
const LOG_SHARE: u64 = 4;

/// Returns once Raft has ended; does nothing in a member that is no witness.
pub(crate) async fn run(raft: Raft, leader: Leader, placement: Placement) {
    if placement.is_witness() {
        tokio::join!(hand_back(&raft, &placement), forget(&raft, &leader), tell(&raft));
    }
}

/// Hands leadership to the first voter that can take it.
async fn hand_back(raft: &Raft, placement: &Placement) {
    while let Some(somebody) = raft.until_relieved().await {
        let to = placement.successor().unwrap_or(somebody);
        if !jobs::hand_over(raft, Some(to), raft.timing().election).await {
            sleep(RETRY).await;
        }
    }
}

async fn forget(raft: &Raft, leader: &Leader) {
    while !raft.is_stopped() {
        sleep(FORGET_TURN).await;
        let asked = leader.ask_while_it_leads(LogShared {}, FORGET_TURN);
        // A learner may lack up to this many entries when it becomes a voter.
        if let Ok(shared) = asked.await
            && let Some(upto) = shared.upto.checked_sub(CAUGHT_UP_WITHIN)
        {
            raft.purge(upto).await;
        }
    }
}

async fn tell(raft: &Raft) {
    let mut leadership = raft.leadership();
    let is_led = |now: &Leadership| now.leader.is_some_and(|leader| leader != raft.id());
    while leadership.wait_for(|now| !is_led(now)).await.is_ok() {
        loop {
            match timeout(TELL_TURN, leadership.wait_for(is_led)).await {
                Ok(Ok(_)) => break,
                // Raft has ended.
                Ok(Err(_)) => return,
                Err(_) => warn!(
                    log_from = raft.purged().map_or(0, |index| index + 1),
                    "no write succeeds: a witness leads only until a voter that holds keys has its \
                     log, and waits for one that has everything from before log_from"
                ),
            }
        }
    }
}

/// Whatever other members lack, the log of a witness must not fill its disk.
pub(crate) fn log_bytes_max(options: &Options) -> u64 {
    let log = options.places.last();
    log.map_or(LOG_BYTES_MAX, |log| share_of_disk(log, LOG_SHARE, LOG_BYTES_MAX))
}
