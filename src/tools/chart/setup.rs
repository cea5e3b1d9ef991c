//! The job that precedes every installation, upgrade, rollback and sync.
//!
//! It creates Secrets outside the manifest, so that no rendering can replace them. It reads and
//! checks everything before its first write.

use std::{fs, process::Command};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::{
    api::{Api, Secret, Secrets, items, text},
    certificates,
    check::{self, Change},
    plan::Plan,
    settings::Settings,
};

/// The entry of [`Plan::record`].
const RECORD: &str = "settings.json";

/// The annotation of a StatefulSet that this job precedes.
const RECORDED: &str = "orrery/settings";

/// What exists in the namespace.
struct Installed {
    secrets: Secrets,
    stateful_set: Option<Value>,
    claims: Value,
}

/// Runs the job and returns the last line of its output.
///
/// # Errors
/// Fails if the change is rejected, or a request to the Kubernetes API fails.
pub(super) async fn run(api: &Api, plan: &Plan) -> Result<String> {
    let new = Settings::of(&plan.stateful_set, &plan.issuer);
    let installed = Installed::read(api, plan, &new.name).await?;
    reject(&installed.objections(plan, &new)?, &plan.accept)?;
    let secrets = &installed.secrets;
    let mut writes = missing_secrets(plan, secrets)?;
    writes.push((plan.record.clone(), Secret::new(&[(RECORD, &serde_json::to_vec(&new)?)])));

    for (name, Secret(mut secret)) in writes {
        if let Some(Secret(old)) = secrets.get(&name) {
            let metadata = json!({ "resourceVersion": old["metadata"]["resourceVersion"] });
            let patch = json!({ "metadata": metadata, "data": secret["data"] });
            ensure!(api.patch(&format!("secrets/{name}"), &patch).await?, "{name} was deleted");
            eprintln!("Updated the Secret {name}.");
        } else {
            secret["metadata"] =
                json!({ "name": name, "labels": plan.labels, "annotations": keep() });
            api.create("secrets", &secret).await?;
            eprintln!("Created the Secret {name}.");
        }
    }
    for (name, _) in secrets.iter().filter(|(_, secret)| was_rendered(secret)) {
        let mut annotations = keep();
        annotations["kubectl.kubernetes.io/last-applied-configuration"] = Value::Null;
        annotations["argocd.argoproj.io/tracking-id"] = Value::Null;
        let labels = json!({ "applyset.kubernetes.io/part-of": null });
        let patch = json!({ "metadata": { "annotations": annotations, "labels": labels } });
        api.patch(&format!("secrets/{name}"), &patch).await?;
    }
    for pod in &plan.pods {
        api.patch(&format!("pods/{pod}"), &json!({ "metadata": { "labels": plan.selector } }))
            .await?;
    }
    Ok("The release can be applied.\n".to_owned())
}

/// Returns the Secrets to write, in order.
///
/// # Errors
/// Fails if a certificate cannot be issued.
pub(super) fn missing_secrets(plan: &Plan, secrets: &Secrets) -> Result<Vec<(String, Secret)>> {
    let mut writes = Vec::new();
    for ca in &plan.cas {
        writes.extend(certificates::issue(ca, plan.days, secrets)?);
    }
    for (name, entry) in plan.keys.iter().filter(|(name, _)| !secrets.contains_key(*name)) {
        let key = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        writes.push((name.clone(), Secret::new(&[(entry, key.as_bytes())])));
    }
    Ok(writes)
}

/// # Errors
/// Fails if there are objections, unless `accept` is their code. A code that stays in the values
/// therefore disables no other check.
pub(super) fn reject(objections: &[String], accept: &str) -> Result<()> {
    let reasons = objections.join("\n- ");
    let mut checksum = flate2::Crc::new();
    checksum.update(reasons.as_bytes());
    // The prefix keeps YAML from reading a number.
    let code = format!("change-{:08x}", checksum.sum());
    if !objections.is_empty() && accept != code {
        bail!("the change is rejected:\n- {reasons}\nTo apply it anyway, set setup.accept={code}");
    }
    Ok(())
}

/// Returns the annotations that keep Helm, Argo CD and Flux from deleting an object.
fn keep() -> Value {
    json!({
        "helm.sh/resource-policy": "keep",
        "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
        "kustomize.toolkit.fluxcd.io/prune": "disabled",
    })
}

/// Returns whether the manifest of chart 0.2.0 had this Secret.
fn was_rendered(Secret(secret): &Secret) -> bool {
    let (labels, annotations) = (&secret["metadata"]["labels"], &secret["metadata"]["annotations"]);
    labels["app.kubernetes.io/name"] == "orrery"
        && labels["helm.sh/chart"].is_string()
        && annotations["helm.sh/resource-policy"] == "keep"
}

impl Installed {
    async fn read(api: &Api, plan: &Plan, name: &str) -> Result<Installed> {
        let mut secrets = Secrets::new();
        for name in &plan.readable {
            let secret = api.get(&format!("secrets/{name}")).await?;
            secrets.extend(secret.map(|secret| (name.clone(), Secret(secret))));
        }
        let stateful_set = api.get(&format!("statefulsets/{name}")).await?;
        let claims = api.get("persistentvolumeclaims").await?.context("cannot list the claims")?;
        Ok(Installed { secrets, stateful_set, claims })
    }

    fn objections(&self, plan: &Plan, new: &Settings) -> Result<Vec<String>> {
        let mut objections = match self.settings(plan, new)? {
            Some(old) if self.has_volumes(&old.name) => {
                let change = Change { old: &old, new, secrets: &self.secrets };
                let mut objections = change.objections(plan);
                if objections.is_empty() && change.removes_key_source() && !self.confirms(&old)? {
                    let objection = "not all members confirm that the removed master key is unused; \
                                     see `orrery encryption status`";
                    objections.push(objection.to_owned());
                }
                objections
            }
            None if self.stateful_set.is_none() && self.has_volumes(&new.name) => {
                check::kept_secrets(new, &self.secrets)
            }
            Some(_) | None => Vec::new(),
        };
        let installed = self.stateful_set.as_ref();
        objections.extend(installed.and_then(|old| check::claim_template(old, &plan.stateful_set)));
        Ok(objections)
    }

    /// Returns the settings that the members may have run with.
    fn settings(&self, plan: &Plan, new: &Settings) -> Result<Option<Settings>> {
        let installed = self.stateful_set.as_ref();
        let is_recorded =
            installed.is_none_or(|set| set["metadata"]["annotations"][RECORDED].is_string());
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

    fn has_volumes(&self, name: &str) -> bool {
        let prefix = format!("data-{name}-");
        items(&self.claims["items"]).iter().any(|claim| {
            let ordinal = text(&claim["metadata"]["name"]).strip_prefix(&prefix);
            ordinal.is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
        })
    }

    /// Asks the members whether they need no master key but the current one of `old`.
    fn confirms(&self, old: &Settings) -> Result<bool> {
        let (key_file, source) = (tempfile::NamedTempFile::new()?, old.current_key_source());
        let mut command = Command::new(crate::detached::current_exe());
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
