//! Links the functions that ran during a profile's training next to each other.
//!
//! Linux maps at least 64 KiB around each page fault, so scattered functions keep most of the
//! binary resident. The compiler groups only the hottest ones by itself.

use std::{env, error::Error, fs, path::Path};

/// Names a file with one symbol per line. `make build` derives it from the profile.
const FUNCTIONS_VARIABLE: &str = "ORRERY_PROFILED_FUNCTIONS";

/// Writes the linker script and passes it to the linker, if the build has a profile.
///
/// # Errors
/// Fails if the list of functions cannot be read, or the script cannot be written.
pub(crate) fn export() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed={FUNCTIONS_VARIABLE}");
    let Some(functions) = env::var_os(FUNCTIONS_VARIABLE) else { return Ok(()) };
    // lld and GNU ld support `INSERT`. A linker that the user chose, such as mold, may not.
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS")?;
    if env::var_os("RUSTC_LINKER").is_some()
        || ["fuse-ld", "ld-path", "linker="].iter().any(|flag| flags.contains(flag))
    {
        return Ok(());
    }
    // Link-time optimization appends a number to the names of duplicates.
    let sections = |name| format!(".text.{name}* .text.unlikely.{name}*\n");
    let used: String = fs::read_to_string(functions)?.lines().map(sections).collect();
    let sections = format!("*(.text.hot*) *(.text.startup* {used})");
    let script = format!("SECTIONS {{ .text.used : {{ {sections} }} }} INSERT BEFORE .text;");
    let path = Path::new(&env::var("OUT_DIR")?).join("order.ld");
    fs::write(&path, script)?;
    println!("cargo::rustc-link-arg-bins=-T{}", path.display());
    Ok(())
}
