//! Compares the survivor of a lost quorum with the backup.

use tonic::{Code, Status, transport::Channel};

use crate::status::collect::diagnose;
use orrery_cli::client::Connection;
use orrery_proto::{
    care::{CareStatusRequest, MemberCare, care_client::CareClient},
    diagnosis::Depth,
    region::{BackupEnd, MemberLeft},
};

/// Returns an end with an error unless the member confirms that it has no backup store. Releases up
/// to 0.2.0 report no end.
pub(super) async fn unreported(connection: &Connection, channel: &Channel) -> Option<BackupEnd> {
    let response = diagnose(connection, channel.clone(), Depth::Local).await;
    let care = match response {
        Ok(mut response) => Ok(response.reports.pop().and_then(|report| report.care)),
        Err(status) if status.code() == Code::Unimplemented => {
            let response =
                CareClient::new(channel.clone()).status(CareStatusRequest::default()).await;
            let members = response.map(|response| response.into_inner().members);
            members.map(|members| members.into_iter().max_by_key(|care| care.backup_to.len()))
        }
        Err(status) => Err(status),
    };
    obstacle(care).map(|error| BackupEnd { error, ..BackupEnd::default() })
}

/// Returns why the backup cannot be compared, or `None` if there certainly is none.
fn obstacle(care: Result<Option<MemberCare>, Status>) -> Option<String> {
    match care {
        Ok(Some(MemberCare { backup_to: url, .. })) => (!url.is_empty())
            .then(|| format!("its release does not read {url}; see `orrery backup list`")),
        // A release from before backups.
        Err(status) if status.code() == Code::Unimplemented => None,
        Err(status) => Some(format!("it does not say whether it has one: {}", status.message())),
        Ok(None) => Some("it does not say whether it has one".to_owned()),
    }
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
    use orrery_proto::region::MemberLog;

    #[test]
    fn only_a_confirmed_absence_of_a_backup_passes() {
        let care = |url: &str| Ok(Some(MemberCare { backup_to: url.into(), ..Default::default() }));
        assert_eq!(obstacle(care("")), None);
        assert_eq!(obstacle(Err(Status::unimplemented(""))), None);
        for care in [care("s3://b"), Ok(None), Err(Status::unavailable("timed out"))] {
            assert!(obstacle(care).is_some());
        }
    }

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
