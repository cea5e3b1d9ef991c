//! A member with 256 MiB refuses what would stay in its memory, and names the limit.

use etcd_client::{CompactionOptions, DeleteOptions, Permission, PutOptions};
use futures::{StreamExt, stream};

use super::Limited;
use orrery_proto::etcdserverpb::{
    LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest, lease_client::LeaseClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use orrery_testkit::wait::until;

const MIB: usize = 1 << 20;

fn long_key(number: usize) -> String {
    format!("/{number:04}{}", "k".repeat(MIB))
}

/// Returns the number of attempts that succeed before one fails with `limit`.
async fn admitted<T, E: ToString>(
    limit: &str,
    mut attempt: impl AsyncFnMut(usize) -> Result<T, E>,
) -> usize {
    let mut kept = Vec::new();
    loop {
        match attempt(kept.len()).await {
            Ok(result) => kept.push(result),
            Err(error) => {
                let expected = format!("{limit}; to raise it, give the member more memory");
                assert!(error.to_string().contains(&expected), "{}", error.to_string());
                return kept.len();
            }
        }
        assert!(kept.len() < 2000, "nothing was refused for {limit}");
    }
}

#[tokio::test]
async fn keys_of_one_deletion_or_lease() {
    let Some(member) = Limited::start("deletion").await else { return };
    let mut client = member.client().await;
    let lease = client.lease_grant(1000, None).await.unwrap().id();
    let attach = async |number| {
        client.put(long_key(number), "", Some(PutOptions::new().with_lease(lease))).await
    };
    assert_eq!(admitted("keys on one lease: the limit is 48 MiB", attach).await, 6);
    // Enough to exceed the limit of a deletion, but not that of long keys.
    for number in [100, 101] {
        client.put(&long_key(number)[..700_000], "", None).await.unwrap();
    }
    let all = || Some(DeleteOptions::new().with_prefix());
    let delete = async |_| client.delete("/", all()).await;
    assert_eq!(admitted("keys in one deletion: the limit is 48 MiB", delete).await, 0);
    client.lease_revoke(lease).await.unwrap();
    assert_eq!(client.delete("/", all()).await.unwrap().deleted(), 2);
}

#[tokio::test]
async fn revisions_of_long_keys_until_they_are_compacted() {
    let Some(member) = Limited::start("long-keys").await else { return };
    let mut client = member.client().await;
    let key = &long_key(0)[..100_000];
    let limit = "revisions of keys longer than 4 KiB: the limit is 8 MiB";
    let count = admitted(limit, async |_| client.put(key, "", None).await).await;
    assert!((30..100).contains(&count), "{count}");
    let revision = client.put("short", "", None).await.unwrap().header().unwrap().revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
    client.defragment().await.unwrap();
    until("room for a long key", async || client.put(key, "", None).await).await;
}

#[tokio::test]
async fn permissions_stop_at_the_limit_and_passwords_still_change() {
    let Some(member) = Limited::start("access").await else { return };
    let mut client = member.client().await;
    client.user_add("user", "first", None).await.unwrap();
    client.role_add("role").await.unwrap();
    let grant = async |number| {
        client.role_grant_permission("role", Permission::read(&long_key(number)[..100_000])).await
    };
    assert_eq!(admitted("users, roles and permissions: the limit is 8 MiB", grant).await, 20);
    client.user_change_password("user", "second").await.unwrap();
}

#[tokio::test]
async fn streams_and_watchers_leave_room_for_renewals_and_other_connections() {
    let Some(member) = Limited::start("watchers").await else { return };
    let limit = "streams and watchers on this connection: the limit is 24 MiB";
    let channel = member.cluster.channel(0).await;
    let mut streams = Vec::new();
    let open = async |_| {
        let opened = WatchClient::new(channel.clone()).watch(stream::pending()).await;
        opened.map(|stream| streams.push(stream))
    };
    assert_eq!(admitted(limit, open).await, 1532);
    let renewal = stream::iter([LeaseKeepAliveRequest { id: 1 }]);
    let renewed = LeaseClient::new(channel).lease_keep_alive(renewal).await.unwrap();
    renewed.into_inner().message().await.unwrap().unwrap();
    drop(streams);

    let create = |number| {
        let create = WatchCreateRequest {
            key: long_key(number)[..20_000].to_owned().into(),
            ..Default::default()
        };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let (requests, queue) = futures::channel::mpsc::unbounded();
    let mut client = WatchClient::new(member.cluster.channel(0).await);
    let mut responses = client.watch(queue).await.unwrap().into_inner();
    let watch = async |number| {
        requests.unbounded_send(create(number)).unwrap();
        let response = responses.message().await.unwrap().unwrap();
        if response.canceled { Err(response.cancel_reason) } else { Ok(()) }
    };
    // The streams above may not all have ended yet, which lowers the limit for all connections.
    assert!(admitted("MiB", watch).await > 500);
}

#[tokio::test]
#[ignore = "long"]
async fn leases() {
    let Some(member) = Limited::start("leases").await else { return };
    let client = member.client().await;
    let grant = async |_| client.lease_client().grant(10_000, None).await;
    let grants = stream::iter(0..140_000).map(grant).buffer_unordered(256);
    let refusals =
        Vec::from_iter(grants.collect::<Vec<_>>().await.into_iter().filter_map(Result::err));
    let granted = 140_000 - refusals.len();
    assert!((131_072..=131_072 + 4096).contains(&granted), "{granted} were granted");
    let refusal = refusals[0].to_string();
    assert!(refusal.contains("too many leases: the limit is 131072"), "{refusal}");
}
