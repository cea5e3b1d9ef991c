//! Tests of SRV discovery against a DNS server on loopback.

use std::{net::Ipv4Addr, sync::Arc};

use hickory_resolver::{
    config::{ConnectionConfig, NameServerConfig, ResolverConfig},
    net::runtime::TokioRuntimeProvider,
    proto::{
        op::{Message, MessageType, OpCode, ResponseCode},
        rr::{
            Name, Record,
            rdata::{A, SRV},
        },
    },
};
use tokio::net::UdpSocket;

use super::*;

/// Parses an SRV record (`_etcd-server._tcp.example.com -> a.example.com:2380`) or an A record
/// (`a.example.com = 10.0.0.1`).
fn record(line: &str) -> Record {
    let name = |text: &str| Name::from_ascii(format!("{text}.")).unwrap();
    if let Some((owner, to)) = line.split_once(" -> ") {
        let (target, port) = to.split_once(':').unwrap();
        let data = SRV::new(0, 0, port.parse().unwrap(), name(target));
        return Record::from_rdata(name(owner), 60, RData::SRV(data));
    }
    let (owner, address) = line.split_once(" = ").unwrap();
    Record::from_rdata(name(owner), 60, RData::A(A(address.parse::<Ipv4Addr>().unwrap())))
}

/// Serves `zone` until the test ends. Other names get NXDOMAIN.
async fn serve(socket: UdpSocket, zone: Arc<Vec<Record>>) {
    let mut datagram = [0; 4096];
    loop {
        let (length, from) = socket.recv_from(&mut datagram).await.unwrap();
        let request = Message::from_vec(&datagram[..length]).unwrap();
        let query = request.queries[0].clone();
        let mut resp = Message::new(request.metadata.id, MessageType::Response, OpCode::Query);
        let named = zone.iter().filter(|record| record.name == *query.name());
        if named.clone().next().is_none() {
            resp.metadata.response_code = ResponseCode::NXDomain;
        }
        let matching = named.filter(|record| record.record_type() == query.query_type());
        resp.answers.extend(matching.cloned());
        resp.queries.push(query);
        socket.send_to(&resp.to_vec().unwrap(), from).await.unwrap();
    }
}

async fn resolver(zone: &[&str]) -> TokioResolver {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let zone = zone.iter().map(|line| record(line)).collect();
    tokio::spawn(serve(socket, Arc::new(zone)));
    let mut connection = ConnectionConfig::udp();
    connection.port = address.port();
    let server = NameServerConfig::new(address.ip(), true, vec![connection]);
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).build().unwrap()
}

const HOSTS: [&str; 3] =
    ["a.example.com = 10.0.0.1", "b.example.com = 10.0.0.2", "c.example.com = 10.0.0.3"];

/// Checks the result of discovery for a member `m` that advertises `advertise`.
async fn check(records: &[&str], suffix: &str, advertise: &str, expected: Result<&[&str], &str>) {
    let zone: Vec<&str> = records.iter().chain(&HOSTS).copied().collect();
    let domain = Domain { name: "example.com".to_owned(), service_name: suffix.to_owned() };
    let advertise = Url::parse_advertised(advertise).unwrap();
    let actual = members(&resolver(&zone).await, &domain, "m", &[advertise]).await;
    match (actual, expected) {
        (Ok(actual), Ok(expected)) => assert_eq!(actual, expected),
        (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{error}"),
        (actual, expected) => panic!("{actual:?}, not {expected:?}"),
    }
}

#[tokio::test]
async fn names_own_record_and_numbers_others() {
    let records = [
        "_etcd-server._tcp.example.com -> c.example.com:2380",
        "_etcd-server._tcp.example.com -> a.example.com:2380",
        "_etcd-server._tcp.example.com -> b.example.com:2380",
    ];
    let expected = [
        "0=http://a.example.com:2380",
        "m=http://b.example.com:2380",
        "1=http://c.example.com:2380",
    ];
    check(&records, "", "http://10.0.0.2:2380", Ok(&expected)).await;
    check(&records, "", "http://b.example.com:2380", Ok(&expected)).await;
    // A different port means a different member.
    let expected = [
        "0=http://a.example.com:2380",
        "1=http://b.example.com:2380",
        "2=http://c.example.com:2380",
    ];
    check(&records, "", "http://10.0.0.2:2381", Ok(&expected)).await;
}

#[tokio::test]
async fn service_determines_scheme() {
    let records = [
        "_etcd-server-ssl._tcp.example.com -> a.example.com:2380",
        "_etcd-server._tcp.example.com -> b.example.com:2380",
    ];
    let expected = ["m=https://a.example.com:2380", "0=http://b.example.com:2380"];
    check(&records, "", "https://10.0.0.1:2380", Ok(&expected)).await;
    // The member's own record is skipped if its scheme does not match.
    let expected = ["0=http://b.example.com:2380"];
    check(&records, "", "http://10.0.0.1:2380", Ok(&expected)).await;
}

#[tokio::test]
async fn appends_service_name_suffix() {
    let records = [
        "_etcd-server-two._tcp.example.com -> a.example.com:2380",
        "_etcd-server._tcp.example.com -> b.example.com:2380",
    ];
    let expected = ["m=http://a.example.com:2380"];
    check(&records, "two", "http://10.0.0.1:2380", Ok(&expected)).await;
}

#[tokio::test]
async fn fails_without_records_and_skips_unresolvable_hosts() {
    let message = "error setting up initial cluster: error querying DNS SRV records for \
                 _etcd-server-ssl";
    check(&[], "", "http://10.0.0.1:2380", Err(message)).await;
    let lost = "_etcd-server._tcp.example.com -> lost.example.com:2380";
    check(&[lost], "", "http://10.0.0.1:2380", Err("_etcd-server: ")).await;
    let records = [lost, "_etcd-server._tcp.example.com -> a.example.com:2380"];
    let expected = ["m=http://a.example.com:2380"];
    check(&records, "", "http://10.0.0.1:2380", Ok(&expected)).await;
    check(&records, "", "http://nowhere.invalid:2380", Err("cannot resolve nowhere.invalid")).await;
}
