//! The certificates of a cluster, by the names that aks-engine's had.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};

use crate::cluster_dir::{STRONG_CLIENT, State};
use base::tls::{CaSet, PEER_CA_FILE, Pair, Usage, covers};

const YEARS: u32 = 10;

const PEER_PREFIX: &str = "etcdpeer";

/// The group that may do everything in Kubernetes.
const ADMINISTRATORS: &str = "system:masters";

struct Wanted {
    name: String,
    usage: Usage,
    hosts: Vec<String>,
    group: Option<&'static str>,
}

/// All certificates but the authority's.
fn wanted(state: &State) -> Vec<Wanted> {
    let plan = &state.plan;
    let here = || ["localhost", "127.0.0.1"].map(str::to_owned);
    let cluster = &plan.cluster;
    let one =
        |name: &str, usage, hosts, group| Wanted { name: name.to_owned(), usage, hosts, group };
    let mut servers: Vec<String> =
        plan.regions().iter().map(|region| format!("*.{region}.{cluster}.test")).collect();
    servers.extend(here());
    let service = ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "10.0.0.1"];
    let service = service.map(str::to_owned).into_iter().chain(here());
    let mut all = vec![
        one("apiserver", Usage::Server, service.collect(), None),
        one("client", Usage::Client, Vec::new(), Some(ADMINISTRATORS)),
        one("kubectlClient", Usage::Client, Vec::new(), Some(ADMINISTRATORS)),
        one("etcdserver", Usage::Both, servers, None),
        one("etcdclient", Usage::Client, Vec::new(), None),
    ];
    if plan.account.consistency_policy.flag().is_some() {
        all.push(one(STRONG_CLIENT, Usage::Client, Vec::new(), None));
    }
    for (at, seat) in plan.members.iter().enumerate() {
        let hosts = std::iter::once(seat.host(cluster)).chain(here());
        all.push(one(&peer(state.certificate(at)), Usage::Both, hosts.collect(), None));
    }
    all
}

/// The name of a member's certificate.
pub(super) fn peer(number: usize) -> String {
    format!("{PEER_PREFIX}{number}")
}

/// The file of CAs with this name, or `ca.crt` where an earlier release made the certificates.
pub(super) fn trusted(dir: &Path, name: &str) -> PathBuf {
    Some(dir.join(name)).filter(|path| path.exists()).unwrap_or_else(|| dir.join("ca.crt"))
}

/// All files of certificates, to be removed.
pub(crate) fn files(state: &State) -> Vec<String> {
    let names = wanted(state).into_iter().map(|wanted| wanted.name);
    let pairs = names.flat_map(|name| [format!("{name}.crt"), format!("{name}.key")]);
    CaSet::FILES.map(str::to_owned).into_iter().chain(pairs).collect()
}

/// Makes what is missing. What is there must belong together: changed files are refused, not
/// silently replaced.
pub(super) fn make(dir: &Path, state: &State) -> anyhow::Result<()> {
    extend(dir, state, state)
}

/// The same when members are added: what has to be valid for them as well is made anew. Members
/// read changed files by themselves.
pub(super) fn extend(dir: &Path, before: &State, after: &State) -> anyhow::Result<()> {
    check(dir, &wanted(before))?;
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let cas = CaSet::open_or_make(dir, YEARS, false)?;
    for Wanted { name, usage, hosts, group } in wanted(after) {
        let cert = pair(dir, &name).cert;
        if !cert.exists() || !covers(&cert, &hosts) {
            let authority = if name.starts_with(PEER_PREFIX) { cas.peers() } else { cas.clients() };
            authority.issue_in_group(dir, &name, &hosts, usage, group)?;
        }
    }
    Ok(())
}

fn pair(dir: &Path, name: &str) -> Pair {
    Pair { cert: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) }
}

fn check(dir: &Path, wanted: &[Wanted]) -> anyhow::Result<()> {
    const WAY_OUT: &str = "remove both files, and they are made again";
    let authority = pair(dir, "ca");
    let names = wanted.iter().map(|wanted| wanted.name.as_str());
    for name in std::iter::once("ca").chain(names) {
        let Pair { cert, key } = pair(dir, name);
        let (there, missing) = match (cert.exists(), key.exists()) {
            (true, false) => (cert, key),
            (false, true) => (key, cert),
            (true, true) | (false, false) => continue,
        };
        bail!("{} is there and {} is not; {WAY_OUT}", there.display(), missing.display());
    }
    for wanted in wanted {
        let pair = pair(dir, &wanted.name);
        if !pair.cert.exists() {
            continue;
        }
        if !authority.cert.exists() {
            let (cert, authority) = (pair.cert.display(), authority.cert.display());
            bail!("{cert} is there and {authority}, which it comes from, is not");
        }
        let ca = if wanted.name.starts_with(PEER_PREFIX) { PEER_CA_FILE } else { "ca.crt" };
        let belongs = pair.belongs_to(&trusted(dir, ca), wanted.usage);
        belongs.map_err(|error| anyhow!("{error}; {WAY_OUT}"))?;
        if !covers(&pair.cert, &wanted.hosts) {
            let hosts = wanted.hosts.join(", ");
            bail!("{} is not valid for all of {hosts}; {WAY_OUT}", pair.cert.display());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tempfile::TempDir;

    use super::*;
    use crate::up::{Arguments, log::Log, plan::Plan, ports::Ports};

    fn state(arguments: &str) -> State {
        let arguments = std::iter::once("up").chain(arguments.split_whitespace());
        let arguments = Arguments::try_parse_from(arguments).unwrap();
        let (plan, _) = Plan::make(&arguments, None, &Log::silent()).unwrap();
        State::new("test".to_owned(), plan, Ports::default())
    }

    #[test]
    fn they_are_made_once_and_what_does_not_fit_is_refused() {
        let (one, two) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let state = state("");
        for folder in [&one, &two] {
            make(folder.path(), &state).unwrap();
        }
        let path = |folder: &TempDir, name: &str| folder.path().join(name);
        let read = |name: &str| std::fs::read(path(&one, name)).unwrap();
        for name in files(&state) {
            assert!(path(&one, &name).exists(), "{name}");
        }
        assert_eq!(files(&state).len(), one.path().read_dir().unwrap().count());
        let is_peer = |name| {
            pair(one.path(), name).belongs_to(&path(&one, PEER_CA_FILE), Usage::Client).is_ok()
        };
        assert_eq!(["etcdpeer0", "etcdclient", "etcdserver"].map(is_peer), [true, false, false]);
        let before = read("etcdclient.crt");
        make(one.path(), &state).unwrap();
        assert_eq!(read("etcdclient.crt"), before);

        let refused = |words: &str| {
            let error = format!("{:#}", make(one.path(), &state).unwrap_err());
            assert!(error.contains(words) && !error.contains('\n'), "{error}");
        };
        let copy = |name: &str| std::fs::copy(path(&two, name), path(&one, name)).unwrap();
        copy("etcdclient.key");
        refused("etcdclient.key is not the key of");
        copy("etcdclient.crt");
        refused("etcdclient.crt does not come from");
        for name in ["etcdclient.crt", "etcdclient.key", "etcdpeer1.key"] {
            std::fs::remove_file(path(&one, name)).unwrap();
        }
        refused("etcdpeer1.crt is there and");
        std::fs::remove_file(path(&one, "etcdpeer1.crt")).unwrap();
        make(one.path(), &state).unwrap();
        assert_ne!(read("etcdclient.crt"), before);
        for name in ["ca.crt", "ca.key"] {
            std::fs::remove_file(path(&one, name)).unwrap();
        }
        refused("which it comes from, is not");
    }

    #[test]
    fn who_comes_is_covered_and_the_others_keep_theirs() {
        let folder = TempDir::new().unwrap();
        let three = state("");
        make(folder.path(), &three).unwrap();
        let read = |name: &str| std::fs::read(folder.path().join(name)).unwrap();
        let names = ["etcdpeer1.crt", "etcdclient.crt", "etcdserver.crt"];
        let before = names.map(read);
        let four = state("--regions eastus,westeurope,japaneast,uksouth");
        extend(folder.path(), &three, &four).unwrap();
        let after = names.map(read);
        assert_eq!(before[..2], after[..2]);
        assert_ne!(before[2], after[2]);
        check(folder.path(), &wanted(&four)).unwrap();
    }
}
