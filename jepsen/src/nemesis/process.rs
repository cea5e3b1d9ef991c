//! Process faults (kill, stop, pause, clock skew) and admin operations.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use tokio::time::sleep;

use super::{ActiveFault, Injector, Nemesis, START_DEADLINE, within};
use crate::{admin, history::MemberIndex};

/// Maximum wall clock skew in either direction.
const CLOCK_SHIFT_SECS: i64 = 3_600;

const TRANSFERS: usize = 5;

const ADMIN_TIMEOUT: Duration = Duration::from_secs(15);

impl Injector {
    pub(super) async fn inject_process(
        &mut self,
        nemesis: Nemesis,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        match nemesis {
            Nemesis::Stop => self.stop_one(leader).await,
            Nemesis::Pause => Ok(self.pause(leader)),
            Nemesis::Clock => self.shift_clocks(),
            Nemesis::Rolling => self.rolling_restart().await,
            Nemesis::Transfer => Ok(self.move_leadership(leader).await),
            Nemesis::Maintenance => Ok(self.maintain().await),
            Nemesis::KillAll => Ok(self.kill(self.cluster.all())),
            _ => {
                let members = self.minority(leader);
                Ok(self.kill(members))
            }
        }
    }

    fn kill(&mut self, members: Vec<MemberIndex>) -> ActiveFault {
        members.iter().for_each(|i| self.cluster.kill(*i));
        ActiveFault {
            has_quorum: members.len() < self.cluster.size().div_ceil(2),
            detail: format!("SIGKILL to {members:?}"),
            evidence: Some(format!("{} processes killed", members.len())),
            members,
        }
    }

    async fn stop_one(&mut self, leader: Option<MemberIndex>) -> Result<ActiveFault> {
        let i = self.pick_target(leader);
        self.cluster.stop(i).await?;
        Ok(ActiveFault {
            members: vec![i],
            detail: format!("SIGTERM to {i}"),
            has_quorum: self.cluster.size() > 2,
            evidence: Some("the process exited cleanly".to_owned()),
        })
    }

    fn pause(&mut self, leader: Option<MemberIndex>) -> ActiveFault {
        let members = self.minority(leader);
        members.iter().for_each(|i| self.cluster.pause(*i));
        ActiveFault {
            detail: format!("SIGSTOP to {members:?}"),
            has_quorum: true,
            evidence: Some(format!("{} processes paused", members.len())),
            members,
        }
    }

    /// Skews each member's clock by an independent offset.
    fn shift_clocks(&mut self) -> Result<ActiveFault> {
        let mut shifts = Vec::new();
        for i in self.cluster.all() {
            let seconds = self.rng.random_range(-CLOCK_SHIFT_SECS..=CLOCK_SHIFT_SECS);
            self.cluster.shift_clock(i, seconds * 1_000_000_000)?;
            shifts.push(seconds);
        }
        Ok(ActiveFault {
            members: self.cluster.all(),
            detail: format!("wall clocks off by {shifts:?} s"),
            has_quorum: true,
            evidence: Some("log timestamps are skewed".to_owned()),
        })
    }

    async fn rolling_restart(&mut self) -> Result<ActiveFault> {
        for i in self.cluster.all() {
            self.cluster.stop(i).await?;
            self.cluster.start(i)?;
            self.cluster.wait_ready(i, START_DEADLINE).await?;
        }
        Ok(ActiveFault {
            members: self.cluster.all(),
            detail: "rolling restart".to_owned(),
            has_quorum: self.cluster.size() > 2,
            evidence: Some("each process exited cleanly".to_owned()),
        })
    }

    async fn move_leadership(&mut self, leader: Option<MemberIndex>) -> ActiveFault {
        let mut path = Vec::from_iter(leader);
        for _ in 0..TRANSFERS {
            let all = self.cluster.all();
            let Some(from) = admin::leader(&all).await else { continue };
            let to = (from + self.rng.random_range(1..all.len())) % all.len();
            if within(ADMIN_TIMEOUT, admin::move_leader(from, to)).await.is_ok() {
                path.push(to);
            }
            sleep(Duration::from_millis(self.rng.random_range(0..500))).await;
        }
        ActiveFault {
            members: self.cluster.all(),
            detail: format!("leadership moved along {path:?}"),
            has_quorum: true,
            evidence: (path.len() > 1).then(|| format!("{} transfers", path.len() - 1)),
        }
    }

    /// Defragments a member and takes a snapshot, under load.
    async fn maintain(&mut self) -> ActiveFault {
        let i = self.rng.random_range(0..self.cluster.size());
        let mut results = Vec::new();
        let defragmented = within(ADMIN_TIMEOUT, admin::defragment(i)).await;
        results.push(match &defragmented {
            Ok(()) => "defragmented".to_owned(),
            Err(error) => format!("defragment: {error:#}"),
        });
        let read = within(ADMIN_TIMEOUT, admin::snapshot(i)).await;
        results.push(match &read {
            Ok(bytes) => format!("read a snapshot of {bytes} bytes"),
            Err(error) => format!("snapshot: {error:#}"),
        });
        ActiveFault {
            members: vec![i],
            detail: results.join("; "),
            has_quorum: true,
            evidence: (defragmented.is_ok() || read.is_ok()).then(|| "request succeeded".into()),
        }
    }
}
