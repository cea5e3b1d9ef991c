//! Links the functions that a running member uses next to each other in release builds.
//!
//! Linux maps at least 64 KiB around each page fault, so scattered functions keep most of the
//! binary resident. The list affects only the order: an outdated one costs memory, nothing else.

use std::{collections::BTreeSet, env, error::Error, fs, path::Path};

/// Prefixes of symbol names, from `record.py`.
const FUNCTIONS: &str = "deploy/layout/functions.txt";

/// Names a file with further symbols. A profile changes which functions are inlined, so
/// `deploy/pgo/build.sh` lists those that ran during its training.
const PROFILED_VARIABLE: &str = "ORRERY_PROFILED_FUNCTIONS";

/// Writes the linker script, and passes it to the linker.
pub(crate) fn link_in_order() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={FUNCTIONS}");
    println!("cargo::rerun-if-env-changed={PROFILED_VARIABLE}");
    // lld and GNU ld support `INSERT`. A linker that the user chose, such as mold, may not.
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS")?;
    let has_own_linker = env::var_os("RUSTC_LINKER").is_some()
        || ["fuse-ld", "ld-path", "linker="].iter().any(|flag| flags.contains(flag));
    let is_linux = env::var("CARGO_CFG_TARGET_OS")? == "linux";
    if env::var("PROFILE")? != "release" || !is_linux || has_own_linker {
        return Ok(());
    }
    let list = fs::read_to_string(FUNCTIONS)?;
    let prefixes = || list.lines().filter(|line| !line.starts_with('#'));
    // Only a hash distinguishes the instances of a generic function, and it changes with the
    // dependencies. The other instances follow, so that part of the gain outlasts an upgrade.
    let generic = patterns(prefixes().filter_map(without_hash));
    let profiled = env::var_os(PROFILED_VARIABLE).map(fs::read_to_string).transpose()?;
    let used = patterns(prefixes().chain(profiled.iter().flat_map(|list| list.lines())));
    let sections = format!("*(.text.hot*) *(.text.startup* {used}) *({generic})");
    let script = format!("SECTIONS {{ .text.used : {{ {sections} }} }} INSERT BEFORE .text;");
    let path = Path::new(&env::var("OUT_DIR")?).join("layout.ld");
    fs::write(&path, script)?;
    println!("cargo::rustc-link-arg-bins=-T{}", path.display());
    Ok(())
}

/// Removes the hash of a Rust symbol, if the prefix reaches into it.
fn without_hash(prefix: &str) -> Option<&str> {
    let name = prefix.trim_end_matches(|c: char| c.is_ascii_hexdigit());
    name.ends_with("17h").then_some(name)
}

/// Returns the patterns for the sections of all functions that have one of the prefixes.
fn patterns<'a>(prefixes: impl Iterator<Item = &'a str>) -> String {
    let patterns = prefixes.map(|prefix| format!(".text.{prefix}* .text.unlikely.{prefix}*\n"));
    patterns.collect::<BTreeSet<_>>().into_iter().collect()
}
