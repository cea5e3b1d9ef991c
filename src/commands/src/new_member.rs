//! Flags that define the member and cluster created by a restore.

use std::{path::PathBuf, time::UNIX_EPOCH};

use clap::Args;

use orrery_cli::failure::{Failure, failed};
use orrery_data_dir::RestoreDir;
use orrery_encryption::Keyring;
use orrery_etcd_format::{ClusterSpec, Origin};
use orrery_key_store::{KeyStore, MasterKeys};
use orrery_server::config::{ClusterState, InitialCluster, Url};
use orrery_storage::{Location, Storage};
use orrery_tables::membership::ids;
use orrery_types::{Identity, MemberId};

#[derive(Debug, Args)]
pub(super) struct NewMember {
    /// Path of the data directory to create; NAME.orrery if empty.
    #[arg(long, value_name = "DIR", default_value = "")]
    data_dir: String,

    /// All members of the restored cluster, with their peer URLs.
    #[arg(long, value_name = "NAME=URL,...", default_value = "default=http://localhost:2380")]
    initial_cluster: String,

    /// Initial cluster token of the restored cluster. Must be the same for all members.
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(super) initial_cluster_token: String,

    /// This member's peer URLs, as advertised to the rest of the cluster.
    #[arg(long, value_name = "URL,...", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,

    /// Name of this member. Must appear in --initial-cluster.
    #[arg(long, default_value = "default")]
    name: String,

    /// Encrypt the new data directory, as the member's flag of this name does.
    #[arg(long, value_name = "FILE", env = "ETCD_ENCRYPTION_KEY_FILE")]
    encryption_key_file: Option<String>,

    /// Encrypt the new data directory, as the member's flag of this name does.
    #[arg(long, value_name = "URL", env = "ETCD_ENCRYPTION_KMS")]
    encryption_kms: Option<String>,

    /// Source of the master key, as for the member. `none` restores an encrypted cluster's backup
    /// in plaintext.
    #[arg(long, value_name = "SOURCE", env = "ETCD_ENCRYPT_WITH", default_value = "auto")]
    #[arg(value_parser = parse_source)]
    encrypt_with: String,
}

impl NewMember {
    pub(super) fn data_dir(&self) -> PathBuf {
        match self.data_dir.as_str() {
            "" => PathBuf::from(format!("{}.orrery", self.name)),
            path => PathBuf::from(path),
        }
    }

    /// Returns the master keys that the flags name.
    pub(super) fn master_keys(&self) -> Result<MasterKeys, Failure> {
        let [key_file, kms] = [&self.encryption_key_file, &self.encryption_kms]
            .map(|flag| flag.as_deref().unwrap_or_default());
        MasterKeys::from_flags(key_file, kms, &self.encrypt_with).map_err(failed)
    }

    /// Creates the empty store of a restore, and its data key if it is to be encrypted.
    pub(super) async fn create_store(&self, dir: &RestoreDir) -> Result<Storage, Failure> {
        let masters = self.master_keys()?;
        let keys = match masters.wrap_with {
            Some(_) => {
                KeyStore::open(dir.member(), &masters).await.map_err(failed)?.keyring().clone()
            }
            None => Keyring::default(),
        };
        Storage::open(Location::WithKeys(&dir.state(), &keys)).map_err(failed)
    }

    /// Returns the member's identity and its cluster, with the IDs that etcd would compute.
    pub(super) fn cluster(&self) -> Result<(Identity, ClusterSpec), Failure> {
        let token = self.initial_cluster_token.clone();
        let initial = InitialCluster::parse(&self.initial_cluster, ClusterState::New, token);
        let initial = initial.map_err(failed)?;
        let advertised = self.initial_advertise_peer_urls.split(',');
        let mut advertised: Vec<Url> = advertised
            .map(Url::parse_advertised)
            .collect::<Result<_, _>>()
            .map_err(|error| failed(format!("--initial-advertise-peer-urls: {error}")))?;
        advertised.sort();
        initial.check(&self.name, &advertised).map_err(failed)?;
        let members = initial.with_ids();
        let own = members.iter().find(|member| member.name == self.name);
        let own = own.ok_or_else(|| failed("--name is not in --initial-cluster"))?;
        let voters = || members.iter().map(|member| MemberId(member.id));
        let cluster = ids::cluster_id(voters());
        let identity = Identity { cluster, member: MemberId(own.id) };
        let membership = orrery_raft::initial_membership(voters());
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let origin = Origin::Restore { unix_ms: u64::try_from(now.as_millis()).unwrap_or(0) };
        Ok((identity, ClusterSpec { cluster, members: members.clone(), membership, origin }))
    }
}

/// Parses `--encrypt-with`. As for the member, an empty variable is an unset one.
fn parse_source(text: &str) -> Result<String, &'static str> {
    let is_valid = ["", "auto", "key-file", "kms", "none"].contains(&text);
    is_valid.then(|| text.to_owned()).ok_or("expected auto, key-file, kms or none")
}
