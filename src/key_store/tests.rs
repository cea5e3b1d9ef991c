//! Tests of the key store with key files. `tests/interop` has those with a KMS plugin.

use std::fs;

use tempfile::TempDir;

use super::*;

const OLD: &str = "0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210";
const PEM: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIHRlc3Q=\n";

/// Opens the keys in `dir` with a key file that has `content`.
async fn open(dir: &TempDir, content: impl AsRef<[u8]>, with: &str) -> Result<KeyStore, Error> {
    let file = dir.path().join("master");
    fs::write(&file, content).unwrap();
    KeyStore::open(dir.path(), &MasterKeys::from_flags(file.to_str().unwrap(), "", with).unwrap())
        .await
}

#[tokio::test]
async fn key_file_is_read_as_editors_save_it() {
    let dir = TempDir::new().unwrap();
    let active = open(&dir, OLD, "auto").await.unwrap().keyring().active();
    let text = format!("\u{feff}# master keys\r\n\r\n  {NEW}\r\n{OLD}\t\r\n");
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [text.into_bytes(), utf16, format!("{NEW}\n\u{feff}{OLD}").into_bytes()] {
        assert_eq!(open(&dir, content, "auto").await.unwrap().keyring().active(), active);
    }
    for (content, cause) in [
        (&b"# none\n"[..], "has no key"),
        (&[0x80; 32], "not a text file"),
        (NEW.as_bytes(), "lacks master key"),
    ] {
        let error = open(&dir, content, "auto").await.err().unwrap().to_string();
        assert!(error.contains(cause) && !error.contains(NEW), "{error}");
    }
}

#[tokio::test]
async fn keys_are_rewrapped_only_while_the_old_master_key_is_there() {
    let dir = TempDir::new().unwrap();
    let keys = open(&dir, OLD, "auto").await.unwrap();
    let (file, stored) = (dir.path().join("master"), keys.list().borrow());
    fs::write(&file, NEW).unwrap();
    assert!(keys.check().await.is_err());
    assert_eq!(file::read(dir.path()).unwrap(), *stored);
    fs::write(&file, format!("{NEW}\n{OLD}")).unwrap();
    keys.check().await.unwrap();
    assert_eq!(open(&dir, NEW, "auto").await.unwrap().keyring().active(), stored.active);
}

#[tokio::test]
async fn key_that_cannot_be_stored_is_never_used() {
    let dir = TempDir::new().unwrap();
    let keys = open(&dir, OLD, "auto").await.unwrap();
    let active = keys.keyring().active();
    fs::create_dir(dir.path().join("keys.json.new")).unwrap();
    assert!(keys.rotate().await.is_err());
    assert_eq!((keys.keyring().active(), keys.list().borrow().keys.len()), (active, 1));
}

#[tokio::test]
async fn file_is_deleted_with_its_last_key() {
    let dir = TempDir::new().unwrap();
    open(&dir, OLD, "auto").await.unwrap().mark_encrypted().await.unwrap();
    assert!(!has_plaintext(dir.path()));
    let keys = open(&dir, OLD, "none").await.unwrap();
    assert!(has_plaintext(dir.path()) && matches!(keys.rotate().await, Err(Error::Disabled)));
    keys.remove(&keys.keyring().idle()).await.unwrap();
    assert!(!KeyStore::is_needed(dir.path(), &MasterKeys::default()));
}

/// Every later release must open this file.
#[tokio::test]
async fn format_1_stays_readable() {
    let dir = TempDir::new().unwrap();
    let text = include_str!("format_1.json");
    fs::write(dir.path().join(KEYS_FILE), text).unwrap();
    let active = open(&dir, OLD, "auto").await.unwrap().keyring().active().unwrap();
    assert!(text.contains(&format!(r#""active": "{active}""#)));
    fs::write(dir.path().join(KEYS_FILE), text.replace(r#""format": 1"#, r#""format": 2"#))
        .unwrap();
    assert!(open(&dir, OLD, "auto").await.err().unwrap().to_string().contains("has format 2"));
}

#[tokio::test]
async fn new_directory_refuses_lines_that_are_not_secrets() {
    let dir = TempDir::new().unwrap();
    for content in [
        PEM,
        "-----BEGIN EC PARAMETERS-----\r\nBggqhkjOPQMBBw==\r\n",
        "---- BEGIN SSH2 PUBLIC KEY ----",
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5",
        "apiVersion: apiserver.config.k8s.io/v1",
        "${ORRERY_ENCRYPTION_MASTER_KEY}",
        &"0".repeat(64),
    ] {
        let error = open(&dir, content, "auto").await.err().unwrap().to_string();
        assert!(error.contains("not a secret"), "{error}");
        assert!(!dir.path().join(KEYS_FILE).exists());
    }
    open(&dir, "a passphrase - with several words", "auto").await.unwrap();
}

#[tokio::test]
async fn weak_key_in_use_opens_is_reported_and_can_be_replaced() {
    let dir = TempDir::new().unwrap();
    let (path, key) = (dir.path().join("master"), DataKey::generate());
    fs::write(&path, PEM).unwrap();
    let wrapped = key_file::KeyFile::read_blocking(&path).unwrap().wrap(&key);
    let mut list = file::read(dir.path()).unwrap();
    list.keys.push(StoredKey { id: key.id(), created_unix_ms: 0, wrapped });
    list.active = Some(key.id());
    file::write(dir.path(), &list).unwrap();

    let keys = open(&dir, PEM, "auto").await.unwrap();
    keys.rotate().await.unwrap();
    assert!(keys.check().await.unwrap().weakness.contains("PEM header"));
    fs::write(&path, format!("{NEW}\n{PEM}")).unwrap();
    let check = keys.check().await.unwrap();
    assert_eq!((check.sufficient.len(), &*check.weakness), (1, ""));

    // There is no way back.
    fs::write(&path, format!("{PEM}{NEW}")).unwrap();
    assert!(keys.check().await.unwrap().sufficient.is_empty() && keys.rotate().await.is_err());
    assert!(open(&dir, NEW, "auto").await.unwrap().keyring().contains(key.id()));
}

#[tokio::test]
async fn lost_or_changed_file_is_written_again_or_reported() {
    let dir = TempDir::new().unwrap();
    let (keys, path) = (open(&dir, OLD, "auto").await.unwrap(), dir.path().join(KEYS_FILE));
    let outdated = fs::read(&path).unwrap();
    keys.rotate().await.unwrap();
    for content in [None, Some(b"{".to_vec()), Some(outdated)] {
        content.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).unwrap();
        keys.check().await.unwrap();
        assert_eq!(file::read(dir.path()).unwrap(), *keys.list().borrow());
    }
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    assert!(matches!(keys.check().await, Err(Error::KeyList { .. })));
}
