//! Every finding of `orrery status` is documented, and a scenario follows its advice.

use std::{collections::BTreeSet, fs};

/// Findings without a scenario, and the reason.
const EXEMPT: [(&str, &str); 6] = [
    ("leader-changed", "it reports an event, and gives no advice"),
    ("endpoint-unreachable", "it describes the observer's network, and gives no advice"),
    (
        "leader-changes",
        "the advice is to investigate, and the finding lasts 15 minutes after a fix",
    ),
    ("clocks-differ", "`timedatectl` would change the test host's clock and contact a time server"),
    ("member-behind", "the advice is to wait; `cluster::catch_up` shows that members catch up"),
    ("member-unwanted", "the advice is to wait; `cluster::wanted_members` shows the removal"),
];

/// Returns the variants of `orrery_diagnosis::Code` as they are serialized.
fn codes() -> BTreeSet<String> {
    let source = fs::read_to_string("src/diagnosis/src/code.rs").unwrap();
    let variants = source.lines().filter_map(|line| line.strip_prefix("    ")?.strip_suffix(','));
    let letter = |c: char| if c.is_uppercase() { format!("-{c}") } else { c.to_string() };
    variants.map(|name| String::from_iter(name.chars().map(letter))[1..].to_lowercase()).collect()
}

/// Returns the codes for which a script waits with `found`, and later with `resolved`.
fn followed(script: &str) -> BTreeSet<String> {
    let (mut found, mut followed) = (BTreeSet::new(), BTreeSet::new());
    for line in script.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["found", code, ..] => drop(found.insert(code)),
            ["resolved", ref codes @ ..] => {
                followed.extend(codes.iter().filter_map(|code| found.take(code)).map(str::to_owned))
            }
            _ => (),
        }
    }
    followed
}

#[test]
fn advice_of_every_finding_is_followed_by_a_test() {
    let files = fs::read_dir("tests/manual/advice").unwrap();
    let scripts = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
    let mut covered = BTreeSet::from_iter(scripts.flat_map(|script| followed(&script)));
    for (code, reason) in EXEMPT {
        assert!(covered.insert(code.to_owned()), "{code} has a test, but is exempt: {reason}");
    }
    let different = Vec::from_iter(&codes() ^ &covered);
    assert!(
        different.is_empty(),
        "without a scenario in tests/manual/advice, or unknown: {different:?}"
    );
}

#[test]
fn every_finding_is_documented() {
    let page = fs::read_to_string("docs/operate/status.md").unwrap();
    let missing =
        Vec::from_iter(codes().into_iter().filter(|code| !page.contains(&format!("`{code}`"))));
    assert!(missing.is_empty(), "not in status.md: {missing:?}");
}

#[test]
fn finding_counts_only_if_it_is_caused_and_then_resolved() {
    let script = "found a\nresolved b\nfound b\n# found c\nfound d\nresolved a c\n";
    assert_eq!(followed(script), BTreeSet::from(["a".to_owned()]));
}
