//! HTTP flags: listeners, access control and optional endpoints.

use std::collections::BTreeSet;

use super::{
    Error, ListenUrl, Listeners, Url,
    raw::{RawConfig, urls},
};
use orrery_api::grpc::MetricsLevel;

/// HTTP configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http {
    /// HTTP-only listeners. If there are any, the client listeners serve only gRPC.
    pub listen: Vec<ListenUrl>,
    pub gateway: bool,
    /// Allowed CORS origins; `*` or an empty list allows all.
    pub cors: BTreeSet<String>,
    /// Allowed `Host` headers of plaintext requests; `*` or an empty list allows all.
    pub host_whitelist: BTreeSet<String>,
    pub pprof: bool,
    pub metrics: MetricsLevel,
}

pub(super) fn http(
    raw: &RawConfig,
    listen: Vec<ListenUrl>,
    clients: &Listeners,
) -> Result<Http, Error> {
    let conflicts =
        |listen: &&ListenUrl| clients.listen.iter().any(|other| other.address == listen.address);
    // Port 0 never conflicts.
    if let Some(listen) = listen.iter().find(conflicts).filter(|listen| !listen.is_ephemeral()) {
        return Err(Error::ListenerConflict(listen.url.to_string()));
    }
    let origin = |text: &str| match text.trim() {
        "*" => Ok("*".to_owned()),
        origin => Url::parse(origin).map(|_| origin.to_owned()),
    };
    Ok(Http {
        listen,
        gateway: raw.settings().enable_grpc_gateway,
        cors: urls(raw, "cors", origin, String::clone)?.into_iter().collect(),
        host_whitelist: names(raw.text("host-whitelist")),
        pprof: raw.settings().enable_pprof,
        // As in etcd, any other value means basic.
        metrics: match raw.text("metrics") {
            "extensive" => MetricsLevel::Extensive,
            _ => MetricsLevel::Basic,
        },
    })
}

fn names(list: &str) -> BTreeSet<String> {
    list.split(',').map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::{Action, Config};
    use super::*;

    fn read(arguments: &str) -> Result<Config, Error> {
        match Config::read(arguments.split_whitespace().map(OsString::from), [])? {
            Action::Serve(config, _) => Ok(*config),
            Action::Print(text) => panic!("{arguments}: {text}"),
        }
    }

    #[test]
    fn defaults_allow_all_origins_and_hosts() {
        let http = read("").unwrap().http;
        let all = || BTreeSet::from(["*".to_owned()]);
        let (cors, host_whitelist) = (all(), all());
        let expected = Http {
            listen: Vec::new(),
            gateway: true,
            cors,
            host_whitelist,
            pprof: false,
            metrics: MetricsLevel::Basic,
        };
        assert_eq!(http, expected);
    }

    #[test]
    fn parses_http_flags() {
        let args = "--listen-client-http-urls=http://127.0.0.1:2381 --enable-grpc-gateway=false \
                    --cors=http://a:80,https://b:443 --host-whitelist=x,y --enable-pprof \
                    --metrics=extensive";
        let http = read(args).unwrap().http;
        assert_eq!(http.listen[0].url.as_str(), "http://127.0.0.1:2381");
        assert!(!http.gateway && http.pprof);
        assert_eq!(http.cors.into_iter().collect::<Vec<_>>(), ["http://a:80", "https://b:443"]);
        assert_eq!(http.host_whitelist.into_iter().collect::<Vec<_>>(), ["x", "y"]);
        assert_eq!(http.metrics, MetricsLevel::Extensive);
    }

    #[track_caller]
    fn rejects(arguments: &str, message: &str) {
        assert_eq!(read(arguments).unwrap_err().to_string(), message, "{arguments}");
    }

    #[test]
    fn rejects_invalid_http_flags() {
        rejects(
            "--cors=example.com",
            r#"invalid value "example.com" for flag -cors: URL scheme must be http, https, unix, or unixs: example.com"#,
        );
        rejects(
            "--listen-client-http-urls=https://127.0.0.1:2381",
            "TLS key/cert (--cert-file, --key-file) must be provided for \
             client url https://127.0.0.1:2381 with HTTPS scheme",
        );
        rejects(
            "--listen-client-http-urls=http://127.0.0.1:2379",
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             http://127.0.0.1:2379",
        );
    }
}
