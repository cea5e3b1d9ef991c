//! Reads `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. Hand-written to follow Go's rules, and
//! therefore etcd's.

use std::ffi::OsString;

use orrery_net::Proxies;

/// Returns the configured proxies. As in Go, the upper-case name takes precedence and an empty
/// value counts as unset. The variables are not flags, so they apply with a config file too.
/// `REQUEST_METHOD`, which makes Go distrust `HTTP_PROXY`, is ignored because a member never runs
/// under CGI.
pub(super) fn from_env(environment: &[(OsString, OsString)]) -> Proxies {
    let value = |name: &str| {
        let mut matching = environment.iter().filter(|(key, _)| key == name);
        matching.next().and_then(|(_, value)| value.to_str()).filter(|value| !value.is_empty())
    };
    let lookup = |name: &str| value(name).or_else(|| value(&name.to_lowercase()));
    let [https, http, no_proxy] =
        ["HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"].map(|name| lookup(name).unwrap_or_default());
    Proxies::parse(https, http, no_proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(environment: &[(&str, &str)], https: &str, http: &str, no_proxy: &str) {
        let pairs = environment.iter().map(|(name, value)| (name.into(), value.into()));
        let actual = from_env(&pairs.collect::<Vec<_>>());
        assert_eq!(actual, Proxies::parse(https, http, no_proxy), "{environment:?}");
    }

    #[test]
    fn prefers_upper_case_and_ignores_empty() {
        check(&[], "", "", "");
        check(&[("HTTPS_PROXY", "a:1"), ("https_proxy", "b:2")], "a:1", "", "");
        check(&[("HTTPS_PROXY", ""), ("https_proxy", "b:2")], "b:2", "", "");
        check(&[("http_proxy", "b:2"), ("NO_PROXY", "x"), ("no_proxy", "y")], "", "b:2", "x");
        check(&[("REQUEST_METHOD", "GET"), ("HTTP_PROXY", "b:2")], "", "b:2", "");
    }
}
