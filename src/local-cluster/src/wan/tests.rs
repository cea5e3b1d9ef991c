//! Unit tests of the WAN emulator: pipes with a paused clock, and proxies on loopback.

mod pipes;
mod proxies;

use super::{
    Arguments,
    fault::{Direction, Effect, Fault, Locality, Selector},
};

#[test]
fn reads_files_with_bom() {
    let dir = tempfile::TempDir::new().unwrap();
    let (topology, matrix) = (dir.path().join("topology"), dir.path().join("matrix"));
    let first = r#"{"names":["a","b"],"milliseconds":[[1,40],[40,1]]}"#;
    let all = r#""cluster":"x","control":"wan.sock","regions":[],"members":[],"relays":[]"#;
    std::fs::write(&topology, format!("\u{feff}{{{all},\"matrix\":{first}}}")).unwrap();
    std::fs::write(&matrix, format!("\u{feff}{}", first.replace("40", "7"))).unwrap();
    let parsed = super::read(&Arguments { topology, matrix: Some(matrix) }).unwrap();
    let rtt = parsed.matrix.round_trip("a", "b");
    assert_eq!(rtt, Some(std::time::Duration::from_millis(7)));
}

fn region(name: &str) -> Locality {
    Locality { region: name.to_owned(), zone: None, member: None }
}

fn fault(from: &str, to: &str, ways: Direction, effect: Effect) -> Fault {
    let selector = |name: &str| Selector::Region(name.to_owned());
    Fault { from: selector(from), to: selector(to), ways, effect }
}
