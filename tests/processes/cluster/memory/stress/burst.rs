//! One burst: many copies of a few requests to one method or route, for a few seconds.

use std::{fmt, iter, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::time::timeout;

use super::{
    messages,
    transports::{self, Exchange, Protocol, Reader},
};
use orrery_api::grpc::method;
use orrery_testkit::{members::Cluster, routes};
use orrery_web::gateway::PATHS;

/// Longer than a stalled client is tolerated while memory is short.
const DURATION: Duration = Duration::from_secs(5);

/// The bytes that a burst offers at most, at scale 1: four times the memory limit.
const OFFERED_BYTES_MAX: usize = 1 << 30;

/// The methods that root may call, because they change nothing.
const READS_OF_ROOT: &str = "UserGet UserList RoleGet RoleList LeaseLeases Hash HashKV Snapshot \
    Status Show List History Blame Diagnose";

/// The tokens of the users that send bursts.
pub(super) struct Logins {
    pub(super) load: String,
    pub(super) root: String,
}

/// A method, or an HTTP route other than the gateway's.
#[derive(Clone)]
pub(super) struct Target {
    path: String,
    /// `None` for a route, and for Orrery's own services, which get arbitrary fields.
    request: Option<MessageDescriptor>,
    gateway_path: Option<&'static str>,
    is_grpc: bool,
    is_stream: bool,
    is_for_root: bool,
}

pub(super) struct Burst {
    path: String,
    member: usize,
    protocol: Protocol,
    reader: Reader,
    login: Login,
    connections: usize,
    /// Concurrent calls on each connection.
    calls: usize,
    /// Copies of the request's bytes on each stream.
    repeats: usize,
    is_unfinished: bool,
    requests: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug)]
enum Login {
    None,
    Load,
    Root,
}

impl Target {
    /// Returns all targets, again and again in a new order. Those of keys and watches come several
    /// times in each order, because they have the most variants.
    pub(super) fn endless(seed: u64) -> impl Iterator<Item = Target> {
        let pool = DescriptorPool::decode(orrery_proto::CLIENT_API).unwrap();
        let mut all = Vec::new();
        for method::Method { service, name, .. } in method::ALL {
            let described = pool.get_service_by_name(service);
            let described = described.and_then(|it| it.methods().find(|it| it.name() == *name));
            let target = Target {
                path: format!("/{service}/{name}"),
                request: described.as_ref().map(|it| it.input()),
                gateway_path: PATHS
                    .iter()
                    .find(|it| (it.1, it.2) == (service, name))
                    .map(|it| it.0),
                is_grpc: true,
                is_stream: described.is_some_and(|it| it.is_client_streaming()),
                is_for_root: READS_OF_ROOT.split(' ').any(|read| read == *name),
            };
            let has_variants = service.ends_with(".KV") || target.is_stream;
            all.extend(iter::repeat_n(target, if has_variants { 8 } else { 1 }));
        }
        all.extend(routes::ADMITTED.iter().chain(routes::PUBLIC).map(|route| Target {
            path: route.replace("{endpoint}", "readyz").replace(['{', '}', '*'], ""),
            request: None,
            gateway_path: None,
            is_grpc: false,
            is_stream: false,
            is_for_root: true,
        }));
        let mut random = StdRng::seed_from_u64(seed);
        iter::repeat(()).flat_map(move |()| {
            all.shuffle(&mut random);
            all.clone()
        })
    }
}

impl Burst {
    /// `scale` multiplies the counts. Sizes cannot grow, because requests have a fixed limit.
    pub(super) fn draw(random: &mut StdRng, target: Target, scale: usize) -> Burst {
        use Protocol::{Grpc, Gzip, Http1, Http2, WebSocket};
        let protocols: &[Protocol] = match target.gateway_path {
            _ if !target.is_grpc => &[Http1, Http2],
            Some(_) => &[Grpc, Grpc, Grpc, Gzip, Http1, Http2, WebSocket],
            None => &[Grpc, Gzip],
        };
        let protocol = *protocols.choose(random).unwrap();
        let bytes = *[10, 10, 1000, 60_000, 400_000, 1_400_000, 3_000_000].choose(random).unwrap();
        let request = |_| match &target.request {
            Some(desc) => protocol.encode(desc, messages::random(random, desc, bytes)),
            None if target.is_grpc => protocol.frame(&messages::arbitrary(random, bytes)),
            None => Bytes::new(),
        };
        let mut requests = Vec::from_iter((0..4).map(request));
        if target.is_stream && random.random_ratio(1, 3) {
            // Thousands of small messages at once. A frame for each would exhaust this process.
            let many = |request: &Bytes| request.repeat((16 << 10) / request.len() + 1).into();
            requests = requests.iter().map(many).collect();
        }
        let path = match protocol {
            _ if !target.is_grpc => format!("{}?{}", target.path, messages::query(random, bytes)),
            Grpc | Gzip => target.path,
            Http1 | Http2 | WebSocket => target.gateway_path.unwrap().to_owned(),
        };
        let repeats = if target.is_stream { *[1, 100].choose(random).unwrap() } else { 1 };
        let calls = *[10, 300, 3000, 20_000].choose(random).unwrap() * scale;
        let calls = calls.min(OFFERED_BYTES_MAX * scale / bytes);
        let connections = match protocol {
            Http1 | WebSocket => calls.min(300 * scale),
            Grpc | Gzip | Http2 => calls.min(*[1, 8, 100].choose(random).unwrap()),
        };
        let login = match random.random_range(0..8) {
            0 => Login::None,
            _ if target.is_for_root => Login::Root,
            _ => Login::Load,
        };
        Burst {
            path,
            member: random.random_range(0..3),
            protocol,
            reader: *[Reader::Fast, Reader::Slow, Reader::Stalled, Reader::Frozen]
                .choose(random)
                .unwrap(),
            login,
            connections,
            calls: calls / connections,
            repeats,
            is_unfinished: random.random_ratio(1, 8),
            requests,
        }
    }

    /// Sends the burst, and then closes its connections. Any response is acceptable.
    pub(super) async fn run(&self, cluster: &Cluster, logins: &Logins) {
        let exchange = Exchange {
            address: cluster.client_address(self.member),
            protocol: self.protocol,
            reader: self.reader,
            path: &self.path,
            token: match self.login {
                Login::None => "",
                Login::Load => &logins.load,
                Login::Root => &logins.root,
            },
            requests: &self.requests,
            calls: self.calls,
            repeats: self.repeats,
            is_unfinished: self.is_unfinished,
        };
        let connections = (0..self.connections).map(|number| transports::run(&exchange, number));
        let _ = timeout(DURATION, join_all(connections)).await;
    }
}

impl fmt::Display for Burst {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Burst { path, member, protocol, reader, login, connections, calls, repeats, .. } = self;
        let sizes = Vec::from_iter(self.requests.iter().map(Bytes::len));
        let unfinished = if self.is_unfinished { ", unfinished" } else { "" };
        write!(
            formatter,
            "m{member} {path:.60} by {protocol:?}, login {login:?}, reader {reader:?}: \
             {connections} connections x {calls} calls x {repeats} of {sizes:?} bytes{unfinished}"
        )
    }
}
