//! Tests of the key store with key files. `tests/interop` has those with a KMS plugin.

use std::fs;

use tempfile::TempDir;

use super::{file::has_plaintext, *};

const OLD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210fedcba9876543210fedcba9876543210";
const PASSPHRASE: &str = "a passphrase - with several words";
const PEM: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIHRlc3Q=\n";

/// Opens the keys in `dir` with a key file that has `content`.
async fn open(dir: &TempDir, content: impl AsRef<[u8]>, with: &str) -> Result<KeyStore, Error> {
    let file = dir.path().join("master");
    fs::write(&file, content).unwrap();
    KeyStore::open(dir.path(), &masters(&file, with).for_new_data()).await
}

fn masters(file: &Path, with: &str) -> MasterKeys {
    MasterKeys::from_flags(file.to_str().unwrap(), "", with).unwrap()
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
    let active = open(&dir, &OLD[..32], "auto").await.unwrap().keyring().active().unwrap();
    assert!(text.contains(&format!(r#""active": "{active}""#)));
    fs::write(dir.path().join(KEYS_FILE), text.replace(r#""format": 1"#, r#""format": 2"#))
        .unwrap();
    assert!(open(&dir, OLD, "auto").await.err().unwrap().to_string().contains("has format 2"));
}

#[tokio::test]
async fn new_directory_refuses_lines_that_are_not_secrets() {
    let dir = TempDir::new().unwrap();
    for content in
        [PEM, PASSPHRASE, "${ORRERY_ENCRYPTION_MASTER_KEY}", &format!("{NEW}\n{PASSPHRASE}")]
    {
        let error = open(&dir, content, "auto").await.err().unwrap().to_string();
        assert!(error.contains("is not hex or base64"), "{error}");
        assert!(!dir.path().join(KEYS_FILE).exists());
    }
}

#[tokio::test]
async fn weak_key_in_use_opens_is_reported_and_is_replaced_with_its_data_key() {
    for weak in [PEM, PASSPHRASE] {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("master");
        fs::write(&path, weak).unwrap();
        KeyStore::open(dir.path(), &masters(&path, "auto")).await.unwrap();

        let keys = open(&dir, weak, "auto").await.unwrap();
        let exposed = keys.rotate().await.unwrap();
        assert!(keys.check().await.unwrap().weakness.contains("line 1 is not hex or base64"));
        fs::write(&path, format!("{NEW}\n{weak}")).unwrap();
        let check = keys.check().await.unwrap();
        assert_eq!((check.sufficient.len(), &*check.weakness), (1, ""));
        let active = keys.keyring().active();
        assert_ne!(active, Some(exposed));
        keys.check().await.unwrap();
        assert_eq!(keys.keyring().active(), active);

        // There is no way back.
        fs::write(&path, format!("{weak}\n{NEW}")).unwrap();
        assert!(keys.check().await.unwrap().sufficient.is_empty() && keys.rotate().await.is_err());
        assert!(open(&dir, NEW, "auto").await.unwrap().keyring().contains(exposed));
    }
}

#[tokio::test]
async fn key_file_in_the_data_directory_is_weak() {
    let (dir, elsewhere) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let link = elsewhere.path().join("link");
    std::os::unix::fs::symlink(dir.path().join("master"), &link).unwrap();
    fs::write(&link, OLD).unwrap();
    let mut masters = masters(&link, "auto");
    masters.data_dirs = vec![dir.path().to_owned()];
    let refusal = KeyStore::open(dir.path(), &masters.clone().for_new_data()).await.err().unwrap();
    assert!(refusal.to_string().contains("stored with the data"), "{refusal}");
    let keys = KeyStore::open(dir.path(), &masters).await.unwrap();
    assert!(keys.check().await.unwrap().weakness.contains("stored with the data"));
}

#[tokio::test]
async fn keys_of_former_data_follow_the_master_key_at_any_depth() {
    let dir = TempDir::new().unwrap();
    let (keys, path) = (open(&dir, OLD, "auto").await.unwrap(), dir.path().join("master"));
    let [early, late] = ["early", "late"].map(|name| dir.path().join(name));
    for copy in [&early, &late.join("a/b")] {
        fs::create_dir_all(copy).unwrap();
        KeyStore::open(copy, keys.masters()).await.unwrap().mark_encrypted().await.unwrap();
    }
    fs::write(&path, format!("{NEW}\n{OLD}")).unwrap();
    let current = keys.check().await.unwrap().current;
    let expected = FormerData { has_keys: true, has_plaintext: false, error: None };
    assert_eq!(keys.check_former(&late, current.as_ref()).await, expected);
    for (content, opens) in [(OLD, false), (NEW, true)] {
        fs::write(&path, content).unwrap();
        assert_eq!(KeyStore::open(&late.join("a/b"), keys.masters()).await.is_ok(), opens);
    }
    let error = keys.check_former(&early, current.as_ref()).await.error.unwrap();
    assert!(error.contains("lacks master key"), "{error}");
    fs::remove_file(early.join(KEYS_FILE)).unwrap();
    assert!(keys.check_former(&early, current.as_ref()).await.has_plaintext);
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
    let other = TempDir::new().unwrap();
    let others = open(&other, OLD, "auto").await.unwrap().list().borrow().clone();
    fs::copy(other.path().join(KEYS_FILE), &path).unwrap();
    assert!(matches!(keys.check().await, Err(Error::KeyList { .. })));
    assert_eq!(file::read(dir.path()).unwrap().oldest(), others.oldest());

    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    assert!(matches!(keys.check().await, Err(Error::KeyList { .. })));
}
