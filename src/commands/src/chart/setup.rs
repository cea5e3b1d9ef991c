//! The job that precedes every installation, upgrade, rollback and sync.
//!
//! It creates Secrets outside the manifest, so that no rendering can replace them. It reads and
//! checks everything before its first change.

use anyhow::{Result, bail};
use serde_json::{Value, json};

use super::{
    api::{Api, Secret, Secrets, text},
    certificates,
    installed::Installed,
    plan::Plan,
    settings::Settings,
};

/// Runs the job and returns the last line of its output.
///
/// # Errors
/// Fails if the change is rejected, or a request to the Kubernetes API fails.
pub(super) async fn run(api: &Api, plan: &Plan) -> Result<String> {
    let new = Settings::of(&plan.stateful_set, &plan.issuer);
    let installed = Installed::read(api, plan, &new.name).await?;
    if !installed.is_recorded() {
        copy_rendered_keys(api, plan, &installed.secrets).await?;
    }
    reject(&installed.objections(plan, &new)?, &plan.accept)?;
    let secrets = &installed.secrets;
    let mut writes = missing_secrets(plan, secrets)?;
    writes.push((plan.record.clone(), installed.record(plan, &new)?));

    for (name, mut secret) in writes {
        secret.0["metadata"] =
            json!({ "name": name, "labels": plan.labels, "annotations": keep() });
        write_secret(api, &name, secrets.get(&name), &secret).await?;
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

/// Creates the Secret `new`, or sets its entries in `old`.
///
/// # Errors
/// Fails unless the Secret has these entries afterwards.
pub(super) async fn write_secret(
    api: &Api,
    name: &str,
    old: Option<&Secret>,
    Secret(new): &Secret,
) -> Result<()> {
    let path = format!("secrets/{name}");
    let (result, done, conflict) = match old {
        Some(Secret(old)) => {
            let metadata = json!({ "resourceVersion": old["metadata"]["resourceVersion"] });
            let patch = json!({ "metadata": metadata, "data": new["data"] });
            (api.patch(&path, &patch).await, "Updated", "was deleted")
        }
        None => (api.create("secrets", new).await, "Created", "was created by someone else"),
    };
    // An attempt whose response was lost may have succeeded.
    let has_entries = |stored: Value| {
        let mut entries = new["data"].as_object().into_iter().flatten();
        entries.all(|(key, value)| stored["data"][key] == *value)
    };
    if !matches!(result, Ok(true)) && !api.get(&path).await.ok().flatten().is_some_and(has_entries)
    {
        result?;
        bail!("{name} {conflict}");
    }
    eprintln!("{done} the Secret {name}.");
    Ok(())
}

/// Copies the keys of chart 0.2.0. If this upgrade fails, an automatic rollback overwrites them
/// with those of the last revision, which may have been rotated since.
async fn copy_rendered_keys(api: &Api, plan: &Plan, secrets: &Secrets) -> Result<()> {
    let keys = secrets.iter().filter(|(_, s)| was_rendered(s) && !s.get("key").is_empty());
    for (name, secret) in keys {
        let version = text(&secret.0["metadata"]["resourceVersion"]);
        let copy_name = format!("{name}-copy-{version}");
        let Secret(mut copy) = Secret::new(&[("key", &secret.get("key"))]);
        copy["metadata"] =
            json!({ "name": copy_name, "labels": plan.labels, "annotations": keep() });
        api.create("secrets", &copy).await?;
        eprintln!("The Secret {copy_name} has the key that {name} had before this upgrade.");
    }
    Ok(())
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
