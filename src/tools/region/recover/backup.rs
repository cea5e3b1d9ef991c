//! Compares the survivor of a lost quorum with the backup.

use tonic::transport::Channel;

use crate::status::collect::diagnose;
use base::{
    proto::{
        diagnosis::Depth,
        region::{BackupEnd, MemberLeft},
    },
    tool::client::Connection,
};

/// Returns an end with an error if the member has a backup store. Release 0.2.0 reports no end.
pub(super) async fn unreported(connection: &Connection, channel: &Channel) -> Option<BackupEnd> {
    let report = diagnose(connection, channel.clone(), Depth::Local).await.ok()?.reports.pop()?;
    let url = Some(report.care?.backup_to).filter(|url| !url.is_empty())?;
    let error = format!("its release does not read {url}; see `orrery backup list`");
    Some(BackupEnd { error, ..BackupEnd::default() })
}

/// Returns what the operator should know about the backup before recovering from `survivor`.
///
/// # Errors
/// Fails with the reason if a recovery would, or might, discard backed-up writes.
pub(super) fn compare(backup: Option<&BackupEnd>, survivor: &MemberLeft) -> Result<String, String> {
    let (name, log) = (&survivor.name, survivor.log.unwrap_or_default());
    let Some(BackupEnd { index, term, revision, error }) = backup else {
        return Ok("no backup was compared: the contacted member reports none".to_owned());
    };
    if !error.is_empty() {
        Err(format!("{name} cannot be compared with the backup: {error}"))
    } else if *index == 0 {
        Err("the backup store has nothing of this cluster; check that it is mounted".to_owned())
    } else if *index <= log.committed || *index <= log.last_index && *term == log.last_term {
        Ok(format!("{name} has all that the backup has"))
    } else if *revision > log.revision {
        Err(format!(
            "the backup has revision {revision}, and {name} only {}; restore the backup instead",
            log.revision
        ))
    } else {
        Err(format!("{name} has all keys of the backup, but may lack changes to users and leases"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::region::MemberLog;

    #[test]
    fn objects_to_missing_writes_and_to_an_unreadable_backup() {
        let log = MemberLog {
            committed: 8,
            last_index: 9,
            last_term: 2,
            revision: 5,
            ..Default::default()
        };
        let survivor = MemberLeft { log: Some(log), ..MemberLeft::default() };
        for (index, term, revision, error, is_accepted) in [
            (8, 3, 5, "", true),
            (9, 2, 6, "", true),
            (12, 2, 5, "", false),
            (0, 0, 0, "", false),
            (9, 3, 6, "", false),
            (10, 2, 6, "", false),
            (0, 0, 0, "timed out", false),
        ] {
            let end = BackupEnd { index, term, revision, error: error.to_owned() };
            assert_eq!(compare(Some(&end), &survivor).is_ok(), is_accepted, "{end:?}");
        }
    }
}
