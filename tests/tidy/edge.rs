//! Lints for the client-facing modules: no import cycles, and no bypassing admission.
//! `tests/interop/admission_test.go` calls every gRPC method.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{exporter, is_tests, occurrences, segments_after, visit};
use orrery_testkit::routes::{ADMITTED, PUBLIC};

/// Calls `check` with the relative path and non-test code of each file under `dir`.
fn for_each_file(dir: &str, mut check: impl FnMut(&Path, &str)) {
    visit(Path::new(dir), &mut |path, text| {
        if !is_tests(path) {
            check(path.strip_prefix(dir).unwrap(), text.split("#[cfg(test)]").next().unwrap());
        }
    });
}

#[test]
fn every_http_route_is_admitted_or_declared_public() {
    let mut routes = BTreeSet::new();
    for_each_file("src", |file, code| {
        // Its routes are the gRPC methods.
        if file == "api/src/grpc.rs" {
            return;
        }
        for call in [".route(", ".route_service(", ".nest(", ".nest_service("] {
            let path = |pos: usize| code[pos..].split('"').nth(1).unwrap_or(call).to_owned();
            routes.extend(occurrences(code, call).into_iter().map(path));
        }
    });
    assert_eq!(routes, ADMITTED.iter().chain(PUBLIC).map(|s| (*s).to_owned()).collect());
}

#[test]
fn services_propose_only_with_permit() {
    let mut callers = Vec::new();
    for dir in ["src/api", "src/web"] {
        for_each_file(dir, |path, code| {
            if code.contains("migration.propose(") || code.contains(".proposer") {
                callers.push(path.display().to_string());
            }
        });
    }
    assert!(callers.is_empty(), "use `RequestRouter::propose`: {callers:?}");
}

#[test]
fn modules_have_no_import_cycle() {
    assert_acyclic("api/src/grpc", ("lock", "queue"));
    assert_acyclic("commands/src", ("backup", "history"));
    assert_acyclic("server/src/serve", ("member", "identity"));
    assert_acyclic("server/src/config", ("args", "raw"));
}

/// The known import of `to` by `from` proves that the scan finds imports in `dir`.
fn assert_acyclic(dir: &str, (from, to): (&str, &str)) {
    let root = format!("src/{dir}");
    let parent = std::fs::read_to_string(super::module_file(root.as_ref())).unwrap();
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for_each_file(&root, |path, code| {
        let module = path.iter().next().unwrap().to_string_lossy().replace(".rs", "");
        let mut names = segments_after(
            code,
            &format!("{}::", dir.rsplit_once("/src/").map_or("crate", |(_, name)| name)),
        );
        if path.iter().count() == 1 {
            names.extend(segments_after(code, "super::"));
        }
        let deps = names.iter().map(|(_, name)| exporter(&parent, name).unwrap_or(name).to_owned());
        imports.entry(module.clone()).or_default().extend(deps.filter(|dep| *dep != module));
    });
    assert!(imports[from].contains(to));
    while let Some(leaf) = imports
        .iter()
        .find(|(_, used)| used.iter().all(|s| !imports.contains_key(s)))
        .map(|(module, _)| module.clone())
    {
        imports.remove(&leaf);
    }
    assert!(imports.is_empty(), "modules in or depending on a cycle: {imports:#?}");
}
