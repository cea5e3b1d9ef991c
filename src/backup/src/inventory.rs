//! Completeness checks for a timeline, based on listings. Only a restore proves that the objects
//! are intact.

use super::{
    BackupTimeline, Error, ObjectName,
    timeline::{HISTORY, PARTS, RESTORE_TESTS, last_contiguous},
};

/// A range of consecutive states with no missing objects.
pub struct RestorableRange {
    /// Sorted; never empty.
    pub checkpoints: Vec<ObjectName>,
    pub newest: ObjectName,
}

impl BackupTimeline {
    /// Returns the restorable ranges in order, and a message for each gap. Needs no encryption key.
    pub async fn ranges(&self) -> Result<(Vec<RestorableRange>, Vec<String>), Error> {
        let (checkpoints, parts) = (self.checkpoints().await?, self.names(PARTS).await?);
        let (mut ranges, mut missing) = (Vec::<RestorableRange>::new(), Vec::new());
        let chunks = self.chunks_from(checkpoints.first().map_or(0, |c| c.last), |_| true).await?;
        for checkpoint in checkpoints {
            let bytes = match parts.iter().find(|dir| dir.mark() == checkpoint.mark()) {
                Some(dir) => self.store.size(&self.path(PARTS, dir)).await?,
                None => 0,
            };
            if bytes < checkpoint.bytes.max(1) {
                missing.push(format!("parts of the checkpoint at {}", checkpoint.mark()));
            } else if let Some(prev) =
                ranges.last_mut().filter(|r| r.newest.last >= checkpoint.last)
            {
                prev.checkpoints.push(checkpoint);
            } else {
                let mut newest =
                    last_contiguous(checkpoint.last, &chunks).map_or(checkpoint, |(name, _)| *name);
                newest.revision = newest.revision.max(checkpoint.revision);
                if chunks.last().is_some_and(|(name, _)| name.last > newest.last) {
                    missing.push(format!("the log has a gap after {}", newest.mark()));
                }
                ranges.push(RestorableRange { checkpoints: vec![checkpoint], newest });
            }
        }
        // An entry adds at most one revision, unless it completes a standby's copy or bumps the
        // revision.
        let names =
            ranges.iter().take(1).map(|x| &x.checkpoints[0]).chain(chunks.iter().map(|x| &x.0));
        let names: Vec<&ObjectName> = names.filter(|name| name.index != 0).collect();
        let is_jump = |pair: &&[&ObjectName]| {
            pair[1].revision.abs_diff(pair[0].revision) > pair[1].index.abs_diff(pair[0].index)
        };
        let mut jumps = names.windows(2).filter(is_jump);
        if let Some(first) = jumps.next() {
            let (from, to) = (first[0].revision, jumps.next_back().unwrap_or(first)[1].revision);
            missing.push(format!("revisions between {from} and {to} that the cluster has skipped"));
        }
        Ok((ranges, missing))
    }

    /// Reads the objects that a restore never touches, and returns any errors.
    pub async fn verify_unused(&self) -> Result<Vec<Error>, Error> {
        let first = self.checkpoints().await?.first().map_or(u64::MAX, |name| name.last);
        let mut chunks = self.chunks_from(0, |dir| dir.last < first).await?;
        chunks.retain(|(name, _)| name.last <= first);
        let (mut paths, mut errors) = (Vec::from_iter(chunks.into_iter().map(|c| c.1)), Vec::new());
        for dir in [HISTORY, RESTORE_TESTS].map(|dir| format!("{}/{dir}", self.name())) {
            paths.extend(self.store.list(&dir).await?.iter().map(|name| format!("{dir}/{name}")));
        }
        for path in paths {
            match self.store.get::<()>(&path).await {
                // The object may have been pruned concurrently.
                Ok(()) | Err(Error::Missing(_)) => {}
                // The record outlives key rotations, and only its name is ever used.
                Err(Error::WrongKey(_)) if path.contains(&format!("/{HISTORY}/")) => {}
                Err(error) => errors.push(error),
            }
        }
        Ok(errors)
    }

    /// Checks that all parts of a checkpoint exist.
    pub(super) async fn check_parts(&self, paths: &[String]) -> Result<(), Error> {
        let Some((dir, _)) = paths.first().and_then(|path| path.rsplit_once('/')) else {
            return Ok(());
        };
        let listed = self.store.list(dir).await?;
        let missing = paths.iter().find(|path| !listed.iter().any(|name| path.ends_with(name)));
        missing.map_or(Ok(()), |path| Err(Error::Missing(path.clone())))
    }

    /// Checks that a checkpoint, its parts and the log up to index `last` exist.
    ///
    /// # Errors
    /// Fails with an error that satisfies [`Error::is_object_lost`] if any is missing.
    pub async fn check(&self, checkpoint: &ObjectName, last: u64) -> Result<(), Error> {
        self.check_parts(&self.checkpoint(checkpoint).await?.parts).await?;
        let chunks = self.chunks_from(checkpoint.last, |_| true).await?;
        let reached =
            last_contiguous(checkpoint.last, &chunks).map_or(checkpoint, |(name, _)| name);
        if reached.last < last {
            return Err(Error::Missing(format!("the log after revision {}", reached.revision)));
        }
        // The history record is the oldest object, so a bucket lifecycle rule deletes it first.
        match (self.history, self.recorded_history().await?) {
            (Some(history), None) => self.put_history(history).await,
            _ => Ok(()),
        }
    }
}
