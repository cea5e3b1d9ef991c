//! Redaction of secrets in displayed or logged strings.

/// The placeholder that Go's `URL.Redacted` uses.
const REDACTED: &str = "xxxxx";

/// Redacts a URL's user, password and query. The query may be a signed token.
pub fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |pos| pos + 3));
    if rest.starts_with('/') {
        return url.to_owned();
    }
    // A secret key may contain a slash, so the path is not split off first.
    let is_creds = |(creds, _): &(&str, &str)| creds.contains(':') || !creds.contains('/');
    let (creds, rest) = match rest.rsplit_once('@').filter(is_creds) {
        Some((_, rest)) => (format!("{REDACTED}@"), rest),
        None => (String::new(), rest),
    };
    match rest.split_once('?') {
        Some((path, _)) => format!("{scheme}{creds}{path}?{REDACTED}"),
        None => format!("{scheme}{creds}{rest}"),
    }
}

/// Redacts password flag values and URL secrets in a command line.
pub fn redact_arguments<'a>(args: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let is_secret = |flag: &str| flag.starts_with('-') && flag.ends_with("password");
    let mut follows_flag = false;
    let redact = |arg: &str| match arg.split_once('=') {
        _ if std::mem::take(&mut follows_flag) => REDACTED.to_owned(),
        Some((flag, _)) if is_secret(flag) => format!("{flag}={REDACTED}"),
        _ if arg.contains("://") => redact_url(arg),
        pair => {
            follows_flag = pair.is_none() && is_secret(arg);
            arg.to_owned()
        }
    };
    args.into_iter().map(redact).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_only_passwords_and_tokens() {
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
