//! The stored profile applies to the release build; see deploy/pgo.

use std::{fs, path::Path, process::Command};

/// Returns the arguments that the compiler wrapper passes on for a version of a package.
fn wrapped(package: &str, version: &str) -> String {
    let output = Command::new("deploy/pgo/rustc.sh")
        .args(["echo", "-C", &format!("metadata=hash-of-{version}"), "--emit=metadata"])
        .env("CARGO_PKG_NAME", package)
        .env("CARGO_PKG_VERSION", version)
        .env("CARGO_PKG_VERSION_MINOR", version.split('.').nth(1).unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn pinned_toolchain_has_a_profile() {
    let toolchain = fs::read_to_string("rust-toolchain.toml").unwrap();
    let channel = toolchain.lines().find_map(|line| line.strip_prefix("channel = ")).unwrap();
    let version = channel.trim_matches('"');
    let profile = format!("deploy/pgo/rust-{version}-x86_64-unknown-linux-gnu.profdata.xz");
    assert!(Path::new(&profile).exists(), "{profile} is missing; run `make profile`");
}

#[test]
fn symbol_names_differ_only_between_crates_that_one_program_can_contain() {
    assert_eq!(wrapped("tokio", "1.54.0"), "-C metadata=tokio-1 --emit=metadata\n");
    for (package, versions, is_same) in [
        ("orrery", ["0.2.0", "0.3.0"], true),
        ("orrery-raft", ["0.2.0", "1.0.0"], true),
        ("tokio", ["1.54.0", "1.55.1"], true),
        ("rand", ["0.9.1", "0.9.2"], true),
        ("rand", ["0.9.1", "0.10.0"], false),
        ("syn", ["2.0.1", "3.0.1"], false),
        ("early", ["0.0.1", "0.0.2"], false),
    ] {
        let [first, second] = versions.map(|version| wrapped(package, version));
        assert_eq!(first == second, is_same, "{first} {second}");
    }
}
