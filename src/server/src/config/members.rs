//! `--members`, `--members-file` and `--restore`: the same settings for a member's first start and
//! for all later ones.

use std::path::PathBuf;

use chrono::DateTime;

use super::{ClusterState, Error, InitialCluster, raw::RawConfig};
use orrery_input::small_file;
use orrery_member::admin::auto_bootstrap::MemberList;
use orrery_net::PeerUrl;

/// Flags that define the initial cluster in another way.
const CONFLICTS: [&str; 5] =
    ["initial-cluster", "discovery-token", "discovery-endpoints", "discovery-srv", "join"];

/// Settings of a member that bootstraps or joins its cluster on its own.
#[derive(Clone, Debug, PartialEq)]
pub struct MembersConfig {
    source: ListSource,
    restore: Restore,
    restore_history: Option<u64>,
    restore_file: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq)]
enum ListSource {
    Flag(MemberList),
    File(PathBuf),
}

/// What members do if they are all empty and the backup store is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// Wait for an operator.
    Unset,
    /// Bootstrap an empty cluster.
    None,
    Latest,
    Revision(i64),
    /// Unix time in milliseconds.
    Time(i64),
}

impl MembersConfig {
    /// Returns what to restore, and from which history if one was chosen. A file is read again on
    /// each call.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn restore(&self) -> Result<(Restore, Option<u64>), String> {
        let Some(path) = &self.restore_file else {
            return Ok((self.restore, self.restore_history));
        };
        let parse = |text: String| {
            let mut words = small_file::words(&text);
            let point = words.next().unwrap_or_default();
            let history = words.next().unwrap_or_default();
            match words.next() {
                Some(_) => Err("expected a value of --restore and an optional history ID"),
                None => Ok((parse_restore(point)?, parse_history(history)?)),
            }
        };
        small_file::read_text(path)
            .map_err(|error| error.to_string())
            .and_then(|text| Ok(parse(text)?))
            .map_err(|reason| format!("--restore-file {}: {reason}", path.display()))
    }

    /// Returns the listed members. A file is read again on each call.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn list(&self) -> Result<MemberList, String> {
        match &self.source {
            ListSource::Flag(list) => Ok(list.clone()),
            ListSource::File(path) => small_file::read_text(path)
                .map_err(|error| error.to_string())
                .and_then(|text| parse_list(&text))
                .map_err(|reason| format!("--members-file {}: {reason}", path.display())),
        }
    }
}

pub(super) fn check(raw: &RawConfig) -> Result<Option<MembersConfig>, Error> {
    let invalid = |flag, reason: &str| Error::Members { flag, reason: reason.to_owned() };
    let has = |flag: &str| raw.is_set(flag) && !["", "false"].contains(&raw.text(flag));
    let (flag, source) = match (raw.text("members"), raw.text("members-file")) {
        ("", "") => {
            let flags = ["restore", "restore-history", "restore-file", "restore-from"];
            match flags.into_iter().find(|flag| has(flag)) {
                Some(flag) => return Err(invalid(flag, "needs --members or --members-file")),
                None => return Ok(None),
            }
        }
        ("", path) => ("members-file", ListSource::File(path.into())),
        (text, "") => {
            let list = parse_list(text).map_err(|reason| invalid("members", &reason))?;
            ("members", ListSource::Flag(list))
        }
        _ => return Err(invalid("members", "cannot be combined with --members-file")),
    };
    if let Some(other) = CONFLICTS.into_iter().find(|other| has(other)) {
        return Err(invalid(flag, &format!("cannot be combined with --{other}")));
    }
    let restore = parse_restore(raw.text("restore")).map_err(|text| invalid("restore", text))?;
    if ![Restore::Unset, Restore::None].contains(&restore)
        && !has("backup-to")
        && !has("restore-from")
    {
        return Err(invalid("restore", "needs --backup-to or --restore-from"));
    }
    if has("restore-from") && !has("backup-key-file") {
        return Err(invalid("restore-from", "needs --backup-key-file"));
    }
    let restore_history = parse_history(raw.text("restore-history"))
        .map_err(|text| invalid("restore-history", text))?;
    let restore_file = has("restore-file").then(|| raw.text("restore-file").into());
    if restore_file.is_some() && (has("restore") || has("restore-history")) {
        return Err(invalid(
            "restore-file",
            "cannot be combined with --restore or --restore-history",
        ));
    }
    Ok(Some(MembersConfig { source, restore, restore_history, restore_file }))
}

fn parse_history(text: &str) -> Result<Option<u64>, &'static str> {
    let id = (!text.is_empty()).then(|| u64::from_str_radix(text, 16)).transpose();
    id.map_err(|_| "expected a history ID from `orrery backup list`")
}

/// Parses `NAME=URL` pairs that are separated by commas or white space. `#` starts a comment.
fn parse_list(text: &str) -> Result<MemberList, String> {
    let pairs: Vec<&str> = small_file::words(text).collect();
    let is_pair = |pair: &&&str| pair.split_once('=').is_some_and(|(name, _)| !name.is_empty());
    if let Some(word) = pairs.iter().find(|pair| !is_pair(pair)) {
        return Err(format!("expected NAME=PEER_URL, found {word:?}"));
    }
    let cluster = InitialCluster::parse(&pairs.join(","), ClusterState::New, String::new());
    let mut list = MemberList::new();
    let mut seen = Vec::new();
    for (name, urls) in cluster.map_err(|error| error.to_string())?.members {
        let urls = urls.iter().map(|url| url.as_str().parse::<PeerUrl>());
        let urls = urls.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        for url in &urls {
            if seen.contains(url) {
                return Err(format!("{url} is listed twice"));
            }
            seen.push(url.clone());
        }
        list.push((name, urls));
    }
    if list.is_empty() { Err("no member is listed".to_owned()) } else { Ok(list) }
}

/// An age such as `10m` is not accepted: it would mean another time on each member.
fn parse_restore(text: &str) -> Result<Restore, &'static str> {
    match (text, text.parse()) {
        ("", _) => Ok(Restore::Unset),
        ("none", _) => Ok(Restore::None),
        ("latest", _) => Ok(Restore::Latest),
        (_, Ok(revision @ 1..)) => Ok(Restore::Revision(revision)),
        _ => DateTime::parse_from_rfc3339(text)
            .map(|time| Restore::Time(time.timestamp_millis()))
            .map_err(
                |_| "expected latest, none, a revision, or a time such as 2026-12-20T14:03:07Z",
            ),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::config::{Action, Config};

    fn parse(flags: &str) -> Result<Option<MembersConfig>, String> {
        match Config::read(flags.split(' ').map(OsString::from), []) {
            Ok(Action::Serve(config, _)) => Ok(config.admin.members),
            Ok(Action::Print(text)) => panic!("{text}"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn reads_lists_in_any_layout() {
        let expected = parse_list("a=http://a:1,a=http://a:2,b=https://b:1").unwrap();
        assert_eq!(expected.iter().map(|(_, urls)| urls.len()).collect::<Vec<_>>(), [2, 1]);
        let text = "# members\r\n b=https://b:1, # zone b\r\n\r\na=http://a:2\ta=http://a:1,\n";
        assert_eq!(parse_list(text), Ok(expected));
    }

    #[test]
    fn rereads_restore_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = parse(&format!("--members-file=f --restore-file={}", file.path().display()));
        let read = |text| {
            std::fs::write(file.path(), text).unwrap();
            config.clone().unwrap().unwrap().restore().ok()
        };
        assert_eq!(read(" \n"), Some((Restore::Unset, None)));
        assert_eq!(read("latest 1f\n"), Some((Restore::Latest, Some(31))));
        assert_eq!([read("lates"), read("7 x"), read("7 1 2")], [None; 3]);
    }

    #[test]
    fn rejects_invalid_settings() {
        let backup = "--backup-to=file:///b --backup-key-file=k";
        for (flags, expected) in [
            ("--members=http://a:1", r#"--members: expected NAME=PEER_URL, found "http://a:1""#),
            ("--members==http://a:1", "--members: expected NAME=PEER_URL"),
            ("--members=,", "--members: no member is listed"),
            ("--members=a=a:1", "URL scheme must be"),
            ("--members=a=http://a:1,b=http://a:1", "http://a:1 is listed twice"),
            ("--members=a=http://a:1 --members-file=f", "combined with --members-file"),
            ("--members-file=f --initial-cluster=a=http://a:1", "combined with --initial-cluster"),
            ("--members-file=f --join=http://a:1", "combined with --join"),
            ("--members-file=f --restore=latest", "--restore: needs --backup-to"),
            ("--members-file=f --restore-from=file:///b", "needs --backup-key-file"),
            ("--restore=none", "--restore: needs --members"),
            (&format!("--members-file=f {backup} --restore=10m"), "--restore: expected latest"),
            ("--members-file=f --restore-history=x", "--restore-history: expected a history ID"),
        ] {
            let error = parse(flags).unwrap_err();
            assert!(error.contains(expected), "{flags}: {error}");
        }
        let restore = |value| parse(&format!("--members-file=f {backup} --restore={value}"));
        let restore = |value| restore(value).unwrap().unwrap().restore;
        let expected = [Restore::Latest, Restore::Revision(7), Restore::Time(60_000)];
        assert_eq!(["latest", "7", "1970-01-01T00:01:00Z"].map(restore), expected);
    }
}
