//! `orrery rate-limit calibrate`: measures capacity in request units by saturating the cluster with
//! one request kind at a time.

use std::{cell::Cell, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use indicatif::HumanCount;
use serde_json::json;
use tokio::time::Instant;
use tonic::{Status, service::interceptor::InterceptedService, transport::Channel};

use super::{Format, apply};
use orrery_cli::{
    client::{Connection, TokenAuth, rpc_failure},
    failure::{Failure, failed},
    table::{Column, table},
};
use orrery_proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, kv_client::KvClient},
    rate_limit::cost::{self, Units},
};

/// Key range used for the load. It is deleted afterwards.
const PREFIX: &str = "/orrery-calibrate/";
const PREFIX_END: &str = "/orrery-calibrate0";

/// Number of keys, and the size of each key plus value: the largest that has the minimum cost.
const KEYS: u64 = 5000;
const KEY_BYTES: usize = 1024;

/// Keys per list request, matching Kubernetes' page size.
const PAGE_KEYS: i64 = 500;

const CONNS_PER_ENDPOINT: usize = 8;

type Client = KvClient<InterceptedService<Channel, TokenAuth>>;

#[derive(Clone, Copy)]
enum Kind {
    Writes,
    Reads,
    Lists,
}

/// Each request kind, its name, and the concurrency that saturates a cluster.
const KINDS: [(Kind, &str, usize); 3] =
    [(Kind::Writes, "writes", 256), (Kind::Reads, "reads", 256), (Kind::Lists, "lists", 8)];

/// Runs the calibration and returns its output.
pub(super) async fn run(
    connection: &Connection,
    time: Duration,
    format: Format,
) -> Result<String, Failure> {
    let before = throttled(connection).await?;
    let mut clients = Vec::new();
    for endpoint in connection.endpoints() {
        for _ in 0..CONNS_PER_ENDPOINT {
            let channel = connection.dial(endpoint).await?;
            let user = connection.interceptor(channel.clone()).await?;
            clients.push(KvClient::with_interceptor(channel, user));
        }
    }
    let rates = measure(&clients, time).await;
    let delete =
        DeleteRangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), prev_kv: false };
    clients[0].clone().delete_range(delete).await.map_err(rpc_failure)?;
    let rates = rates.map_err(rpc_failure)?;
    if throttled(connection).await? > before {
        return Err(failed(
            "requests were throttled during calibration; calibrate as an admin, or with --observe set",
        ));
    }
    let min = rates.iter().map(|(_, _, units)| *units).min().unwrap_or(0);
    let budgets = min * 8 / 10 / 100 * 100;
    if format == Format::Json {
        let kinds = rates.iter().map(|(name, requests, units)| {
            json!({ "name": name, "requests": requests, "requestUnits": units })
        });
        let all =
            json!({ "kinds": kinds.collect::<Vec<_>>(), "requestUnits": min, "budgets": budgets });
        return Ok(format!("{all:#}\n"));
    }
    let row = |(name, requests, units): &(&str, u64, u64)| {
        [(*name).to_owned(), HumanCount(*requests).to_string(), HumanCount(*units).to_string()]
    };
    let columns = [Column::left("KIND"), Column::right("A SECOND"), Column::right("RU/S")];
    let rows = table(columns, rates.iter().map(row));
    Ok(format!(
        "{rows}\nBudgets and pools should add up to {budgets} RU/s at most: 80 % of the lowest \
         rate.\n"
    ))
}

/// Returns the number of requests throttled in the last hour, over all tenants.
async fn throttled(connection: &Connection) -> Result<u64, Failure> {
    let resp = apply(connection, None).await?;
    let observes = resp.in_force.and_then(|set| set.budgets).is_some_and(|budgets| budgets.observe);
    let minutes = resp.tenants.iter().flat_map(|tenant| &tenant.minutes);
    Ok(minutes.map(|minute| minute.throttled).filter(|_| !observes).sum())
}

/// Returns the requests and request units per second for each kind.
async fn measure(
    clients: &[Client],
    time: Duration,
) -> Result<Vec<(&'static str, u64, u64)>, Status> {
    let (mut rates, written) = (Vec::new(), Cell::new(0));
    for (kind, name, count) in KINDS {
        let (start, sent, units) = (Instant::now(), Cell::new(0), Cell::new(Units::default()));
        let load = async |mut client: Client| {
            // Write every key at least once, however short `time` is, so that the reads find data.
            while start.elapsed() < time || written.get() + sent.get() < KEYS {
                let cost = send(&mut client, kind, sent.replace(sent.get() + 1)).await?;
                units.set(units.get() + cost);
            }
            Ok::<_, Status>(())
        };
        try_join_all(clients.iter().cycle().take(count).cloned().map(load)).await?;
        let per_second = |count: f64| (count / start.elapsed().as_secs_f64()) as u64;
        rates.push((name, per_second(sent.get() as f64), per_second(units.get().get())));
        written.set(KEYS);
    }
    Ok(rates)
}

async fn send(client: &mut Client, kind: Kind, number: u64) -> Result<Units, Status> {
    // Multiply by a prime to scatter the key order.
    let key = Bytes::from(format!("{PREFIX}{:04}", number * 2_027 % KEYS));
    let range = match kind {
        Kind::Writes => {
            let mut value = vec![0; KEY_BYTES - key.len()];
            rand::fill(&mut value[..]);
            let put = PutRequest { key, value: value.into(), ..PutRequest::default() };
            let cost = cost::put(&put, &[]);
            return client.put(put).await.map(|_| cost);
        }
        Kind::Reads => RangeRequest { key, ..RangeRequest::default() },
        Kind::Lists => RangeRequest {
            key,
            range_end: PREFIX_END.into(),
            limit: PAGE_KEYS,
            ..Default::default()
        },
    };
    Ok(cost::range(&range, client.range(range.clone()).await?.get_ref()))
}
