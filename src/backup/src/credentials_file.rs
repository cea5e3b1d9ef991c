//! Parser for `--backup-credentials-file`: `NAME=VALUE` lines in shell, systemd or AWS credentials
//! syntax. Messages give line numbers but never quote a line, since any part may be secret.

use std::collections::BTreeMap;

/// A parsed credentials file.
#[derive(Default)]
pub(super) struct CredentialsFile {
    /// Keyed by lowercase name.
    pub(super) variables: BTreeMap<String, String>,
    /// A warning for each non-comment line that has no effect.
    pub(super) warnings: Vec<String>,
}

impl CredentialsFile {
    /// Parses `text`. `is_known` receives lowercase names. Only the default AWS profile is read.
    ///
    /// # Errors
    /// Fails on a malformed value, giving its line number and name.
    pub(super) fn parse(text: &str, is_known: fn(&str) -> bool) -> Result<CredentialsFile, String> {
        let (mut file, mut active) = (CredentialsFile::default(), true);
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
            let line = line.trim();
            let mut warn = |reason: &str| file.warnings.push(format!("line {number} {reason}"));
            if let Some(profile) = line.strip_prefix('[') {
                active = profile.split(']').next().is_some_and(|name| name.trim() == "default");
                if !active {
                    warn("begins a profile that is ignored: only [default] is read");
                }
            }
            if !active || line.is_empty() || line.starts_with(['#', ';', '[']) {
                continue;
            }
            let Some((name, value)) = line.split_once('=') else {
                warn("is ignored: expected NAME=VALUE");
                continue;
            };
            let name = name.strip_prefix("export").unwrap_or(name).trim().to_lowercase();
            if !is_known(&name) {
                warn("is ignored: unknown object store setting");
                continue;
            }
            let upper = name.to_uppercase();
            let value = unquote(value).ok_or(format!("line {number}: {upper}: unmatched quote"))?;
            if value.is_empty() {
                warn(&format!("is ignored: {upper} is empty"));
            } else if file.variables.insert(name, value.to_owned()).is_some_and(|old| old != value)
            {
                warn(&format!("replaces an earlier {upper}"));
            }
        }
        Ok(file)
    }
}

/// Strips quotes and any trailing comment. As in a shell, a comment must follow whitespace.
fn unquote(value: &str) -> Option<&str> {
    let Some(quote) = value.trim().chars().next().filter(|c| ['"', '\''].contains(c)) else {
        let comment =
            value.match_indices(['#', ';']).find(|(at, _)| value[..*at].ends_with([' ', '\t']));
        return Some(value[..comment.map_or(value.len(), |(at, _)| at)].trim());
    };
    // Google keys are JSON and contain quotes themselves.
    let rest = &value.trim()[1..];
    let is_end = |i: &usize| matches!(rest[i + 1..].trim().chars().next(), None | Some('#' | ';'));
    rest.match_indices(quote).map(|(at, _)| at).find(is_end).map(|end| &rest[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<CredentialsFile, String> {
        CredentialsFile::parse(text, |name| ["id", "key"].contains(&name))
    }

    #[test]
    fn accepts_common_syntaxes() {
        for text in [
            "ID=a\r\nKEY=b#=\r\n",
            "ID=a\rKEY=b#=\r",
            "# ID=x\nexport ID='a' # it's new\nexport\tKEY=\"b#=\"",
            "ID=a  # note\nKEY=b#=\t; note",
            "[default] # ours\nid = a\nkey = b#=\n[other]\nid = c",
        ] {
            let values: Vec<_> = parse(text).unwrap().variables.into_values().collect();
            assert_eq!(values, ["a", "b#="], "{text}");
        }
    }

    #[test]
    fn reports_ignored_lines_without_quoting_them() {
        let file = parse("KEY: secret\nKYE=secret\nID=\nKEY=a\nKEY=secret\n[x]\nKEY=b").unwrap();
        let lines: Vec<_> = file.warnings.iter().map(|warning| &warning[5..6]).collect();
        assert_eq!(lines, ["1", "2", "3", "5", "6"]);
        assert!(!file.warnings.concat().contains("secret"));
        assert_eq!(parse("\nKEY='secret").err().unwrap(), "line 2: KEY: unmatched quote");
    }
}
