//! Source lints that neither the compiler nor clippy can express: the layers within a crate, file
//! names, and where clocks, gRPC statuses and environment variables may be used. ARCHITECTURE.md has
//! the reasons.

use std::{
    fs,
    path::{Path, PathBuf},
};

#[path = "tidy/layers.rs"]
mod layers;

/// Modules that must produce identical state on every member.
const DETERMINISTIC: &[&str] =
    &["src/types", "src/region-policy", "src/tables", "src/state-machine"];
/// Leader-only files in those modules, which may read the clock.
const NOT_REPLICATED: &[&str] =
    &["src/tables/src/lease/expiry.rs", "src/tables/src/lease/expiry/tests.rs"];
/// Sources of nondeterminism.
const NONDETERMINISTIC: &[&str] =
    &["Instant::now", "SystemTime", "rand::", "tokio::", "env::", "HashMap", "HashSet"];

/// Restricted patterns: the pattern, the paths allowed to use it, and the error message.
const RESTRICTED: &[(&str, &[&str], &str)] = &[
    (
        "env::var",
        &["src/server/src/config", "src/cli", "src/encrypted-fs/build.rs", "src/proto/codegen"],
        "only `config` and `cli` read the environment",
    ),
    (
        "stdout()",
        &[
            "src/cli",
            "src/telemetry",
            "src/audit/src/stdout_copy",
            "src/commands/src/status",
            "src/commands/src/support_bundle",
        ],
        "use `orrery_cli::print`, which escapes control sequences",
    ),
    ("std::eprint", &[], "use the macros of `orrery_cli`, which escape control sequences"),
    ("super::super", &[], "use a `crate::` path"),
    ("FIXME", &[], "fix it, or open an issue"),
];

/// Constructors of a gRPC status.
const STATUS_CONSTRUCTORS: &[&str] = &[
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
const STATUS_FILES: [&str; 3] =
    ["src/api/src/grpc/status.rs", "src/requests/src/error/status.rs", "src/proto/src/server.rs"];
/// `member::Status` is unrelated: it is the member's own status.
const OTHER_STATUS: &str = "src/member";

const BANNED_NAMES: &[&str] = &["util", "utils", "common", "helper", "helpers", "misc"];
/// Type names, in lower case, that are metaphors or name no subject. See CONTRIBUTING.md.
const BANNED_TYPES: &str = "passage doubt fate road watchman whereabouts makings undialled \
    pictures reception shared parts told known found asked said heard trouble way door care";

#[test]
fn source_tree_is_tidy() {
    let mut errors = Vec::new();
    for dir in ["src", "tests", "benches", "fuzz/src", "xtask/src"] {
        visit(Path::new(dir), &mut |path, text| errors.extend(check(path, text)));
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

/// Returns the violations in one file, formatted as `path:line: message`.
fn check(path: &Path, text: &str) -> Vec<String> {
    let mut errors = Violations { path: path.to_owned(), text, messages: Vec::new() };
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    if BANNED_NAMES.contains(&name.as_ref()) {
        errors.add(0, format!("`{name}` is too generic; name the file after its subject"));
    }
    if !text.starts_with("//!") {
        errors.add(0, "missing module doc comment (`//! ...`)".into());
    }
    for (pos, name) in ["struct ", "enum ", "trait "].iter().flat_map(|k| segments_after(text, k)) {
        if BANNED_TYPES.split(' ').any(|banned| name.eq_ignore_ascii_case(banned)) {
            errors.add(pos, format!("`{name}`: name the type by its standard term"));
        }
    }
    if is_under(path, &["src", "tests/processes", "tests/pure", "tests/simulation"]) {
        for pos in occurrences(text, "SKIPPED") {
            errors
                .add(pos, "nextest hides this output; use `orrery_testkit::machine::skip`".into());
        }
    }
    // Tests come last in a file and are exempt from the remaining rules.
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    if path.starts_with("src") && !is_tests(path) {
        check_order(code, &mut errors);
        check_patterns(code, &mut errors);
    }
    errors.messages
}

/// Returns whether the file, or one of its ancestors, is declared as a test-only module.
fn is_tests(path: &Path) -> bool {
    let Some((name, dir)) = path.file_stem().zip(path.parent()) else { return false };
    let name = name.to_string_lossy();
    let parent = module_file(dir);
    let Ok(text) = std::fs::read_to_string(&parent) else { return name == "tests" };
    if text.contains(&format!("feature = \"test-util\"))]\npub mod {name};")) {
        return true;
    }
    let declarations = ["mod", "pub(crate) mod", "pub(super) mod"];
    let is_declared_for_tests =
        |declaration: &&str| text.contains(&format!("#[cfg(test)]\n{declaration} {name};"));
    declarations.iter().any(is_declared_for_tests) || parent != path && is_tests(&parent)
}

/// Returns the file that declares the modules in `dir`.
fn module_file(dir: &Path) -> PathBuf {
    if dir.ends_with("src") { dir.join("lib.rs") } else { dir.with_extension("rs") }
}

struct Violations<'a> {
    path: PathBuf,
    text: &'a str,
    messages: Vec<String>,
}

impl Violations<'_> {
    fn add(&mut self, pos: usize, message: String) {
        let line = self.text[..pos].matches('\n').count() + 1;
        self.messages.push(format!("{}:{line}: {message}", self.path.display()));
    }

    /// Returns the top-level module that the file belongs to.
    fn module(&self) -> String {
        let first = self.path.components().nth(3).map(|part| part.as_os_str().to_string_lossy());
        first.unwrap_or_default().trim_end_matches(".rs").to_owned()
    }
}

fn check_order(code: &str, errors: &mut Violations<'_>) {
    let is_own = |name: &str| errors.path.starts_with(format!("src/{name}"));
    let Some((name, order)) = layers::ORDERED.iter().find(|(name, _)| is_own(name)) else { return };
    let layer = |target: &str| order.split(' ').position(|name| name == target);
    let is_flat = *name == layers::FLAT;
    let module = errors.module();
    let Some(own) = layer(&module) else { return };
    let root = fs::read_to_string(format!("src/{name}/src/lib.rs")).unwrap();
    let mut names = segments_after(code, "crate::");
    if errors.path.components().count() == 4 {
        names.extend(segments_after(code, "super::"));
    }
    for (pos, name) in names {
        let target = exporter(&root, name).unwrap_or(name);
        let is_forbidden = |other| other > own || is_flat && other != own;
        if layer(target).is_some_and(is_forbidden) {
            errors.add(pos, format!("`{module}` may not import `{target}`"));
        }
    }
}

/// Returns the module that a re-exported type comes from, which determines its layer.
fn exporter<'a>(code: &'a str, name: &str) -> Option<&'a str> {
    let mut exports = code.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next());
    let has_name = |path: &&str| path.split([':', '{', ',', '}']).any(|part| part.trim() == name);
    exports.find(has_name).map(head).filter(|_| name.starts_with(char::is_uppercase))
}

fn check_patterns(code: &str, errors: &mut Violations<'_>) {
    let path = errors.path.clone();
    let is_server =
        !is_under(&path, &["src/concurrency", "src/tls", "src/commands", "src/local-cluster"]);
    if is_under(&path, DETERMINISTIC) && !is_under(&path, NOT_REPLICATED) {
        for word in NONDETERMINISTIC {
            for pos in occurrences(code, word) {
                errors.add(pos, format!("`{word}` in a module that must be deterministic"));
            }
        }
    }
    for (word, roots, message) in RESTRICTED {
        if !is_under(&path, roots) {
            for pos in occurrences(code, word) {
                errors.add(pos, format!("`{word}`: {message}"));
            }
        }
    }
    for pos in occurrences(code, "tokio::").into_iter().filter(|_| is_server) {
        let names = code[pos..].split([';', '(', '!']).next().unwrap_or_default();
        if names.contains("sync::") && !occurrences(names, "watch").is_empty() {
            errors.add(
                pos,
                "nested reads of tokio's watch deadlock; use `orrery_concurrency::watch`".into(),
            );
        }
    }
    if !is_under(&path, &STATUS_FILES) && !path.starts_with(OTHER_STATUS) {
        for constructor in STATUS_CONSTRUCTORS {
            for pos in occurrences(code, &format!("Status::{constructor}(")) {
                errors.add(pos, format!("only {} may create a status", STATUS_FILES.join(", ")));
            }
        }
    }
}

/// Returns whether `path` is one of `roots`, is inside one, or is its module file.
fn is_under(path: &Path, roots: &[&str]) -> bool {
    roots.iter().any(|place| path.starts_with(place) || path == Path::new(&format!("{place}.rs")))
}

/// Returns the offsets of `word`, skipping comments and suffixes of longer identifiers.
fn occurrences(code: &str, word: &str) -> Vec<usize> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let is_match = |pos: &usize| {
        let line = code[..*pos].rsplit('\n').next().unwrap_or_default();
        let is_suffix = word.starts_with(is_word) && code[..*pos].ends_with(is_word);
        !is_suffix && !line.trim_start().starts_with("//")
    };
    code.match_indices(word).map(|(pos, _)| pos).filter(is_match).collect()
}

/// Returns the path segments that follow `root`, including in groups (`crate::{a, b::C}`).
fn segments_after<'a>(code: &'a str, root: &str) -> Vec<(usize, &'a str)> {
    let mut names = Vec::new();
    for pos in occurrences(code, root) {
        let rest = &code[pos + root.len()..];
        match rest.strip_prefix('{') {
            Some(group) => names.extend(heads(group).into_iter().map(|name| (pos, name))),
            None => names.push((pos, head(rest))),
        }
    }
    names
}

/// Returns the first segment of each path in a `use` group.
fn heads(group: &str) -> Vec<&str> {
    let (mut names, mut depth, mut start) = (Vec::new(), 0, 0);
    for (pos, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                names.push(head(group[start..pos].trim()));
                start = pos + 1;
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

fn visit(dir: &Path, check: &mut dyn FnMut(&Path, &str)) {
    let Ok(entries) = fs::read_dir(dir) else { return };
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

#[cfg(test)]
#[path = "tidy/advice.rs"]
mod advice;

#[cfg(test)]
#[path = "tidy/profile.rs"]
mod profile;
