//! Minimal stubs for modules that would otherwise pull in the whole server.

/// The maximum TTL, used by request validation.
pub(crate) mod lease {
    use std::time::Duration;

    pub(crate) const TTL_MAX: Duration = Duration::from_secs(9_000_000_000);
}

/// Caller identity types. No caller is ever rejected.
pub(crate) mod node {
    use std::sync::Arc;

    #[derive(Debug)]
    pub(crate) enum Error {
        TooManyRequests,
    }

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct PresentedCredentials {
        pub(crate) token: Option<String>,
        pub(crate) certificate_user: Option<Arc<str>>,
        pub(crate) certificate: Option<Arc<str>>,
        pub(crate) address: Option<std::net::SocketAddr>,
        pub(crate) method: Option<&'static str>,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[allow(dead_code, reason = "matched by the server's code")]
    pub(crate) enum ServingMode {
        Full,
        Learner,
        Witness,
        Diverged,
        Starting,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum RequiredRole {
        Any,
        User,
        Root,
        LinearizableRoot,
    }
}

/// Never set on any listener.
#[derive(Clone, Copy)]
pub(crate) struct ListenerDefault;

pub(crate) mod kv {
    use base::proto::etcdserverpb::RangeStreamResponse;

    pub(crate) type RangeStream =
        futures::stream::Empty<Result<RangeStreamResponse, tonic::Status>>;

    /// Responses are always complete.
    pub(crate) mod large_response {
        pub(crate) use std::convert::identity as splice;
    }
}

/// No response is a watch stream.
pub(crate) mod watch {
    pub(crate) mod body {
        pub(crate) use std::convert::identity as attach;
    }
}

/// Encodes responses inline instead of offloading.
pub(crate) mod offload {
    pub(crate) fn encode_large(response: axum::response::Response) -> axum::response::Response {
        response
    }
}

/// Redirection is always off.
pub(crate) mod redirect {
    use std::future::{Pending, pending};

    use http::{Extensions, HeaderMap};

    use crate::grpc::method::Method;

    pub(crate) enum Redirection {}

    pub(crate) enum RedirectScope {}

    pub(crate) type StreamEnd = Pending<()>;

    impl Redirection {
        pub(crate) fn scope(
            &self,
            _: &Method,
            _: &HeaderMap,
            _: &Extensions,
        ) -> Option<RedirectScope> {
            match *self {}
        }

        pub(crate) fn stream_end<B>(
            &self,
            _: &Method,
            _: &mut http::Request<B>,
        ) -> Option<StreamEnd> {
            match *self {}
        }

        pub(crate) fn defers_no_leader(&self, _: &Method, _: &HeaderMap) -> bool {
            match *self {}
        }

        pub(crate) async fn delay_rejection(&self) {}
    }

    impl RedirectScope {
        pub(crate) fn run<F>(_: Option<RedirectScope>, handler: F) -> F {
            handler
        }
    }

    pub(crate) fn redirected() -> Pending<()> {
        pending()
    }
}

/// Counters without a registry.
pub(crate) mod metrics {
    use std::time::Instant;

    use http::HeaderValue;
    use prometheus_client::metrics::counter::Counter;
    use tonic::Code;

    #[derive(Clone, Default)]
    pub(crate) struct Metrics {
        pub(crate) received_bytes: Counter,
        pub(crate) sent_bytes: Counter,
        pub(crate) clients: ClientVersions,
        method: MethodCounters,
    }

    #[derive(Clone, Default)]
    pub(crate) struct ClientVersions;

    impl ClientVersions {
        pub(crate) fn count(&self, _: Option<&HeaderValue>, _: bool) {}
    }

    #[derive(Clone, Default)]
    pub(crate) struct MethodCounters {
        pub(crate) started: Counter,
        pub(crate) messages_received: Counter,
        pub(crate) messages_sent: Counter,
        handled: Counter,
    }

    impl Metrics {
        pub(crate) fn method(&self, _: usize) -> &MethodCounters {
            &self.method
        }
    }

    impl MethodCounters {
        pub(crate) fn handled(&self, _: Code) -> &Counter {
            &self.handled
        }

        pub(crate) fn begin(&self) -> Option<Instant> {
            None
        }

        pub(crate) fn end(&self, _: Option<Instant>) {}
    }
}

/// Converts rejections to statuses, without etcd's codes and messages.
pub(crate) mod status {
    use tonic::{Code, Status};

    use crate::{
        grpc::{error::RpcError, validate::Invalid},
        node,
    };

    impl From<Invalid> for Status {
        fn from(invalid: Invalid) -> Status {
            Status::new(Code::InvalidArgument, format!("{invalid:?}"))
        }
    }

    impl From<RpcError> for Status {
        fn from(error: RpcError) -> Status {
            Status::new(Code::ResourceExhausted, format!("{error:?}"))
        }
    }

    impl From<node::Error> for Status {
        fn from(error: node::Error) -> Status {
            Status::new(Code::ResourceExhausted, format!("{error:?}"))
        }
    }

    pub(crate) fn response_too_large(bytes: usize) -> Status {
        Status::new(Code::ResourceExhausted, bytes.to_string())
    }

    pub(crate) fn from_body(error: axum::Error) -> Status {
        Status::from_error(error.into_inner())
    }
}

/// No-op request logging.
pub(crate) mod stats {
    use std::{net::SocketAddr, time::Duration};

    pub(crate) const KV: &str = "etcdserverpb.KV";

    pub(crate) struct RequestLog;

    impl RequestLog {
        pub(crate) fn start(_: (&'static str, &'static str), _: Option<SocketAddr>) -> RequestLog {
            RequestLog
        }

        pub(crate) fn end(self, _: Duration) {}
    }
}

/// An in-memory object store without encryption.
pub(crate) mod backup {
    use std::{collections::BTreeMap, sync::Arc};

    use prost::Message;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    pub(crate) enum Error {
        Config(String),
        Missing(String),
        Corrupt(String),
        WrongKey(String),
        NewerFormat(String),
        NotFound(String),
    }

    impl Error {
        pub(crate) fn is_object_lost(&self) -> bool {
            matches!(self, Error::Missing(_) | Error::Corrupt(_))
        }
    }

    #[derive(Clone, Default)]
    pub(crate) struct BackupStore(Arc<BTreeMap<String, Vec<u8>>>);

    impl BackupStore {
        pub(crate) fn insert(&mut self, name: String, content: &[u8]) {
            Arc::make_mut(&mut self.0).insert(name, content.to_vec());
        }

        pub(crate) fn len(&self) -> usize {
            self.0.len()
        }

        pub(crate) fn url(&self) -> &str {
            "memory://"
        }

        pub(crate) async fn get<M: Message + Default>(&self, name: &str) -> Result<M, Error> {
            let content = self.0.get(name).ok_or_else(|| Error::Missing(name.to_owned()))?;
            M::decode(content.as_slice()).map_err(|_| Error::Corrupt(name.to_owned()))
        }

        pub(crate) async fn list(&self, dir: &str) -> Result<Vec<String>, Error> {
            let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
            let below = self.0.keys().filter_map(|name| name.strip_prefix(&prefix));
            let mut names: Vec<_> = below.filter_map(|rest| rest.split('/').next()).collect();
            names.dedup();
            Ok(names.into_iter().map(str::to_owned).collect())
        }

        pub(crate) async fn size(&self, dir: &str) -> Result<u64, Error> {
            Ok(self.list(dir).await?.len() as u64)
        }

        pub(crate) async fn put(&self, name: &str, _: impl Message) -> Result<(), Error> {
            Err(Error::Config(format!("{name} is read-only")))
        }

        pub(crate) async fn clear(&self, dir: &str) -> Result<(), Error> {
            Err(Error::Config(format!("{dir} is read-only")))
        }
    }
}
