//! Completeness checks for a timeline, based on listings. Only a restore proves that the objects
//! are intact.

use super::{
    Error, Line, Name,
    timeline::{HISTORY, PARTS, TRIALS, reach},
};

/// A range of consecutive states with no missing objects.
pub struct Span {
    /// Sorted; never empty.
    pub checkpoints: Vec<Name>,
    pub newest: Name,
}

impl Line {
    /// Returns the restorable ranges in order, and a message for each gap. Needs no encryption key.
    pub async fn spans(&self) -> Result<(Vec<Span>, Vec<String>), Error> {
        let (checkpoints, parts) = (self.checkpoints().await?, self.names(PARTS).await?);
        let (mut spans, mut missing) = (Vec::<Span>::new(), Vec::new());
        let pieces =
            self.pieces_from(checkpoints.first().map_or(0, |it| it.last), |_| true).await?;
        for checkpoint in checkpoints {
            let bytes = match parts.iter().find(|of| of.mark() == checkpoint.mark()) {
                Some(of) => self.target.size(&self.path(PARTS, of)).await?,
                None => 0,
            };
            if bytes < checkpoint.bytes.max(1) {
                missing.push(format!("parts of the checkpoint at {}", checkpoint.mark()));
            } else if let Some(span) =
                spans.last_mut().filter(|it| it.newest.last >= checkpoint.last)
            {
                span.checkpoints.push(checkpoint);
            } else {
                let mut newest =
                    reach(checkpoint.last, &pieces).map_or(checkpoint, |(name, _)| *name);
                newest.revision = newest.revision.max(checkpoint.revision);
                if pieces.last().is_some_and(|(name, _)| name.last > newest.last) {
                    missing.push(format!("the log has a gap after {}", newest.mark()));
                }
                spans.push(Span { checkpoints: vec![checkpoint], newest });
            }
        }
        // An entry adds at most one revision, unless it completes a standby's copy or bumps the
        // revision.
        let known =
            spans.iter().take(1).map(|it| &it.checkpoints[0]).chain(pieces.iter().map(|it| &it.0));
        let known: Vec<&Name> = known.filter(|name| name.index != 0).collect();
        let skips = |pair: &&[&Name]| {
            pair[1].revision.abs_diff(pair[0].revision) > pair[1].index.abs_diff(pair[0].index)
        };
        let mut skipping = known.windows(2).filter(skips);
        if let Some(first) = skipping.next() {
            let (from, to) = (first[0].revision, skipping.next_back().unwrap_or(first)[1].revision);
            missing.push(format!("revisions between {from} and {to} that the cluster has skipped"));
        }
        Ok((spans, missing))
    }

    /// Reads the objects that a restore never touches, and returns any errors.
    pub async fn read_unused(&self) -> Result<Vec<Error>, Error> {
        let first = self.checkpoints().await?.first().map_or(u64::MAX, |name| name.last);
        let mut pieces = self.pieces_from(0, |folder| folder.last < first).await?;
        pieces.retain(|(name, _)| name.last <= first);
        let (mut paths, mut errors) =
            (Vec::from_iter(pieces.into_iter().map(|it| it.1)), Vec::new());
        for folder in [HISTORY, TRIALS].map(|folder| format!("{}/{folder}", self.name())) {
            paths
                .extend(self.target.list(&folder).await?.iter().map(|it| format!("{folder}/{it}")));
        }
        for path in paths {
            match self.target.get::<()>(&path).await {
                // The object may have been pruned concurrently.
                Ok(()) | Err(Error::Missing(_)) => {}
                Err(error) => errors.push(error),
            }
        }
        Ok(errors)
    }

    /// Checks that all parts of a checkpoint exist.
    pub(super) async fn check_parts(&self, paths: &[String]) -> Result<(), Error> {
        let Some((folder, _)) = paths.first().and_then(|it| it.rsplit_once('/')) else {
            return Ok(());
        };
        let listed = self.target.list(folder).await?;
        let missing = paths.iter().find(|path| !listed.iter().any(|name| path.ends_with(name)));
        missing.map_or(Ok(()), |path| Err(Error::Missing(path.clone())))
    }

    /// Checks that a checkpoint, its parts and the log up to index `last` exist.
    ///
    /// # Errors
    /// Fails with an error that satisfies [`Error::is_object_lost`] if any is missing.
    pub async fn check(&self, checkpoint: &Name, last: u64) -> Result<(), Error> {
        self.check_parts(&self.checkpoint(checkpoint).await?.parts).await?;
        let pieces = self.pieces_from(checkpoint.last, |_| true).await?;
        let reached = reach(checkpoint.last, &pieces).map_or(checkpoint, |(name, _)| name);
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
