//! Tests of JWT signing and verification with every algorithm.

use super::*;

const TTL: Duration = Duration::from_secs(60);

fn path(name: &str) -> PathBuf {
    PathBuf::from("../../tests/fixtures/token").join(name)
}

fn files(sign_method: &str, private: &str, public: &str) -> Files {
    let file = |name: &str| (!name.is_empty()).then(|| path(name));
    let sign_method = sign_method.to_owned();
    Files { sign_method, public_key: file(public), private_key: file(private), ttl: TTL }
}

fn load(sign_method: &str, private: &str, public: &str) -> Jwt {
    Jwt::load(&files(sign_method, private, public)).unwrap()
}

#[test]
fn round_trips_with_every_algorithm() {
    for (methods, private, public) in [
        (&["HS256", "HS384", "HS512"][..], "rsa.crt", ""),
        (&["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], "rsa.key", "rsa.crt"),
        (&["RS256"], "rsa.key", "rsa.pub"),
        (&["RS256", "PS256"], "rsa.key", "rsa-older.pub"),
        (&["ES256"], "ec.key", "ec.pub"),
        (&["ES384"], "ec384.key", ""),
        (&["ES512"], "ec521.key", "ec521.pub"),
        (&["EdDSA"], "ed25519.key", "ed25519.pub"),
    ] {
        for method in methods {
            let jwt = load(method, private, public);
            let token = jwt.sign("u", 7).unwrap();
            assert_eq!(jwt.verify(&token), Some(("u".to_owned(), 7)), "{method}");
            let soon = unix_now() + TTL / 2;
            assert!(jwt.verify_at(&token, soon).is_some(), "{method}");
            assert_eq!(jwt.verify_at(&token, unix_now() + TTL * 2), None, "{method}: expired");
            if !public.is_empty() {
                let verifier = load(method, "", public);
                assert_eq!(verifier.sign("u", 7), None);
                assert_eq!(verifier.verify(&token), Some(("u".to_owned(), 7)), "{method}");
            }
        }
    }
}

#[test]
fn rejects_wrong_key_or_algorithm() {
    let jwt = load("RS256", "rsa.key", "");
    let token = jwt.sign("u", 7).unwrap();
    let (head, signature) = token.rsplit_once('.').unwrap();
    let (header, claims) = head.split_once('.').unwrap();
    for other in [load("RS512", "rsa.key", ""), load("PS256", "rsa.key", "")] {
        assert_eq!(other.verify(&token), None);
        assert_eq!(jwt.verify(&other.sign("u", 7).unwrap()), None);
    }
    // Algorithm confusion (the public key as HMAC secret), and unsigned tokens.
    let forged = load("HS256", "rsa.crt", "").sign("root", 7).unwrap();
    let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let tampered = encode(&json!({ "username": "root", "revision": 7 }));
    for text in [
        forged,
        format!("{none}.{claims}."),
        format!("{none}.{claims}.{signature}"),
        format!("{header}.{tampered}.{signature}"),
        format!("{header}.{claims}."),
        format!("{header}.{claims}"),
        format!("{header}.{claims}.{signature}."),
        format!("{header}.{claims}.{signature}="),
        String::new(),
        "..".to_owned(),
    ] {
        assert_eq!(jwt.verify(&text), None, "{text}");
    }
}

#[test]
fn validates_claims() {
    let jwt = load("HS256", "rsa.crt", "");
    let now = Duration::from_secs(1000);
    let check = |claims: Value, expected: Option<u64>| {
        let header = encode(&json!({ "alg": "HS256" }));
        let signed = format!("{header}.{}", encode(&claims));
        let signature = URL_SAFE_NO_PAD.encode(jwt.key.sign(signed.as_bytes()).unwrap());
        let verified = jwt.verify_at(&format!("{signed}.{signature}"), now);
        assert_eq!(verified.map(|(_, revision)| revision), expected, "{claims}");
    };
    check(json!({ "username": "u", "revision": 7 }), Some(7));
    check(json!({ "username": "u", "revision": 7.0, "exp": 1001, "nbf": 1000 }), Some(7));
    check(json!({ "username": "u", "revision": 7, "exp": 1000 }), None);
    check(json!({ "username": "u", "revision": 7, "exp": "never" }), None);
    check(json!({ "username": "u", "revision": 7, "nbf": 1001 }), None);
    check(json!({ "username": "u", "revision": 7, "nbf": null }), None);
    check(json!({ "username": "u" }), None);
    check(json!({ "username": "u", "revision": "7" }), None);
    check(json!({ "username": "u", "revision": -1 }), None);
    check(json!({ "username": 1, "revision": 7 }), None);
    check(json!({ "revision": 7 }), None);
    check(json!([]), None);
}

#[test]
fn rejects_unsuitable_keys() {
    #[track_caller]
    fn check(sign_method: &str, private: &str, public: &str, expected: &str) {
        let error = Jwt::load(&files(sign_method, private, public)).unwrap_err();
        let error = format!("{error} ({})", error.detail().unwrap_or_default());
        assert!(error.contains(expected), "{error}");
    }
    check("RS256", "", "", "auth: missing key data");
    check("HS256", "", "rsa.pub", "auth: missing key data");
    check("RS256", "nowhere", "", "auth: invalid auth options (");
    check("RS256", "ec.key", "", "ec.key holds no key for sign-method RS256");
    check("ES256", "ec384.key", "", "ec384.key holds no key for sign-method ES256");
    check("EdDSA", "rsa.key", "", "rsa.key holds no key for sign-method EdDSA");
    check("ES256", "ec.key", "rsa.crt", "rsa.crt holds no key for sign-method ES256");
    check("ES384", "ec384.key", "ec.pub", "auth: public and private keys don't match");
    check("RS256", "", "README.md", "README.md holds no key");
    check("ES512", "ec.key", "", "ec.key holds no key for sign-method ES512");
    check("ES256", "ec.key", "rsa-older.pub", "rsa-older.pub holds no key for sign-method ES256");
    check("none", "ec.key", "", "none is not supported");
    check("XS256", "ec.key", "", "unknown sign-method \"XS256\"");
}
