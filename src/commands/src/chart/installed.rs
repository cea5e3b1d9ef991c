//! Works out from a namespace what the members have run with, and whether a plan fits that.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    api::{Api, Secret, Secrets, items, text},
    check::{self, Change},
    plan::Plan,
    settings::Settings,
};
use orrery_proto::EtcdError;

/// The entry of [`Plan::record`].
const RECORD: &str = "settings.json";

/// The annotation of a StatefulSet that the setup job precedes.
const RECORDED: &str = "orrery/settings";

/// What exists in the namespace.
pub(super) struct Installed {
    pub(super) secrets: Secrets,
    pub(super) stateful_set: Option<Value>,
    pub(super) claims: Vec<Claim>,
}

/// A claim that is named as the chart's StatefulSets name theirs.
pub(super) struct Claim {
    /// The name of the StatefulSet.
    owner: String,
    /// Whether it has the labels of this release.
    is_of_release: bool,
}

impl Claim {
    /// Returns `None` for a claim with another kind of name.
    pub(super) fn of(claim: &Value, plan: &Plan) -> Option<Claim> {
        let metadata = &claim["metadata"];
        let (owner, ordinal) = text(&metadata["name"]).strip_prefix("data-")?.rsplit_once('-')?;
        let mut labels = plan.labels.as_object().into_iter().flatten();
        let is_of_release = labels.all(|(name, value)| metadata["labels"][name] == *value);
        ordinal.parse::<u32>().is_ok().then(|| Claim { owner: owner.to_owned(), is_of_release })
    }
}

impl Installed {
    /// Reads the resources of the StatefulSet `name`.
    ///
    /// # Errors
    /// Fails if a request to the Kubernetes API fails.
    pub(super) async fn read(api: &Api, plan: &Plan, name: &str) -> Result<Installed> {
        let mut secrets = Secrets::new();
        for name in &plan.readable {
            let secret = api.get(&format!("secrets/{name}")).await?;
            secrets.extend(secret.map(|secret| (name.clone(), Secret(secret))));
        }
        let stateful_set = api.get(&format!("statefulsets/{name}")).await?;
        let claims = api.list("persistentvolumeclaims", |claim| Claim::of(claim, plan)).await?;
        Ok(Installed { secrets, stateful_set, claims })
    }

    /// Returns each reason to reject the `new` settings.
    ///
    /// # Errors
    /// Fails if the record is invalid, or a check cannot be started.
    pub(super) fn objections(&self, plan: &Plan, new: &Settings) -> Result<Vec<String>> {
        let mut objections = match self.settings(plan, new)? {
            Some(old) if self.volumes(&old.name) > 0 => self.check_change(plan, &old, new)?,
            None if self.stateful_set.is_none() => self.check_unrecorded(plan, new),
            Some(_) | None => Vec::new(),
        };
        let installed = self.stateful_set.as_ref();
        objections.extend(installed.and_then(|old| check::claim_template(old, &plan.stateful_set)));
        Ok(objections)
    }

    /// Returns the record to store once `new` is accepted.
    ///
    /// # Errors
    /// Fails if the current record is invalid.
    pub(super) fn record(&self, plan: &Plan, new: &Settings) -> Result<Secret> {
        let recorded = self.settings(plan, new)?.unwrap_or_default().replicas;
        let replicas = [new.replicas, self.replicas()].into_iter().find(|count| *count > 0);
        let settings = Settings { replicas: replicas.unwrap_or(recorded), ..new.clone() };
        Ok(Secret::new(&[(RECORD, &serde_json::to_vec(&settings)?)]))
    }

    /// Returns `false` if the StatefulSet is from chart 0.2.0, or has no setup job.
    pub(super) fn is_recorded(&self) -> bool {
        let installed = self.stateful_set.as_ref();
        installed.is_none_or(|set| set["metadata"]["annotations"][RECORDED].is_string())
    }

    fn check_change(&self, plan: &Plan, old: &Settings, new: &Settings) -> Result<Vec<String>> {
        // After an upgrade without hooks, the record is stale.
        let running = self.stateful_set.as_ref().filter(|set| is_rolled_out(set));
        let running = running.map(|set| Settings::of(set, &old.issuer));
        let running = running.filter(|running| running != old);
        let mut objections = Vec::new();
        for old in [old].into_iter().chain(&running) {
            let change = Change { old, new, secrets: &self.secrets };
            let mut found = change.objections(plan);
            if change.removes_former_key_source() && !self.confirms(old)? {
                let objection = "not all members confirm that the removed master key is unused; \
                                 see `orrery encryption status`";
                found.push(objection.to_owned());
            }
            found.retain(|objection| !objections.contains(objection));
            objections.extend(found);
        }
        let voters = old.replicas.min(self.volumes(&old.name));
        if self.replicas() == 0 && (1..voters).contains(&new.replicas) {
            let count = old.replicas;
            objections.push(format!(
                "a stopped cluster cannot shrink; start it with replicas={count} first"
            ));
        }
        if old.variables != new.variables && denies_this_job()? {
            let objection = "the members reject the credentials in these auth values; first change \
                             root's password, or disable authentication, with etcdctl";
            objections.push(objection.to_owned());
        }
        Ok(objections)
    }

    /// Checks a new StatefulSet against the claims that chart 0.2.0 may have left.
    fn check_unrecorded(&self, plan: &Plan, new: &Settings) -> Vec<String> {
        let claims = self.claims.iter().filter(|claim| claim.is_of_release);
        let owners = Vec::from_iter(claims.map(|claim| claim.owner.as_str()));
        if self.volumes(&new.name) == 0 {
            // A subchart shares its release with others.
            let old = owners.first().filter(|_| plan.pods.is_empty());
            return Vec::from_iter(old.map(|old| check::renamed(old, &new.name)));
        }
        let mut objections = check::kept_secrets(new, &self.secrets);
        // Claims that an operator has prepared lack the labels.
        if owners.contains(&new.name.as_str()) {
            objections.extend(check::generated_keys(plan, new, &self.secrets));
        }
        objections
    }

    /// Returns the settings that the members may have run with.
    fn settings(&self, plan: &Plan, new: &Settings) -> Result<Option<Settings>> {
        let installed = self.stateful_set.as_ref();
        let is_recorded = self.is_recorded();
        if is_recorded && let Some(record) = self.secrets.get(&plan.record) {
            let settings = serde_json::from_slice(&record.get(RECORD));
            return settings.with_context(|| format!("the Secret {} is invalid", plan.record));
        }
        // A plain `kubectl apply` creates the StatefulSet before this job runs.
        let has_run =
            |set: &&Value| !is_recorded || set["status"]["readyReplicas"].as_u64() > Some(0);
        let Some(installed) = installed.filter(has_run) else { return Ok(None) };
        let mut old = Settings::of(installed, "existing");
        let is_managed = |name: &str| {
            let annotations = self.secrets.get(name).map(|s| &s.0["metadata"]["annotations"]);
            annotations.map(|all| all["cert-manager.io/certificate-name"].is_string())
        };
        match is_managed(&format!("{}-peer-ca", new.name)) {
            Some(true) => "cert-manager".clone_into(&mut old.issuer),
            Some(false) => "generated".clone_into(&mut old.issuer),
            None => {}
        }
        Ok(Some(old))
    }

    fn replicas(&self) -> u64 {
        self.stateful_set.as_ref().and_then(|set| set["spec"]["replicas"].as_u64()).unwrap_or(0)
    }

    /// Counts the claims of the StatefulSet `name`.
    fn volumes(&self, name: &str) -> u64 {
        self.claims.iter().filter(|claim| claim.owner == name).count() as u64
    }

    /// Asks the members whether they need no master key but the current one of `old`.
    fn confirms(&self, old: &Settings) -> Result<bool> {
        let (key_file, source) = (tempfile::NamedTempFile::new()?, old.current_key_source());
        let mut command = Command::new(orrery_cli::current_exe());
        command.arg("encryption");
        match source {
            None => command.args(["status", "--wait"]),
            Some(source) if *source == old.key_file => {
                let secret =
                    old.secrets("encryption-key").first().and_then(|s| self.secrets.get(s));
                fs::write(&key_file, secret.map(|secret| secret.get("key")).unwrap_or_default())?;
                command.arg("confirm").arg(key_file.path())
            }
            Some(plugin) => command.args(["confirm", plugin]),
        };
        let output = command.args(["-w", "json", "--command-timeout=1m"]).output()?;
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        if !output.status.success() {
            return Ok(false);
        }
        let status: Value = serde_json::from_slice(&output.stdout)?;
        Ok(source.is_some() || items(&status["members"]).iter().all(|m| m["state"] == "off"))
    }
}

/// Returns whether a member serves with the StatefulSet's current template.
fn is_rolled_out(stateful_set: &Value) -> bool {
    let status = &stateful_set["status"];
    let count = |field: &str| status[field].as_u64().unwrap_or(0);
    status["observedGeneration"] == stateful_set["metadata"]["generation"]
        && count("readyReplicas") + count("updatedReplicas") > count("replicas")
}

/// Returns whether the members reject this job's credentials, which are those of the new values.
fn denies_this_job() -> Result<bool> {
    let mut command = Command::new(orrery_cli::current_exe());
    let output = command.args(["encryption", "status", "--command-timeout=20s"]).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // A local error, such as an unreadable file, has neither prefix.
    let remote = stderr.split_once("etcdserver: ").or_else(|| stderr.split_once("auth: "));
    Ok(remote.and_then(|(_, message)| EtcdError::parse(message)).is_some_and(EtcdError::is_denial))
}
