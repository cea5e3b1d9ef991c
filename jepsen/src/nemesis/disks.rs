//! Disk faults: power loss, full, slow, hung or failed disks, and file corruption.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rand::{RngExt, seq::IndexedRandom};
use tokio::time::sleep;

use super::{ActiveFault, Injector, Nemesis, START_DEADLINE};
use crate::{admin, history::MemberIndex};

/// Free space left on a full disk.
const BYTES_LEFT: u64 = 64 << 10;

/// Write IOPS of a slow disk.
const SLOW_IOPS: std::ops::Range<u32> = 10..60;

/// Time for which a member that started with a corrupt file serves clients.
const CORRUPT_SERVE_TIME: Duration = Duration::from_secs(3);

/// Time allowed for a member to notice a failed disk.
const DETECTION_TIME: Duration = Duration::from_secs(2);

impl Injector {
    pub(super) fn inject_disk(
        &mut self,
        nemesis: Nemesis,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        let is_first = self.recorder.history().faults.is_empty();
        let members = match nemesis {
            Nemesis::PowerAll => self.cluster.all(),
            // A run has time for few of these faults, and must not miss the leader.
            Nemesis::DiskHung if is_first => vec![leader.unwrap_or(0)],
            Nemesis::DiskHung => vec![self.pick_target(leader)],
            _ => self.minority(leader),
        };
        let (detail, evidence) = match nemesis {
            Nemesis::Power | Nemesis::PowerAll => {
                self.cluster.lose_power(&members)?;
                ("lost power".to_owned(), Some("disks shut down and remounted".to_owned()))
            }
            Nemesis::DiskFull => {
                for i in &members {
                    self.cluster.world.disks[*i].fill(BYTES_LEFT)?;
                }
                (format!("{BYTES_LEFT} bytes left"), Some("the disk is full".to_owned()))
            }
            Nemesis::DiskSlow => {
                let writes = self.rng.random_range(SLOW_IOPS);
                for i in &members {
                    self.cluster.world.disks[*i].throttle(writes)?;
                }
                (format!("{writes} writes a second"), Some("the device is throttled".to_owned()))
            }
            Nemesis::DiskHung => {
                self.cluster.world.disks[members[0]].freeze()?;
                ("every write blocks".to_owned(), Some("the file system is frozen".to_owned()))
            }
            Nemesis::DiskDead => {
                for i in &members {
                    self.cluster.world.disks[*i].cut_power()?;
                }
                ("every operation fails".to_owned(), Some("the disk is shut down".to_owned()))
            }
            _ => self.corrupt(members[0])?,
        };
        let corrupts = nemesis == Nemesis::Corrupt;
        let members = if corrupts { vec![members[0]] } else { members };
        Ok(ActiveFault {
            detail: format!("{members:?}: {detail}"),
            has_quorum: nemesis != Nemesis::PowerAll,
            evidence,
            members,
        })
    }

    pub(super) async fn heal_disk(
        &mut self,
        nemesis: Nemesis,
        fault: &ActiveFault,
    ) -> Result<Option<String>> {
        for i in &fault.members {
            match nemesis {
                Nemesis::DiskFull => self.cluster.world.disks[*i].unfill()?,
                Nemesis::DiskSlow => self.cluster.world.disks[*i].throttle(0)?,
                Nemesis::DiskHung => {
                    self.cluster.world.disks[*i].thaw()?;
                    // No write failed, so the member must not have exited.
                    let exit = self.cluster.exit_status(*i).map(|status| (*i, status));
                    self.recorder.history().ending.ended_alone.extend(exit);
                }
                _ => {
                    // A member must exit when its disk fails, but an idle one may not notice.
                    sleep(DETECTION_TIME).await;
                    self.cluster.kill(*i);
                    self.cluster.world.disks[*i].restore_power()?;
                }
            }
        }
        // A member may have exited on a write failure.
        self.restart(&fault.members).await
    }

    /// Kills a member, backs up its data, then flips a bit or truncates a file. The member must
    /// then either serve correctly or refuse to start.
    fn corrupt(&mut self, i: MemberIndex) -> Result<(String, Option<String>)> {
        self.cluster.kill(i);
        let dir = self.cluster.world.disks[i].path().join("data");
        let backup = self.cluster.world.disks[i].path().join("kept");
        copy(&dir, &backup)?;
        let mut files = Vec::new();
        list(&dir, &mut files)?;
        files.retain(|file| fs::metadata(file).is_ok_and(|meta| meta.len() > 0));
        let file = files.choose(&mut self.rng).context("no data files")?.clone();
        let length = fs::metadata(&file)?.len();
        let offset = self.rng.random_range(0..length);
        let truncate = self.rng.random_bool(0.3);
        let data = OpenOptions::new().read(true).write(true).open(&file)?;
        if truncate {
            data.set_len(offset)?;
        } else {
            let mut byte = [0];
            data.read_exact_at(&mut byte, offset)?;
            byte[0] ^= 1 << self.rng.random_range(0..8);
            data.write_all_at(&byte, offset)?;
        }
        let name = file.strip_prefix(&dir).unwrap_or(&file).display().to_string();
        let action = if truncate { "truncated at" } else { "bit flipped at" };
        Ok((format!("{name} {action} {offset}"), Some("the file was modified".to_owned())))
    }

    /// Starts a corrupted member. If it refuses to start, its backup is restored. Otherwise it
    /// serves clients for a while and is then replaced: it may exit whenever it reads the
    /// corruption, and its backup may lack votes or entries it has since acknowledged.
    pub(super) async fn start_corrupted(&mut self, i: MemberIndex) -> Result<Option<String>> {
        self.cluster.start(i)?;
        match self.cluster.wait_ready(i, START_DEADLINE).await {
            Ok(()) => {
                sleep(CORRUPT_SERVE_TIME).await;
                self.check_corrupted(i).await;
            }
            Err(_) if self.cluster.exit_status(i).is_some() => return self.restore(i).await,
            Err(_) => {}
        }
        self.cluster.kill(i);
        Ok(self.replace(i).await?.evidence)
    }

    /// Runs the end-of-run checks on a corrupted member before it is replaced. It may reject
    /// requests or exit with an error, but must not crash or diverge from its peer.
    async fn check_corrupted(&mut self, i: MemberIndex) {
        let peer = (i + 1) % self.cluster.size();
        let mismatch = async {
            let revision = admin::revision(i).await?.min(admin::revision(peer).await?);
            let (own, other) =
                (admin::hash(i, revision).await?, admin::hash(peer, revision).await?);
            let differs = own.compact_revision == other.compact_revision && own.hash != other.hash;
            anyhow::Ok(differs.then_some((i, revision)))
        };
        let mismatch = mismatch.await.unwrap_or_default();
        let crash = self.cluster.exit_status(i).filter(|status| status != "exit status: 1");
        let ending = &mut self.recorder.history().ending;
        ending.differed.extend(mismatch);
        ending.ended_alone.extend(crash.map(|status| (i, status)));
    }

    /// Restarts a member from the backup taken before the corruption.
    async fn restore(&mut self, i: MemberIndex) -> Result<Option<String>> {
        self.cluster.kill(i);
        let disk = self.cluster.world.disks[i].path();
        let (dir, backup) = (disk.join("data"), disk.join("kept"));
        fs::remove_dir_all(&dir)?;
        fs::rename(&backup, &dir)?;
        // The member has synced the originals, not the copies, which a power loss would empty.
        orrery_testkit::tool::run("sync", &["--file-system", &dir.display().to_string()])?;
        self.restart(&[i]).await?;
        Ok(Some("the member refused to start".to_owned()))
    }
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list(&path, files)?;
        } else {
            files.push(path);
        }
    }
    files.sort();
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(to);
    orrery_testkit::tool::run("cp", &["-a", &from.display().to_string(), &to.display().to_string()])
        .map(drop)
}
