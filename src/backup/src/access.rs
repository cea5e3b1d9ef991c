//! Object store configuration: the URL, and credentials from the environment or a file.

use std::{collections::BTreeMap, fmt, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use object_store::{
    ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    local::LocalFileSystem,
    path::Path,
};

use super::{Error, credentials_file::CredentialsFile, error_text::harmless_cause};
use orrery_input::{secrets::redact_url, small_file};

/// Environment variable prefixes of the cloud providers.
const ENV_PREFIXES: [&str; 3] = ["aws_", "azure_", "google_"];

/// Any one of these sets is sufficient. Without one, `object_store` queries the metadata service.
const S3_KEYS: &[&[&str]] = &[
    &["aws_access_key_id", "aws_secret_access_key"],
    &["aws_web_identity_token_file", "aws_role_arn"],
];
const AZURE_KEYS: &[&[&str]] = &[
    &["azure_storage_account_key"],
    &["azure_storage_sas_token"],
    &["azure_client_id", "azure_tenant_id", "azure_client_secret"],
    &["azure_client_id", "azure_tenant_id", "azure_federated_token_file"],
];
const GCS_KEYS: &[&[&str]] = &[
    &["google_application_credentials"],
    &["google_service_account"],
    &["google_service_account_key"],
];

/// Maximum number of ignored lines to report. More than this suggests the wrong file.
const WARNINGS_MAX: usize = 20;

/// Time limit for `object_store`'s internal retries of a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The location of a backup, with its credentials and encryption key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreConfig {
    pub url: String,
    /// Without a key, only object names can be read.
    pub key_file: Option<PathBuf>,
    /// Keys that only decrypt.
    pub other_key_files: Vec<PathBuf>,
    /// File with additional variables.
    pub credentials_file: Option<PathBuf>,
    /// Whether credentials may be fetched from the cloud's metadata service.
    pub metadata_service: bool,
    pub env: CloudEnv,
}

/// Cloud provider environment variables, keyed by lowercase name.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CloudEnv(BTreeMap<String, String>);

/// The clients of one store.
#[derive(Clone)]
pub(super) struct Stores {
    pub(super) plain: Arc<dyn ObjectStore>,
    /// For S3: sends a checksum with each write. Object Lock requires that; some providers reject
    /// it.
    pub(super) checksummed: Option<Arc<dyn ObjectStore>>,
}

impl Stores {
    pub(super) fn new(store: impl ObjectStore) -> Stores {
        Stores { plain: Arc::new(store), checksummed: None }
    }
}

impl CloudEnv {
    /// Keeps the non-empty cloud provider variables and trims their values.
    pub fn new<T: AsRef<std::ffi::OsStr>>(vars: impl IntoIterator<Item = (T, T)>) -> CloudEnv {
        let pairs = vars.into_iter().filter_map(|(name, value)| {
            let name = name.as_ref().to_str()?.to_lowercase();
            Some((name, value.as_ref().to_str()?.trim().to_owned()))
        });
        let is_relevant = |(name, value): &(String, String)| {
            !value.is_empty() && ENV_PREFIXES.iter().any(|cloud| name.starts_with(cloud))
        };
        CloudEnv(pairs.filter(is_relevant).collect())
    }

    /// Rejects values that are invalid in a URL or header, because `object_store` panics on them.
    /// Errors omit the values, which may be secret.
    fn check<Key: FromStr>(self, cloud: &str) -> Result<CloudEnv, Error> {
        let is_used = |name: &str| name.starts_with(cloud) && name.parse::<Key>().is_ok();
        for (name, value) in self.0.iter().filter(|(name, _)| is_used(name)) {
            let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
            let is_url = has(&["endpoint", "base_url", "authority_host"]) && !has(&["_use_"]);
            let is_secret =
                has(&["access_key", "account_key", "token"]) && !has(&["file", "google"]);
            let expected = if is_url && !is_http_url(value) {
                "a URL such as https://HOST:PORT"
            } else if has(&["region", "account_name"]) && !is_host_name(value) {
                "only letters, digits, dots, hyphens and underscores"
            } else if is_secret && value.contains(char::is_control) {
                "one line without control characters"
            } else {
                continue;
            };
            return Err(Error::Config(format!("{}: expected {expected}", name.to_uppercase())));
        }
        Ok(self)
    }

    /// Returns the variables that parse as config keys of one provider.
    fn config_keys<Key: FromStr>(&self, cloud: &str) -> impl Iterator<Item = (Key, &str)> {
        let matching = self.0.iter().filter(move |(name, _)| name.starts_with(cloud));
        matching.filter_map(|(name, value)| Some((name.parse().ok()?, value.as_str())))
    }
}

impl fmt::Debug for CloudEnv {
    /// Omits the values, which are secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl StoreConfig {
    /// Builds the store and returns it with the backup's root path. Sends no requests.
    pub(super) fn store(&self) -> Result<(Stores, Path), Error> {
        let invalid = |reason: &dyn fmt::Display| {
            Error::Config(format!("{}: {reason}", redact_url(&self.url)))
        };
        let expected = "expected file:///DIRECTORY, s3://BUCKET, az://CONTAINER or gs://BUCKET";
        let (scheme, rest) = self.url.split_once("://").ok_or_else(|| invalid(&expected))?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = Path::from_url_path(path).map_err(|error| invalid(&error))?;
        let env = |keys| self.resolve_env(keys);
        let store = match (scheme.to_lowercase().as_str(), bucket) {
            ("file", "" | "localhost") if !path.is_root() => {
                let files = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
                Ok(Stores::new(files))
            }
            (_, "") => return Err(invalid(&expected)),
            _ if !is_host_name(&bucket.replace([':', '$'], "")) => {
                return Err(invalid(&"invalid bucket name"));
            }
            ("s3", _) => build(s3, bucket, &env(S3_KEYS)?.check::<AmazonS3ConfigKey>("aws_")?),
            ("az", _) => build(azure, bucket, &env(AZURE_KEYS)?.check::<AzureConfigKey>("azure_")?),
            ("gs", _) => {
                let store =
                    build(gcs, bucket, &env(GCS_KEYS)?.check::<GoogleConfigKey>("google_")?);
                // The full error may quote the key, also if that was given in place of a path.
                return store.map(|store| (store, path)).map_err(|error| {
                    let cause = harmless_cause(&error).map(|cause| format!(": {cause}"));
                    let problem = "cannot load the service account key or a GOOGLE_ setting";
                    invalid(&format!("{problem}{}", cause.unwrap_or_default()))
                });
            }
            _ => return Err(invalid(&expected)),
        };
        Ok((store.map_err(|error| invalid(&error))?, path))
    }

    /// Returns whether the backup is in a local directory.
    pub(super) fn is_local(&self) -> bool {
        self.url.to_lowercase().starts_with("file:")
    }

    /// Returns whether the backup is in Azure Blob Storage.
    pub(super) fn is_azure(&self) -> bool {
        self.url.to_lowercase().starts_with("az:")
    }

    /// Returns the contents of all credential files, for change detection.
    pub(super) fn credential_files(&self) -> Vec<Vec<u8>> {
        let env = self.resolve_env(&[&[]]).unwrap_or_default();
        let paths = GCS_KEYS[..2].iter().filter_map(|set| env.0.get(set[0]));
        let files = paths.map(PathBuf::from).chain(self.credentials_file.clone());
        files.map(|file| small_file::read(file).unwrap_or_default()).collect()
    }

    /// Returns a warning for each ignored line of the credentials file.
    pub fn warnings(&self) -> Vec<String> {
        let lines = self.read_credentials().unwrap_or_default().warnings;
        lines.iter().take(WARNINGS_MAX).map(|reason| self.file_message(reason)).collect()
    }

    fn read_credentials(&self) -> Result<CredentialsFile, Error> {
        let Some(path) = &self.credentials_file else { return Ok(CredentialsFile::default()) };
        let text = small_file::read_text(path).map_err(|error| error.to_string());
        let file = text.and_then(|text| CredentialsFile::parse(&text, is_setting));
        file.map_err(|reason| Error::Config(self.file_message(&reason)))
    }

    fn file_message(&self, message: &str) -> String {
        let path = self.credentials_file.clone().unwrap_or_default();
        format!("--backup-credentials-file {}: {message}", path.display())
    }

    /// Merges the environment with the credentials file. Fails unless one of the sets in `keys` is
    /// complete or the metadata service is allowed.
    fn resolve_env(&self, keys: &[&[&str]]) -> Result<CloudEnv, Error> {
        let mut env = self.env.clone();
        env.0.extend(CloudEnv::new(self.read_credentials()?.variables).0);
        if self.metadata_service {
            return Ok(env);
        }
        // This setting can select the metadata service even when keys are present.
        env.0.retain(|name, _| !name.ends_with("credential_type"));
        if keys.iter().any(|set| set.iter().all(|name| env.0.contains_key(*name))) {
            return Ok(env);
        }
        Err(Error::Config(format!(
            "{}: no credentials; set {}, in the environment or --backup-credentials-file, or \
             pass --backup-metadata-service",
            redact_url(&self.url),
            keys[0].iter().map(|name| name.to_uppercase()).collect::<Vec<_>>().join(" and ")
        )))
    }
}

/// Returns whether any provider recognizes the variable `name`.
fn is_setting(name: &str) -> bool {
    match name.split_once('_') {
        Some(("aws", _)) => name.parse::<AmazonS3ConfigKey>().is_ok(),
        Some(("azure", _)) => name.parse::<AzureConfigKey>().is_ok(),
        Some(("google", _)) => name.parse::<GoogleConfigKey>().is_ok(),
        Some(_) | None => false,
    }
}

fn is_http_url(text: &str) -> bool {
    let Ok(url) = text.parse::<http::Uri>() else { return false };
    let (Some("http" | "https"), Some(authority)) = (url.scheme_str(), url.authority()) else {
        return false;
    };
    let valid_port = authority.port().is_some() || authority.as_str().ends_with(authority.host());
    !authority.host().is_empty() && valid_port
}

fn is_host_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

type StoreResult = object_store::Result<Stores>;

fn s3(bucket: &str, env: &CloudEnv, client: ClientOptions) -> StoreResult {
    let base = AmazonS3Builder::new().with_client_options(client).with_retry(retry());
    // Several providers lack `DeleteObjects`, and all can delete single objects.
    let base = base.with_disable_bulk_delete(true);
    let builder = env.config_keys("aws_").fold(base, |b, (key, value)| b.with_config(key, value));
    let builder = builder.with_bucket_name(bucket);
    let checksummed = builder.clone().with_checksum_algorithm(Checksum::SHA256).build()?;
    Ok(Stores { checksummed: Some(Arc::new(checksummed)), ..Stores::new(builder.build()?) })
}

fn azure(container: &str, env: &CloudEnv, client: ClientOptions) -> StoreResult {
    let base = MicrosoftAzureBuilder::new().with_client_options(client).with_retry(retry());
    let builder = env.config_keys("azure_").fold(base, |b, (key, value)| b.with_config(key, value));
    Ok(Stores::new(builder.with_container_name(container).build()?))
}

fn gcs(bucket: &str, env: &CloudEnv, client: ClientOptions) -> StoreResult {
    let base = GoogleCloudStorageBuilder::new().with_client_options(client).with_retry(retry());
    let builder =
        env.config_keys("google_").fold(base, |b, (key, value)| b.with_config(key, value));
    Ok(Stores::new(builder.with_bucket_name(bucket).build()?))
}

/// Builds a store that allows plain HTTP, since such an endpoint is an explicit choice. It needs no
/// CA either, but `object_store` fails on systems without CA certificates, so retry without them.
fn build(
    cloud: fn(&str, &CloudEnv, ClientOptions) -> StoreResult,
    bucket: &str,
    env: &CloudEnv,
) -> StoreResult {
    // Its timeout would cover a whole transfer; `store.rs` has one for a lack of progress.
    let client = ClientOptions::new().with_allow_http(true).with_timeout_disabled();
    cloud(bucket, env, client.clone())
        .or_else(|_| cloud(bucket, env, client.with_no_system_certificates(true)))
}

fn retry() -> RetryConfig {
    RetryConfig { max_retries: 3, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn rejects(url: &str, env: &[(&str, &str)], expected: &str) {
        let env = CloudEnv::new(env.iter().copied());
        let result = StoreConfig { url: url.to_owned(), env, ..StoreConfig::default() }.store();
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn rejects_incomplete_credentials_and_bad_urls() {
        rejects("s3://b/p", &[("AWS_ROLE_ARN", "r")], "set AWS_ACCESS_KEY_ID and AWS_SECRET");
        rejects("az://c", &[("AZURE_CLIENT_SECRET", "s")], "set AZURE_STORAGE_ACCOUNT_KEY");
        rejects("gs://b", &[("GOOGLE_SERVICE_ACCOUNT", "")], "no credentials");
        for url in ["/backup", "file://backup/x", "file:///", "s3:///x", "ftp://a/b"] {
            rejects(url, &[], "expected file:///DIRECTORY");
        }
    }

    #[test]
    fn errors_omit_a_misplaced_service_account_key() {
        for (name, value) in [
            ("GOOGLE_SERVICE_ACCOUNT", r#"{"private_key": "sesame"}"#),
            ("GOOGLE_SERVICE_ACCOUNT_KEY", r#""sesame""#),
        ] {
            let (url, env) = ("gs://b".to_owned(), CloudEnv::new([(name, value)]));
            let result = StoreConfig { url, env, ..StoreConfig::default() }.store();
            let error = result.map(drop).unwrap_err().to_string();
            assert!(error.contains("service account key") && !error.contains("sesame"), "{error}");
        }
    }

    #[test]
    fn names_invalid_setting() {
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        for (name, value) in [
            ("AWS_ENDPOINT", "127.0.0.1:9000"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:90000"),
            ("AWS_ENDPOINT", "http://127.0.0.1 :9000"),
            ("AWS_REGION", "eu west"),
            ("AWS_SESSION_TOKEN", "a\nb"),
        ] {
            rejects("s3://b", &[keys[0], keys[1], (name, value)], &format!("{name}: expected"));
        }
        rejects("s3://my bucket", &keys, "invalid bucket name");
        assert_eq!(CloudEnv::new([("AWS_REGION", " here\n")]).0["aws_region"], "here");
    }
}
