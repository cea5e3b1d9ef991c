//! Deleting what is too old. Checkpoints go first, so that none is left without what it needs.

use super::{
    Error, Line,
    line::{CHECKPOINTS, LOG, PARTS, TRIALS},
};

impl Line {
    /// Leaves what the states since a time are made of, in this line and in the cluster's earlier
    /// ones. `proven` is the entry of a checkpoint from which a trial has just reached the newest
    /// state: that stays in any case.
    pub async fn prune(&self, since_ms: i64, proven: u64) -> Result<(), Error> {
        let mut lines = Line::all(&self.target, self.cluster).await?;
        lines.retain(|line| line.begun_ms <= self.begun_ms);
        for line in lines {
            let is_this = line.name() == self.name();
            let span = line.span().await?;
            let last_ms = span.as_ref().map_or(line.begun_ms, |span| span.newest.unix_ms);
            let checkpoints = span.iter().flat_map(|span| &span.checkpoints);
            let old = checkpoints.filter(|name| name.unix_ms <= since_ms).map(|name| name.index);
            let kept = match is_this {
                true => old.filter(|index| *index <= proven).max(),
                false if last_ms < since_ms => Some(u64::MAX),
                false => old.max(),
            };
            if let Some(kept) = kept {
                line.delete_before(kept).await?;
            }
        }
        Ok(())
    }

    async fn delete_before(&self, index: u64) -> Result<(), Error> {
        for folder in [CHECKPOINTS, TRIALS] {
            let names = self.names(folder).await?.into_iter().filter(|name| name.index < index);
            self.target.delete(names.map(|name| self.path(folder, &name)).collect()).await?;
        }
        for of in self.names(PARTS).await?.iter().filter(|name| name.index < index) {
            self.give_up(of).await?;
        }
        let folders = self.names(LOG).await?;
        // A folder ends about where the next one begins.
        let ends = folders.iter().skip(1).map(|next| next.last).chain([u64::MAX]);
        let old: Vec<String> = folders
            .iter()
            .zip(ends)
            .filter(|(_, end)| *end <= index)
            .map(|(folder, _)| self.path(LOG, folder))
            .collect();
        for folder in old {
            self.target.clear(&folder).await?;
        }
        Ok(())
    }
}
