//! Authentication tests that need multiple members, or inspect files and logs. Responses to
//! individual requests are covered by `tests/conformance/auth*.txt`.

use std::{fs, path::Path};

use orrery_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, LeaseGrantRequest, PutRequest, RangeRequest, auth_client::AuthClient,
    kv_client::KvClient, lease_client::LeaseClient,
};
use orrery_testkit::{
    members::Setup,
    wait::{expect, until},
    with_token,
};
use tonic::{Code, Status, transport::Channel};

const PASSWORD: &str = "a-password-that-stands-nowhere";
const NEW_PASSWORD: &str = "another-one-that-stands-nowhere";

/// Adds root and enables authentication.
async fn enable(auth: &mut AuthClient<Channel>) {
    let (name, password) = ("root".to_owned(), PASSWORD.to_owned());
    auth.user_add(AuthUserAddRequest { name, password, ..Default::default() }).await.unwrap();
    let (user, role) = ("root".to_owned(), "root".to_owned());
    auth.user_grant_role(AuthUserGrantRoleRequest { user, role }).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

async fn login(auth: &mut AuthClient<Channel>, password: &str) -> Result<String, Status> {
    let (name, password) = ("root".to_owned(), password.to_owned());
    Ok(auth.authenticate(AuthenticateRequest { name, password }).await?.into_inner().token)
}

fn put(key: &'static str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), lease, ..PutRequest::default() }
}

async fn get(kv: &mut KvClient<Channel>, token: &str, serializable: bool) -> Result<usize, Status> {
    let range = RangeRequest { key: "k".into(), serializable, ..RangeRequest::default() };
    Ok(kv.range(with_token(range, token)).await?.into_inner().kvs.len())
}

/// Returns the contents of all files under `dir`.
fn files(dir: &Path) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| match path.is_dir() {
            true => files(&path),
            false => vec![fs::read(path).unwrap()],
        })
        .collect()
}

#[tokio::test]
async fn token_is_valid_on_all_members() {
    let cluster = Setup::new(3).start().await;
    let mut auth = AuthClient::new(cluster.channel(0).await);
    enable(&mut auth).await;
    let mut clients = Vec::new();
    for i in cluster.indices() {
        clients.push(KvClient::new(cluster.channel(i).await));
    }
    for _ in 0..20 {
        let token = login(&mut auth, PASSWORD).await.unwrap();
        for kv in &mut clients {
            // Read serializably first: a linearizable read would make the member catch up.
            assert_eq!(get(kv, &token, true).await.unwrap(), 0);
            kv.put(with_token(put("other", 0), &token)).await.unwrap();
        }
    }
    for kv in &mut clients {
        let err = get(kv, "xxxxxxxxxxxxxxxx.7", true).await.unwrap_err();
        assert_eq!(err.code(), Code::Unauthenticated);
        let result = kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await;
        assert_eq!(result.unwrap_err().message(), "etcdserver: user name is empty");
    }
}

/// CVE-2021-28235: etcd exposed login passwords in its request traces. Passwords and tokens must
/// not appear in any data file or log, even at debug level.
#[tokio::test]
async fn passwords_and_tokens_are_never_logged_or_stored() {
    let mut setup = Setup::new(1);
    setup.flags = vec!["--log-level=debug".to_owned()];
    let data_dir = setup.data_dirs[0].clone();
    let mut cluster = setup.start().await;
    let mut auth = AuthClient::new(cluster.channel(0).await);
    enable(&mut auth).await;
    let token = login(&mut auth, PASSWORD).await.unwrap();
    let (name, password) = ("root".to_owned(), NEW_PASSWORD.to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    auth.user_change_password(with_token(change, &token)).await.unwrap();
    let err = login(&mut auth, PASSWORD).await.unwrap_err();
    assert!(err.message().contains("invalid user ID or password"));
    let other_token = login(&mut auth, NEW_PASSWORD).await.unwrap();
    cluster.stop(0).await;
    let secret = |token: &str| token.split('.').next().unwrap().to_owned();
    let secrets =
        [PASSWORD.to_owned(), NEW_PASSWORD.to_owned(), secret(&token), secret(&other_token)];
    let log = cluster.log(0).into_bytes();
    assert!(!log.is_empty());
    let mut found_root = false;
    for file in files(&data_dir).iter().chain([&log]) {
        let file = String::from_utf8_lossy(file);
        let has = |text: &str| file.contains(text);
        found_root |= has("root");
        for secret in &secrets {
            assert!(!has(secret), "{secret}");
        }
    }
    assert!(found_root, "the scan did not even find the user name");
}

/// Lease expiry is not a user's request, so no permission check applies to it.
#[tokio::test]
async fn leases_expire_with_auth_and_restart_invalidates_tokens() {
    let mut cluster = Setup::new(1).start().await;
    let mut auth = AuthClient::new(cluster.channel(0).await);
    let mut kv = KvClient::new(cluster.channel(0).await);
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    enable(&mut auth).await;
    let token = login(&mut auth, PASSWORD).await.unwrap();
    // On a busy machine, a lease can expire before it gets its key.
    until("a key with a short lease", async || {
        let grant = with_token(LeaseGrantRequest { ttl: 1, id: 0 }, &token);
        let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
        kv.put(with_token(put("k", id), &token)).await
    })
    .await;
    until("the lease to expire", async || {
        expect(get(&mut kv, &token, false).await.unwrap() == 0, "its key exists")
    })
    .await;
    cluster.stop(0).await;
    cluster.restart(&[0]).await.unwrap();
    let mut kv = KvClient::new(cluster.channel(0).await);
    let err = get(&mut kv, &token, false).await.unwrap_err();
    assert_eq!(err.message(), "etcdserver: invalid auth token");
    let mut auth = AuthClient::new(cluster.channel(0).await);
    let token = login(&mut auth, PASSWORD).await.unwrap();
    assert_eq!(get(&mut kv, &token, false).await.unwrap(), 0);
}
