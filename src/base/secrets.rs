//! Redaction of secrets in displayed or logged strings.

/// The placeholder that Go's `URL.Redacted` uses.
const REDACTED: &str = "xxxxx";

/// Redacts a URL's user, password and query. The query may be a signed token.
pub fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    if rest.starts_with('/') {
        return url.to_owned();
    }
    // A secret key may contain a slash, so the path is not split off first.
    let is_login = |(login, _): &(&str, &str)| login.contains(':') || !login.contains('/');
    let (login, rest) = match rest.rsplit_once('@').filter(is_login) {
        Some((_, rest)) => (format!("{REDACTED}@"), rest),
        None => (String::new(), rest),
    };
    match rest.split_once('?') {
        Some((place, _)) => format!("{scheme}{login}{place}?{REDACTED}"),
        None => format!("{scheme}{login}{rest}"),
    }
}

/// Redacts password flag values and URL secrets in a command line.
pub fn redact_arguments<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let is_secret = |flag: &str| flag.starts_with('-') && flag.ends_with("password");
    let mut follows_flag = false;
    let redact = |word: &str| match word.split_once('=') {
        _ if std::mem::take(&mut follows_flag) => REDACTED.to_owned(),
        Some((flag, _)) if is_secret(flag) => format!("{flag}={REDACTED}"),
        _ if word.contains("://") => redact_url(word),
        assigned => {
            follows_flag = assigned.is_none() && is_secret(word);
            word.to_owned()
        }
    };
    words.into_iter().map(redact).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_and_tokens_are_removed_and_the_rest_stays() {
        for (line, expected) in [
            ("--discovery-password=s --name m", "--discovery-password=xxxxx --name m"),
            ("-discovery-password a=b --name m", "-discovery-password xxxxx --name m"),
            ("--backup-to=s3://id:a/b@bucket/x", "--backup-to=s3://xxxxx@bucket/x"),
            ("--backup-to az://c/x?sig=s", "--backup-to az://c/x?xxxxx"),
            (
                "file:///a@b s3://b/a@b --name=password x",
                "file:///a@b s3://b/a@b --name=password x",
            ),
        ] {
            assert_eq!(redact_arguments(line.split(' ')).join(" "), expected);
        }
    }
}
