//! The CycloneDX SBOM: the binary's crates, the C and C++ libraries that those compile in, and the
//! image's Debian files and Go modules.

use std::{collections::BTreeSet, path::Path};

use anyhow::Context;
use serde_json::{Value, json};
use xshell::{Shell, cmd};

use super::{Architecture, architecture::packages_in, archive};
use crate::{optimised::rustc_detail, rocksdb::crate_dir};

/// A library of the release.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
struct Component {
    /// The type and namespace of its package URL.
    origin: String,
    name: String,
    version: String,
    /// An SPDX expression, or empty.
    licence: String,
    /// The vendor and product of its CPE.
    product: Option<&'static str>,
}

impl Component {
    fn new(origin: &str, name: &str, version: &str) -> Component {
        let [origin, name, version] = [origin, name, version].map(str::to_owned);
        Component { origin, name, version, ..Component::default() }
    }

    fn to_json(&self) -> Value {
        let Component { origin, name, version, licence, product } = self;
        let encoded = version.replace('+', "%2B").replace(':', "%3A");
        let url = format!("pkg:{origin}/{name}@{encoded}");
        let mut json = json!({
            "type": "library", "bom-ref": url, "purl": url, "name": name, "version": version,
        });
        if !licence.is_empty() {
            let alternatives = Vec::from_iter(licence.split('/').map(str::trim));
            json["licenses"] = json!([{"expression": alternatives.join(" OR ")}]);
        }
        if let Some(product) = product {
            json["cpe"] = json!(format!("cpe:2.3:a:{product}:{version}:*:*:*:*:*:*:*"));
        }
        json
    }
}

/// Returns the SBOM of the server that reports `versions`, and of `etcdctl`.
pub(super) fn of(
    sh: &Shell,
    arch: &Architecture,
    versions: &Value,
    etcdctl: &Path,
) -> anyhow::Result<Value> {
    let triple = arch.triple();
    let tree = cmd!(sh, "cargo tree --locked --package orrery --target {triple} --prefix none");
    let tree = tree.args(["--edges", "normal,no-proc-macro", "--format", "{p}|{l}"]).read()?;
    let mut components = Vec::from_iter(BTreeSet::from_iter(tree.lines().filter_map(parse_crate)));
    components.extend(compiled_in(sh, &components)?);
    components.extend(debian_packages(sh, arch)?);
    components.extend(cmd!(sh, "go version -m {etcdctl}").read()?.lines().filter_map(parse_module));
    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": archive::timestamp(sh)?,
            "component": {
                "type": "application",
                "name": "orrery",
                "version": versions["version"],
                "licenses": [{"expression": "Apache-2.0"}],
                "properties": [{"name": "commit", "value": versions["commit"].as_str().unwrap_or("")}],
            },
        },
        "components": Vec::from_iter(components.iter().map(Component::to_json)),
    }))
}

/// Parses a line of `cargo tree`. The workspace's crates are not components.
fn parse_crate(line: &str) -> Option<Component> {
    let (package, licence) = line.trim_end_matches(" (*)").split_once('|')?;
    let mut words = package.split(' ');
    let name = words.next().filter(|name| !name.starts_with("orrery"))?;
    let version = words.next()?.strip_prefix('v')?;
    Some(Component { licence: licence.to_owned(), ..Component::new("cargo", name, version) })
}

/// Parses a line of `go version -m`.
fn parse_module(line: &str) -> Option<Component> {
    if let Some((_, version)) = line.rsplit_once(": go") {
        return Some(Component::new("golang", "stdlib", version));
    }
    match Vec::from_iter(line.split_whitespace())[..] {
        ["mod" | "dep", name, version, ..] => Some(Component::new("golang", name, version)),
        _ => None,
    }
}

/// Returns the libraries that `crates` compile in, and Rust's own.
fn compiled_in(sh: &Shell, crates: &[Component]) -> anyhow::Result<[Component; 5]> {
    let bundled = |name: &str| {
        let found = crates.iter().find(|it| it.name == name);
        let version = found.and_then(|it| bundled_version(&it.version));
        version.with_context(|| format!("no version of {name} among the dependencies"))
    };
    let header = crate_dir(sh, "aws-lc-sys")?.join("aws-lc/include/openssl/base.h");
    let header = sh.read_file(header)?;
    let aws_lc = header.split("define AWSLC_VERSION_NUMBER_STRING \"").nth(1);
    let aws_lc = aws_lc.and_then(|rest| rest.split('"').next()).context("no version of AWS-LC")?;
    let rust = rustc_detail(sh, "release")?;
    let libraries = [
        (
            "facebook",
            "rocksdb",
            bundled("librocksdb-sys")?,
            "Apache-2.0 OR GPL-2.0-only",
            "facebook:rocksdb",
        ),
        ("aws", "aws-lc", aws_lc, "ISC AND (Apache-2.0 OR ISC) AND OpenSSL", "amazon:aws-lc"),
        (
            "jemalloc",
            "jemalloc",
            bundled("tikv-jemalloc-sys")?,
            "BSD-2-Clause",
            "jemalloc:jemalloc",
        ),
        ("lz4", "lz4", bundled("lz4-sys")?, "BSD-2-Clause", "lz4_project:lz4"),
        ("rust-lang", "rust", &rust, "MIT OR Apache-2.0", "rust-lang:rust"),
    ];
    Ok(libraries.map(|(owner, name, version, licence, product)| Component {
        licence: licence.to_owned(),
        product: Some(product),
        ..Component::new(&format!("github/{owner}"), name, version)
    }))
}

/// Returns the library's version, which most -sys crates have in their build metadata.
fn bundled_version(of_crate: &str) -> Option<&str> {
    let metadata = of_crate.split_once('+')?.1.trim_start_matches("lz4-");
    metadata.split('-').next()
}

fn debian_packages(sh: &Shell, arch: &Architecture) -> anyhow::Result<Vec<Component>> {
    let show = |program| sh.cmd(program).args(["--show", "--showformat=${Package} ${Version}\n"]);
    let mut lines = vec![show("dpkg-query").arg("ca-certificates").read()?];
    if let Some(sysroot) = &arch.sysroot {
        for package in packages_in(sh, sysroot)? {
            lines.push(show("dpkg-deb").arg(package).read()?);
        }
    } else {
        for name in ["libc6", "libgcc-s1", "libstdc++6"] {
            lines.push(show("dpkg-query").arg(format!("{name}:{}", arch.debian)).read()?);
        }
    }
    let packages = lines.iter().filter_map(|line| line.split_once(' '));
    Ok(packages.map(|(name, version)| Component::new("deb/debian", name, version)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_a_crate() {
        let line = "lz4-sys v1.11.1+lz4-1.10.0|MIT/Apache-2.0 (*)";
        let json = parse_crate(line).unwrap().to_json();
        assert_eq!(json["purl"], "pkg:cargo/lz4-sys@1.11.1%2Blz4-1.10.0");
        assert_eq!(json["licenses"][0]["expression"], "MIT OR Apache-2.0");
        assert_eq!(parse_crate("orrery-api v0.3.0 (/src/api)|Apache-2.0"), None);
    }

    #[test]
    fn finds_the_versions_of_bundled_libraries() {
        assert_eq!(bundled_version("0.19.0+11.8.1"), Some("11.8.1"));
        assert_eq!(bundled_version("1.11.1+lz4-1.10.0"), Some("1.10.0"));
        assert_eq!(bundled_version("0.6.1+5.3.0-1-ge13ca99"), Some("5.3.0"));
        assert_eq!(bundled_version("0.6.1"), None);
    }
}
