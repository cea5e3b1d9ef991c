//! Generates `docs/reference/flags.md` from the flag tables.

use super::{
    Features, Gate,
    flags::{self, Effect, Flag, Kind},
    help::SECTIONS,
    removed::{REMOVED, Successor},
};

const INTRODUCTION: &str = "\
# Flags

These flags configure a member; [commands](commands.md) have their own options. Set either a flag
or its environment variable: as in etcd, setting both is an error. For durations and sizes, see the
[command-line conventions](command-line.md).

*Origin* says whether a flag is etcd's or Orrery's own. Flags marked *no effect* are accepted so
that existing etcd configurations keep working. `--help` lists the flags, and `--version` prints
the version.

## Configuration file

`--config-file FILE` (or `ETCD_CONFIG_FILE`) reads the settings from a YAML file in etcd's format.
etcd's flags and their variables are then ignored, as in etcd. Orrery's own still apply, and must
not differ from the file. A duration without a unit is in nanoseconds.
";

const FLAGS: &str = "\
| Flag and environment variable | Type | Default | Origin | Description |
| --- | --- | --- | --- | --- |
";

const GATES: &str = "
## Feature gates

Set etcd's feature gates with `--feature-gates Name=true,Name=false`. `AllAlpha` and `AllBeta` set
all gates of a stage that are not listed explicitly.

| Gate | Stage | Default | Has an effect in Orrery |
| --- | --- | --- | --- |
";

const REMOVED_FLAGS: &str = "
## Removed flags

Orrery still accepts these flags from older etcd releases. The value applies to the successor, if
there is one.

| Flag | Successor |
| --- | --- |
";

/// Returns the flag reference as Markdown. `etcd_flags` names the flags that etcd also has.
pub fn flag_reference(etcd_flags: &[&str]) -> String {
    let mut page = INTRODUCTION.to_owned();
    for (section, heading) in SECTIONS {
        page += &format!("\n## {heading}\n\n{FLAGS}");
        let flags = flags::all().filter(|flag| flag.section == section);
        page.extend(flags.map(|flag| row(flag, etcd_flags)));
    }
    page += GATES;
    for &gate in Gate::ALL {
        let default = Features::default().is_on(gate);
        let effect = if gate.has_effect() { "yes" } else { "no" };
        page += &format!("| `{}` | {:?} | `{default}` | {effect} |\n", gate.name(), gate.stage());
    }
    page += REMOVED_FLAGS;
    for removed in REMOVED {
        let successor = match removed.successor {
            Successor::Nothing => "none".to_owned(),
            Successor::Flag(name) => format!("`--{name}`"),
            Successor::Gate(gate) => format!("feature gate `{}`", gate.name()),
        };
        page += &format!("| `--{}` | {successor} |\n", removed.flag.name);
    }
    page
}

fn row(flag: &Flag, etcd_flags: &[&str]) -> String {
    let Flag { name, default, .. } = flag;
    let variable = flag.env_var();
    let kind = match flag.kind {
        _ if flag.is_size() => "size",
        Kind::Text | Kind::Label | Kind::Role | Kind::Any => "string",
        Kind::Bool => "boolean",
        Kind::Uint | Kind::Uint32 | Kind::Int => "integer",
        Kind::Duration => "duration",
        Kind::Urls | Kind::Origins => "URLs",
        Kind::List | Kind::Gates => "list",
        Kind::Choice(values) | Kind::Choices(values) => &format!("`{}`", values.join("`, `")),
    };
    let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
    let origin = if etcd_flags.contains(name) { "etcd" } else { "Orrery" };
    let effect = if flag.effect == Effect::Inert { ", no effect" } else { "" };
    let help = flag.help.replace('|', "\\|").replace('<', "\\<");
    format!("| `--{name}` `{variable}` | {kind} | {default} | {origin}{effect} | {help} |\n")
}
