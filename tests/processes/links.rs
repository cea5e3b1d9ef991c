//! Checks that the links, pages, flags and make targets named in the documentation exist.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

/// Flags of other programs that the manual mentions, and the placeholder `--flag`.
const FOREIGN_FLAGS: &str = "\
    --build --check --count-only --datastore-cafile --datastore-certfile --datastore-endpoint \
    --datastore-keyfile --detach --discovery --etcd-image --etcd-servers --etcd-servers-overrides \
    --flag --git --install --interactive --kubeconfig --learner --locked --no-block --no-password \
    --now --peer-urls --physical --profile --raw --set --tag --wait --wait-for-jobs --cascade \
    --filename --patch --prune --reuse-values --selector --skip-tests --slurpfile --values \
    --atomic --rollback-on-failure";
const ALERTS: &str = "deploy/prometheus/alerts.yml";
const COMMAND_PAGES: &str = "docs/reference/commands/";

/// File contents by path. Binary files are empty.
type Files = BTreeMap<String, String>;

fn tracked_files() -> Files {
    let output = Command::new("git").arg("ls-files").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let paths = str::from_utf8(&output.stdout).unwrap().lines();
    let paths = paths.filter(|path| Path::new(path).exists() && *path != file!());
    paths.map(|path| (path.to_owned(), fs::read_to_string(path).unwrap_or_default())).collect()
}

/// Splits `text` into runs of letters, digits and `extra` characters.
fn words<'a>(text: &'a str, extra: &str) -> impl Iterator<Item = &'a str> {
    text.split(move |c: char| !c.is_alphanumeric() && !extra.contains(c))
}

/// Returns the lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// Returns whether `link`, relative to the file `from`, names an existing path and heading.
fn resolves(from: &str, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let path = if path.is_empty() { from.into() } else { Path::new(from).with_file_name(path) };
    let text = fs::read_to_string(&path).unwrap_or_default().to_lowercase();
    let slug = |line| words(line, " -_").collect::<String>().trim().replace(' ', "-");
    let mut headings = prose(&text).filter(|line| line.starts_with('#'));
    path.exists() && (anchor.is_empty() || headings.any(|line| slug(line) == anchor))
}

/// Returns the broken references of one file.
fn broken<'a>(files: &Files, path: &'a str, text: &'a str) -> Vec<&'a str> {
    if !path.ends_with(".md") {
        let paths = words(text, "/.#-_").map(|word| word.trim_matches(['.', '/']));
        let pages = paths.filter(|word| word.starts_with("docs/") && word.contains(".md"));
        // A YAML alias reuses the annotations of an alert that is checked itself.
        let alerts = text.split("- alert: ").skip(1).filter(|r| !r.contains("annotations: *"));
        let alerts = alerts.filter(|rule| path == ALERTS && !rule.contains(" runbook: docs/"));
        return pages.filter(|page| !resolves("", page)).chain(alerts).collect();
    }
    let links = prose(text).flat_map(|line| line.split("](").skip(1));
    let mut broken: Vec<_> = links.filter_map(|rest| rest.split([')', ' ']).next()).collect();
    broken.retain(|link| !link.contains(':') && !resolves(path, link));
    // The pages of commands have a generated index.
    let is_exempt = path == "docs/README.md" || path.starts_with(COMMAND_PAGES);
    let page = path.strip_prefix("docs/").filter(|_| !is_exempt);
    broken.extend(page.filter(|page| !files["docs/README.md"].contains(&format!("]({page})"))));
    if path == "README.md" || path.starts_with("docs/") {
        let pages = files.iter().filter(|(path, _)| defines_flags(path));
        let mut known: Vec<_> = pages.flat_map(|(_, page)| words(page, "-")).collect();
        known.extend(FOREIGN_FLAGS.split(' '));
        let flags = words(text, "-").filter(|word| word.starts_with("--") && !word.ends_with('-'));
        broken.extend(flags.filter(|flag| !known.contains(flag)));
        // Both inline code and code blocks follow an odd number of backticks.
        let calls = text.split('`').skip(1).step_by(2).flat_map(|code| code.split("make ").skip(1));
        let targets = calls.filter_map(|rest| words(rest, "-").next());
        broken.extend(targets.filter(|target| !is_make_target(files, target)));
    }
    broken
}

fn defines_flags(path: &str) -> bool {
    ["docs/reference/flags.md", "docs/reference/commands.md"].contains(&path)
        || path.starts_with(COMMAND_PAGES)
}

fn is_make_target(files: &Files, target: &str) -> bool {
    let sources = files.iter().filter(|(path, _)| path.starts_with("xtask/src/"));
    let mut definitions = sources.flat_map(|(_, text)| text.split("task(").skip(1));
    let name = format!("\"{target}\",");
    target == "help" || definitions.any(|rest| rest.trim_start().starts_with(&name))
}

#[test]
fn documentation_has_no_broken_references() {
    let files = tracked_files();
    let results = files.iter().map(|(path, text)| (path, broken(&files, path, text)));
    let failures: BTreeMap<_, _> = results.filter(|(_, broken)| !broken.is_empty()).collect();
    assert!(failures.is_empty(), "dead references, unlisted pages or no runbook: {failures:#?}");
}

#[test]
fn detects_each_kind_of_broken_reference() {
    let files = tracked_files();
    for (path, text, expected) in [
        ("docs/README.md", "[a](../README.md) [b](nope.md)", "nope.md"),
        ("docs/README.md", "[a](#get-started) [b](#nope)", "#nope"),
        ("src/main.rs", "See docs/README.md and docs/nope.md.", "docs/nope.md"),
        (ALERTS, "- alert: A\n runbook: docs/README.md#nope", "docs/README.md#nope"),
        (ALERTS, "- alert: NoRunbook", "NoRunbook"),
        ("docs/unlisted.md", "", "unlisted.md"),
        ("README.md", "`orrery --name a --nope`", "--nope"),
        ("README.md", "`make docs`\n```sh\nmake nope\n```", "nope"),
    ] {
        assert_eq!(broken(&files, path, text), [expected]);
    }
}
