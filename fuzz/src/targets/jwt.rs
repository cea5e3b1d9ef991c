//! Fuzzes JWT verification and key file loading.
//!
//! The first byte selects the meaning of the rest: an edit to a valid token, which must invalidate
//! it; the header and claims of a correctly signed token; or a DER key.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use orrery_requests::auth::{Jwt, JwtFiles as Files};

const USER: &str = "user";
const AUTH_REVISION: u64 = 7;

/// Signing methods with their key files in `tests/fixtures/token`.
const KEYS: [(&str, &str); 11] = [
    ("HS256", "ec.key"),
    ("RS256", "rsa.key"),
    ("ES256", "ec.key"),
    ("ES512", "ec521.key"),
    ("EdDSA", "ed25519.key"),
    ("PS256", "rsa.key"),
    ("RS256", "rsa.crt"),
    ("RS256", "rsa.pub"),
    ("RS256", "rsa-older.pub"),
    ("ES256", "ec.pub"),
    ("EdDSA", "ed25519.pub"),
];

/// The first 5 of `KEYS`, each with a token it signed.
static SIGNED: LazyLock<Vec<(Jwt, String)>> = LazyLock::new(|| {
    let signed = |(method, file): &(&str, &str)| {
        let key = load(method, &fixture(file)).expect("the fixture is a key");
        let token = key.sign(USER, AUTH_REVISION).expect("not a private key");
        (key, token)
    };
    KEYS[..5].iter().map(signed).collect()
});

static SECRET: LazyLock<hmac::Key> = LazyLock::new(|| {
    hmac::Key::new(hmac::HMAC_SHA256, &fs::read(fixture(KEYS[0].1)).expect("the fixture exists"))
});

pub fn run(input: &[u8]) {
    let [mode, choice, rest @ ..] = input else { return };
    match mode % 3 {
        0 => fuzz_edit(&SIGNED[usize::from(*choice) % SIGNED.len()], rest),
        1 => {
            let (header, claims) = rest.split_at(rest.len().min(usize::from(*choice)));
            fuzz_claims(header, claims);
        }
        _ => fuzz_key_file(KEYS[usize::from(*choice) % KEYS.len()], rest),
    }
}

fn fuzz_edit((key, token): &(Jwt, String), edit: &[u8]) {
    let [pos, removed, inserted @ ..] = edit else { return };
    let start = usize::from(*pos) * token.len() / 255;
    let end = token.len().min(start + usize::from(*removed));
    let edited = [&token[..start], &String::from_utf8_lossy(inserted), &token[end..]].concat();
    assert_eq!(key.verify(&edited).is_some(), edited == *token, "{edited}");
}

fn fuzz_claims(header: &[u8], claims: &[u8]) {
    let text = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
    let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&SECRET, text.as_bytes()));
    let before = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    let Some((user, revision)) = SIGNED[0].0.verify(&format!("{text}.{signature}")) else {
        return;
    };
    let object = |json| serde_json::from_slice::<Map<_, Value>>(json).expect("invalid JSON");
    let (header, claims) = (object(header), object(claims));
    assert_eq!(header["alg"], "HS256");
    assert_eq!(claims["username"], user);
    assert_eq!(claims["revision"].as_f64().map(f64::trunc), Some(revision as f64));
    assert!(claims.get("exp").is_none_or(|exp| exp.as_f64() > Some(before)), "token expired");
}

/// Checks that any key that loads can verify its own tokens.
fn fuzz_key_file((method, name): (&str, &str), der: &[u8]) {
    let dir = tempfile::tempdir().expect("failed to create temp dir");
    let path = dir.path().join(name);
    let content = pem::encode(&pem::Pem::new(fixture_pem(name).tag(), der));
    fs::write(&path, content).expect("the directory is writable");
    let Some(key) = load(method, &path) else { return };
    match key.sign(USER, AUTH_REVISION) {
        Some(token) => assert_eq!(key.verify(&token), Some((USER.to_owned(), AUTH_REVISION))),
        None => SIGNED.iter().for_each(|(_, token)| drop(key.verify(token))),
    }
}

fn load(method: &str, path: &Path) -> Option<Jwt> {
    let is_private = path.extension().is_some_and(|extension| extension == "key");
    let files = Files {
        sign_method: method.to_owned(),
        public_key: (!is_private).then(|| path.to_owned()),
        private_key: is_private.then(|| path.to_owned()),
        ttl: Duration::from_hours(24 * 365),
    };
    Jwt::load(&files).ok()
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/token").join(name)
}

/// Returns the last PEM block of a fixture, skipping any leading parameters.
fn fixture_pem(name: &str) -> pem::Pem {
    let blocks = pem::parse_many(fs::read(fixture(name)).expect("the fixture exists"));
    blocks.ok().and_then(|mut blocks| blocks.pop()).expect("the fixture is PEM")
}

/// Returns an edit of each token, valid claims, and each key.
pub fn seeds() -> Vec<Vec<u8>> {
    let header = br#"{"alg":"HS256","typ":"JWT"}"#;
    let claims = br#"{"username":"u","revision":7.0,"exp":9999999999,"nbf":1e3}"#;
    let mut inputs = vec![[&[1, header.len() as u8][..], header, claims].concat()];
    inputs.extend((0..5).flat_map(|key| [vec![0, key, 0, 0], vec![0, key, 250, 1, b'A']]));
    inputs
        .extend((0..).zip(KEYS).map(|(i, key)| [&[2, i], fixture_pem(key.1).contents()].concat()));
    inputs
}
