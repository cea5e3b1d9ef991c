//! Disk faults: power loss, full, slow or failed disks, and file corruption.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rand::{Rng, seq::IndexedRandom};
use tokio::time::sleep;

use super::{Breaker, Broken, Nemesis, START_DEADLINE};
use crate::{admin, history::MemberIndex};

/// Free space left on a full disk.
const BYTES_LEFT: u64 = 64 << 10;

/// Write IOPS of a slow disk.
const WRITES: std::ops::Range<u32> = 10..60;

/// Time for which a member that started with a corrupt file serves clients.
const SERVES_DAMAGED: Duration = Duration::from_secs(3);

/// Time allowed for a member to notice a failed disk.
const NOTICE: Duration = Duration::from_secs(2);

impl Breaker {
    pub(super) fn break_disk(
        &mut self,
        nemesis: Nemesis,
        led: Option<MemberIndex>,
    ) -> Result<Broken> {
        let members = match nemesis {
            Nemesis::PowerAll => self.cluster.all(),
            _ => self.minority(led),
        };
        let (detail, evidence) = match nemesis {
            Nemesis::Power | Nemesis::PowerAll => {
                self.cluster.lose_power(&members)?;
                ("lost power".to_owned(), Some("disks shut down and remounted".to_owned()))
            }
            Nemesis::DiskFull => {
                for at in &members {
                    self.cluster.world.disks[*at].fill(BYTES_LEFT)?;
                }
                (format!("{BYTES_LEFT} bytes left"), Some("the disk is full".to_owned()))
            }
            Nemesis::DiskSlow => {
                let writes = self.random.random_range(WRITES);
                for at in &members {
                    self.cluster.world.disks[*at].throttle(writes)?;
                }
                (format!("{writes} writes a second"), Some("the device is throttled".to_owned()))
            }
            Nemesis::DiskDead => {
                for at in &members {
                    self.cluster.world.disks[*at].cut_power()?;
                }
                ("every operation fails".to_owned(), Some("the disk is shut down".to_owned()))
            }
            _ => self.corrupt(members[0])?,
        };
        let corrupts = nemesis == Nemesis::Corrupt;
        let members = if corrupts { vec![members[0]] } else { members };
        Ok(Broken {
            detail: format!("{members:?}: {detail}"),
            quorum_lives: nemesis != Nemesis::PowerAll,
            evidence,
            members,
        })
    }

    pub(super) async fn mend_disk(
        &mut self,
        nemesis: Nemesis,
        broken: &Broken,
    ) -> Result<Option<String>> {
        for at in &broken.members {
            match nemesis {
                Nemesis::DiskFull => self.cluster.world.disks[*at].empty()?,
                Nemesis::DiskSlow => self.cluster.world.disks[*at].throttle(0)?,
                _ => {
                    // A member must exit when its disk fails, but an idle one may not notice.
                    sleep(NOTICE).await;
                    self.cluster.kill(*at);
                    self.cluster.world.disks[*at].restore_power()?;
                }
            }
        }
        // A member may have exited on a write failure.
        self.restart(&broken.members).await
    }

    /// Kills a member, backs up its data, then flips a bit or truncates a file. The member must
    /// then either serve correctly or refuse to start.
    fn corrupt(&mut self, at: MemberIndex) -> Result<(String, Option<String>)> {
        self.cluster.kill(at);
        let directory = self.cluster.world.disks[at].path().join("data");
        let kept = self.cluster.world.disks[at].path().join("kept");
        copy(&directory, &kept)?;
        let mut files = Vec::new();
        list(&directory, &mut files)?;
        files.retain(|file| fs::metadata(file).is_ok_and(|found| found.len() > 0));
        let file = files.choose(&mut self.random).context("no data files")?.clone();
        let length = fs::metadata(&file)?.len();
        let place = self.random.random_range(0..length);
        let cuts = self.random.random_bool(0.3);
        let data = OpenOptions::new().read(true).write(true).open(&file)?;
        if cuts {
            data.set_len(place)?;
        } else {
            let mut byte = [0];
            data.read_exact_at(&mut byte, place)?;
            byte[0] ^= 1 << self.random.random_range(0..8);
            data.write_all_at(&byte, place)?;
        }
        let name = file.strip_prefix(&directory).unwrap_or(&file).display().to_string();
        let what = if cuts { "truncated at" } else { "bit flipped at" };
        Ok((format!("{name} {what} {place}"), Some("the file was modified".to_owned())))
    }

    /// Starts a corrupted member. If it refuses to start, its backup is restored. Otherwise it
    /// serves clients for a while and is then replaced: it may exit whenever it reads the
    /// corruption, and its backup may lack votes or entries it has since acknowledged.
    pub(super) async fn start_corrupted(&mut self, at: MemberIndex) -> Result<Option<String>> {
        self.cluster.start(at)?;
        match self.cluster.ready(at, START_DEADLINE).await {
            Ok(()) => {
                sleep(SERVES_DAMAGED).await;
                self.examine(at).await;
            }
            Err(_) if self.cluster.ended(at).is_some() => return self.restore(at).await,
            Err(_) => {}
        }
        self.cluster.kill(at);
        Ok(self.replace(at).await?.evidence)
    }

    /// Runs the end-of-run checks on a corrupted member before it is replaced. It may reject
    /// requests or exit with an error, but must not crash or diverge from its peer.
    async fn examine(&mut self, at: MemberIndex) {
        let neighbour = (at + 1) % self.cluster.size();
        let difference = async {
            let revision = admin::revision(at).await?.min(admin::revision(neighbour).await?);
            let (own, other) =
                (admin::hash(at, revision).await?, admin::hash(neighbour, revision).await?);
            let differs = own.compact_revision == other.compact_revision && own.hash != other.hash;
            anyhow::Ok(differs.then_some((at, revision)))
        };
        let difference = difference.await.unwrap_or_default();
        let crash = self.cluster.ended(at).filter(|status| status != "exit status: 1");
        let ending = &mut self.recorder.history().ending;
        ending.differed.extend(difference);
        ending.ended_alone.extend(crash.map(|status| (at, status)));
    }

    /// Restarts a member from the backup taken before the corruption.
    async fn restore(&mut self, at: MemberIndex) -> Result<Option<String>> {
        self.cluster.kill(at);
        let disk = self.cluster.world.disks[at].path();
        let (directory, kept) = (disk.join("data"), disk.join("kept"));
        fs::remove_dir_all(&directory)?;
        fs::rename(&kept, &directory)?;
        self.restart(&[at]).await?;
        Ok(Some("the member refused to start".to_owned()))
    }
}

fn list(directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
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
    testkit::tool::run("cp", &["-a", &from.display().to_string(), &to.display().to_string()])
        .map(drop)
}
