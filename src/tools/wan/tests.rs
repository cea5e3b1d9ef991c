//! Unit tests of the WAN emulator: pipes with a paused clock, and proxies on loopback.

mod pipes;
mod proxies;

use super::{
    Arguments,
    fault::{Effect, Fault, Part, Spot, Ways},
};

#[test]
fn files_are_read_as_editors_save_them() {
    let folder = tempfile::TempDir::new().unwrap();
    let (topology, matrix) = (folder.path().join("topology"), folder.path().join("matrix"));
    let first = r#"{"names":["a","b"],"milliseconds":[[1,40],[40,1]]}"#;
    let all = r#""cluster":"x","control":"wan.sock","regions":[],"members":[],"relays":[]"#;
    std::fs::write(&topology, format!("\u{feff}{{{all},\"matrix\":{first}}}")).unwrap();
    std::fs::write(&matrix, format!("\u{feff}{}", first.replace("40", "7"))).unwrap();
    let read = super::read(&Arguments { topology, matrix: Some(matrix) }).unwrap();
    let between = read.matrix.round_trip("a", "b");
    assert_eq!(between, Some(std::time::Duration::from_millis(7)));
}

fn region(name: &str) -> Spot {
    Spot { region: name.to_owned(), zone: None, member: None }
}

fn fault(from: &str, to: &str, ways: Ways, effect: Effect) -> Fault {
    let part = |name: &str| Part::Region(name.to_owned());
    Fault { from: part(from), to: part(to), ways, effect }
}
