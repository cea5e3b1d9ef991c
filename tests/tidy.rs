//! Source lints that the compiler does not enforce: layering, size limits, file names, and where
//! clocks, gRPC statuses and environment variables may be used. See ARCHITECTURE.md for the
//! reasons.

use std::{
    fs,
    path::{Path, PathBuf},
};

#[path = "tidy/layers.rs"]
mod layers;

use layers::{ALL, FLOORS, LAYERS, LOWER};

/// Modules that must produce identical state on every member.
const DETERMINISTIC: &[&str] = &[
    "types",
    "membership",
    "lease",
    "mvcc",
    "auth",
    "alarm",
    "migration",
    "region",
    "state_machine",
];
/// Leader-only files in those modules, which may read the clock.
const NOT_REPLICATED: &[&str] = &["src/server/lease/expiry.rs", "src/server/lease/expiry/tests.rs"];
/// Sources of nondeterminism.
const NONDETERMINISTIC: &[&str] =
    &["Instant::now", "SystemTime", "rand::", "tokio::", "env::", "HashMap", "HashSet"];

/// Restricted patterns: the pattern, the paths allowed to use it, and the error message.
const PLACES: &[(&str, &[&str], &str)] = &[
    ("rocksdb::", &["src/server/storage"], "only `storage` may use RocksDB"),
    // The log filter refers to openraft's log targets, not its types.
    ("openraft::", &["src/server/raft", "src/base/telemetry.rs"], "only `raft` may use openraft"),
    (
        "env::",
        &["src/server/config", "src/base/tool"],
        "only `config` and `tool` read the environment",
    ),
    ("super::super", &[], "use a `crate::` path"),
    ("#[allow(", &[], "use `#[expect(..., reason = \"...\")]` instead"),
    (
        ".unwrap()",
        &[],
        "outside tests, return the error or use `expect` with a reason",
    ),
    ("FIXME", &[], "fix it, or open an issue"),
    ("dbg!", &[], "remove before committing"),
    ("todo!", &[], "remove before committing"),
];

/// Constructors of a gRPC status.
const STATUS: &[&str] = &[
    "new",
    "cancelled",
    "unknown",
    "invalid_argument",
    "deadline_exceeded",
    "not_found",
    "already_exists",
    "permission_denied",
    "resource_exhausted",
    "failed_precondition",
    "aborted",
    "out_of_range",
    "unimplemented",
    "internal",
    "unavailable",
    "data_loss",
    "unauthenticated",
    "with_details",
    "with_metadata",
    "from_error",
];
const STATUS_FILE: &str = "src/server/grpc/status.rs";
/// `node::Status` is unrelated: it is the member's own status.
const OTHER_STATUS: &str = "src/server/node";

const BANNED_NAMES: &[&str] = &["util", "utils", "common", "helper", "helpers", "misc", "mod"];
const FILE_LINES_MAX: usize = 500;
const FUNCTION_LINES_MAX: usize = 70;
const LINE_COLUMNS_MAX: usize = 100;

#[test]
fn the_house_is_tidy() {
    let mut faults = Vec::new();
    for folder in ["src", "tests", "benches", "fuzz/src"] {
        visit(Path::new(folder), &mut |path, text| faults.extend(check(path, text)));
    }
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

/// Returns the violations in one file, formatted as `path:line: message`.
fn check(path: &Path, text: &str) -> Vec<String> {
    let mut faults = Faults { path: path.to_owned(), text, found: Vec::new() };
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    if BANNED_NAMES.contains(&name.as_ref()) {
        faults.add(0, format!("`{name}` is too generic; name the file after its subject"));
    }
    if !text.starts_with("//!") {
        faults.add(0, "missing module doc comment (`//! ...`)".into());
    }
    if text.lines().count() > FILE_LINES_MAX {
        faults.add(0, format!("over {FILE_LINES_MAX} lines; split the file"));
    }
    check_lines(text, &mut faults);
    check_functions(text, &mut faults);
    // Tests come last in a file and are exempt from the remaining rules.
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    if path.starts_with("src") && !is_tests(path) {
        check_layers(code, &mut faults);
        check_floors(code, &mut faults);
        check_words(code, &mut faults);
    }
    faults.found
}

/// Returns whether the file, or one of its ancestors, is declared as a test-only module.
fn is_tests(path: &Path) -> bool {
    let Some((name, folder)) = path.file_stem().zip(path.parent()) else { return false };
    let name = name.to_string_lossy();
    let parent = folder.with_extension("rs");
    let Ok(text) = std::fs::read_to_string(&parent) else { return name == "tests" };
    let declarations = ["mod", "pub(crate) mod", "pub(super) mod"];
    let is_declared_for_tests =
        |declaration: &&str| text.contains(&format!("#[cfg(test)]\n{declaration} {name};"));
    declarations.iter().any(is_declared_for_tests) || is_tests(&parent)
}

struct Faults<'a> {
    path: PathBuf,
    text: &'a str,
    found: Vec<String>,
}

impl Faults<'_> {
    fn add(&mut self, at: usize, what: String) {
        let line = self.text[..at].matches('\n').count() + 1;
        self.found.push(format!("{}:{line}: {what}", self.path.display()));
    }

    /// Returns the top-level module that the file belongs to.
    fn module(&self) -> String {
        let first = self.path.components().nth(2).map(|part| part.as_os_str().to_string_lossy());
        first.unwrap_or_default().trim_end_matches(".rs").to_owned()
    }
}

fn check_lines(text: &str, faults: &mut Faults<'_>) {
    let mut at = 0;
    for line in text.lines() {
        // String literals are exempt, so that expected messages can stay on one line.
        let is_text = line.contains('"');
        if line.chars().count() > LINE_COLUMNS_MAX && !is_text {
            faults.add(at, format!("over {LINE_COLUMNS_MAX} columns"));
        }
        at += line.len() + 1;
    }
}

/// Measures each function from `fn` to the closing brace that rustfmt puts at the same indentation.
fn check_functions(text: &str, faults: &mut Faults<'_>) {
    let lines: Vec<&str> = text.lines().collect();
    let mut at = 0;
    for (number, line) in lines.iter().enumerate() {
        let indent = &line[..line.len() - line.trim_start().len()];
        if starts_function(line.trim_start()) {
            let end = format!("{indent}}}");
            let length = lines[number..].iter().position(|line| *line == end);
            // A declaration without a body has no closing brace of its own.
            let is_declared = lines[number..]
                .iter()
                .take_while(|line| !line.ends_with('{'))
                .any(|line| line.ends_with(';'));
            if !is_declared && length.is_some_and(|length| length + 1 > FUNCTION_LINES_MAX) {
                faults.add(at, format!("a function over {FUNCTION_LINES_MAX} lines"));
            }
        }
        at += line.len() + 1;
    }
}

fn starts_function(line: &str) -> bool {
    let mut rest = line;
    loop {
        let words = ["pub(crate) ", "pub(super) ", "pub ", "const ", "async ", "unsafe "];
        match words.iter().find_map(|word| rest.strip_prefix(word)) {
            Some(after) => rest = after,
            None => return rest.starts_with("fn "),
        }
    }
}

fn check_layers(code: &str, faults: &mut Faults<'_>) {
    let module = faults.module();
    if !["src/base", "src/server"].iter().any(|layered| faults.path.starts_with(layered)) {
        return;
    }
    let layer = |wanted: &str| LAYERS.iter().position(|(name, _)| *name == wanted);
    let Some(own) = layer(&module) else {
        let what = format!("`{module}` has no layer: add it to LAYERS and ARCHITECTURE.md");
        return faults.add(0, what);
    };
    for (at, target) in imports(code) {
        // Only modules have layers; types defined in lib.rs do not.
        let Some(other) = layer(target) else { continue };
        let allowed = match LAYERS[own].1 {
            ALL => true,
            LOWER => other < own,
            may_import => may_import.contains(&target),
        };
        if other != own && !allowed {
            faults.add(at, format!("`{module}` may not import `{target}`"));
        }
    }
}

fn check_floors(code: &str, faults: &mut Faults<'_>) {
    let Ok(inside) = faults.path.strip_prefix("src/server/node") else { return };
    let first = inside.components().next().map(|part| part.as_os_str().to_string_lossy());
    let floor = |wanted: &str| FLOORS.iter().position(|name| *name == wanted);
    let Some(own) = floor(first.unwrap_or_default().trim_end_matches(".rs")) else { return };
    let node = fs::read_to_string("src/server/node.rs").unwrap();
    let mut named = named_after(code, "node::");
    if inside.components().count() == 1 {
        named.extend(named_after(code, "super::"));
    }
    for (at, name) in named {
        let target = exporter(&node, name).unwrap_or(name);
        if floor(target).is_some_and(|other| other > own) {
            faults.add(at, format!("`{}` is below `{target}`, and may not import it", FLOORS[own]));
        }
    }
}

/// Returns the module that a re-exported type comes from, which determines its layer.
fn exporter<'a>(code: &'a str, name: &str) -> Option<&'a str> {
    let mut exports = code.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next());
    let has_it = |path: &&str| path.split([':', '{', ',', '}']).any(|part| part.trim() == name);
    exports.find(has_it).map(head).filter(|_| name.starts_with(char::is_uppercase))
}

fn check_words(code: &str, faults: &mut Faults<'_>) {
    let path = faults.path.clone();
    let module = faults.module();
    let is_tool = path.starts_with("src/tools");
    if DETERMINISTIC.contains(&module.as_str()) && !is_tool && !is_at(&path, NOT_REPLICATED) {
        for word in NONDETERMINISTIC {
            for at in occurrences(code, word) {
                faults.add(at, format!("`{word}` in a module that must be deterministic"));
            }
        }
    }
    for (word, places, what) in PLACES {
        if !is_at(&path, places) {
            for at in occurrences(code, word) {
                faults.add(at, format!("`{word}`: {what}"));
            }
        }
    }
    for at in occurrences(code, "tokio::").into_iter().filter(|_| path.starts_with("src/server")) {
        let names = code[at..].split([';', '(', '!']).next().unwrap_or_default();
        if names.contains("sync::") && !occurrences(names, "watch").is_empty() {
            faults
                .add(at, "nested reads of tokio's watch deadlock; use `base::sync::watch`".into());
        }
    }
    if !is_at(&path, &[STATUS_FILE, OTHER_STATUS]) {
        for constructor in STATUS {
            for at in occurrences(code, &format!("Status::{constructor}(")) {
                faults.add(at, format!("only {STATUS_FILE} may create a status"));
            }
        }
    }
}

/// Returns whether `path` is one of `roots`, is inside one, or is its module file.
fn is_at(path: &Path, places: &[&str]) -> bool {
    places.iter().any(|place| path.starts_with(place) || path == Path::new(&format!("{place}.rs")))
}

/// Returns the offsets of `word`, skipping comments and suffixes of longer identifiers.
fn occurrences(code: &str, word: &str) -> Vec<usize> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let stands = |at: &usize| {
        let line = code[..*at].rsplit('\n').next().unwrap_or_default();
        let is_end = word.starts_with(is_word) && code[..*at].ends_with(is_word);
        !is_end && !line.trim_start().starts_with("//")
    };
    code.match_indices(word).map(|(at, _)| at).filter(stands).collect()
}

/// Returns the references to workspace modules, with their offsets.
fn imports(code: &str) -> Vec<(usize, &str)> {
    ["crate::", "base::"].iter().flat_map(|root| named_after(code, root)).collect()
}

/// Returns the path segments that follow `root`, including in groups (`crate::{a, b::C}`).
fn named_after<'a>(code: &'a str, root: &str) -> Vec<(usize, &'a str)> {
    let mut found = Vec::new();
    for at in occurrences(code, root) {
        let rest = &code[at + root.len()..];
        match rest.strip_prefix('{') {
            Some(group) => found.extend(heads(group).into_iter().map(|name| (at, name))),
            None => found.push((at, head(rest))),
        }
    }
    found
}

/// Returns the first segment of each path in a `use` group.
fn heads(group: &str) -> Vec<&str> {
    let (mut names, mut depth, mut start) = (Vec::new(), 0, 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                names.push(head(group[start..at].trim()));
                start = at + 1;
                if c == '}' {
                    break;
                }
            }
            '}' => depth -= 1,
            _ => (),
        }
    }
    names.retain(|name| !name.is_empty()); // a trailing comma
    names
}

fn head(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

fn visit(folder: &Path, check: &mut dyn FnMut(&Path, &str)) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            visit(&path, check);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            check(&path, &fs::read_to_string(&path).unwrap());
        }
    }
}

#[cfg(test)]
#[path = "tidy/tests.rs"]
mod tests;

#[cfg(test)]
#[path = "tidy/edge.rs"]
mod edge;
