//! Tests of the snapshot commands' messages, output formats and exit statuses.

use super::*;
use orrery_etcd_format::Status;
use orrery_tables::mvcc::HashKv;

#[track_caller]
fn fails(args: &[&str], exit: Exit, message: &str) {
    let arguments = [&["snapshot"], args].concat().into_iter().map(OsString::from).collect();
    let failure = match parse::<Arguments>(arguments) {
        Ok(Invocation::Run(args)) => execute(args).unwrap_err(),
        Ok(Invocation::Print(text)) => panic!("{text}"),
        Err(failure) => failure,
    };
    assert_eq!((failure.exit, &*failure.message), (exit, message));
}

#[test]
fn usage_errors_match_etcd() {
    use Exit::{BadArguments, BadFeature, Error};
    fails(&["status"], BadArguments, "snapshot status requires exactly one argument");
    fails(&["status", "a", "b"], BadArguments, "snapshot status requires exactly one argument");
    fails(&["status", "/no/file"], Error, "stat /no/file: no such file or directory");
    fails(&["status", "/dev/null", "-w", "xml"], BadFeature, "unsupported output format");
    fails(&["restore"], BadArguments, "snapshot restore requires exactly one argument");
    fails(&["save"], BadArguments, "snapshot save expects one argument <filename>");
    let message = "--mark-compacted required if --revision-bump > 0";
    fails(&["restore", "a", "--bump-revision", "5"], BadArguments, message);
    fails(&["restore", "a", "--mark-compacted"], BadArguments, message);
    fails(&["restore", "a", "--bump-revision=5", "--mark-compacted=false"], BadArguments, message);
    fails(&["status", "--no"], Error, "unknown flag: --no");
}

#[test]
fn explains_paths_that_are_not_snapshots() {
    let dir = tempfile::TempDir::new().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let path_of = |name: &str| root.join(name).display().to_string();
    let check = |name: &str, expected: &str| {
        let (path, target) = (path_of(name), path_of("restored"));
        let message = expected.replace("ROOT", &root.display().to_string());
        fails(&["restore", &path, "--data-dir", &target], Exit::Error, &message);
        assert!(!root.join("restored").exists(), "{name}");
        if !expected.contains("source-wal-dir") {
            fails(&["status", &path], Exit::Error, &message);
        }
    };
    std::fs::write(path_of("packed"), b"\x1f\x8b\x08\0\0").unwrap();
    check("packed", "ROOT/packed is compressed: run gunzip on it first");
    std::fs::create_dir_all(path_of("data/member/snap")).unwrap();
    std::fs::write(path_of("data/member/snap/db"), "").unwrap();
    let hint = "is inside an etcd data directory: specify its root, ROOT/data";
    check("data/member", &format!("ROOT/data/member {hint}"));
    check("data/member/snap", &format!("ROOT/data/member/snap {hint}"));
    check(
        "data",
        "no etcd WAL in ROOT/data/member/wal; if etcd ran with --wal-dir, pass that directory as \
         --source-wal-dir",
    );
    let data = path_of("data");
    let expected = format!("{data} is an etcd data directory; its database file is member/snap/db");
    fails(&["status", &data], Exit::Error, &expected);
    std::fs::create_dir(path_of("ours")).unwrap();
    std::fs::write(path_of("ours/orrery.json"), "").unwrap();
    let save = "is a data directory; use `orrery snapshot save` on a running member";
    check("ours", &format!("ROOT/ours {save}"));
}

#[test]
fn formats_sizes_like_etcd() {
    let cases = [
        (0, "0 B"),
        (9, "9 B"),
        (10, "10 B"),
        (999, "999 B"),
        (1000, "1.0 kB"),
        (20_480, "20 kB"),
        (9_950, "10 kB"),
        (25_165_824, "25 MB"),
        (1 << 30, "1.1 GB"),
    ];
    for (bytes, text) in cases {
        assert_eq!(show::human_bytes(bytes), text);
    }
}

#[test]
fn renders_every_output_format() {
    let version = "3.7.0".to_owned();
    let status = Status { hash: 0xcafe, revision: 7, total_keys: 3, total_bytes: 24576, version };
    let render = |format: &str| show::Format::parse(format).unwrap().status(&status);
    assert_eq!(render("simple").unwrap(), "cafe, 7, 3, 25 kB, 3.7.0\n");
    let json = r#"{"hash":51966,"revision":7,"totalKey":3,"totalSize":24576,"version":"3.7.0"}"#;
    assert_eq!(render("json").unwrap(), format!("{json}\n"));
    let fields =
        "\"Hash\" : 51966\n\"Revision\" : 7\n\"Keys\" : 3\n\"Size\" : 24576\n\"Version\" : 3.7.0\n";
    assert_eq!(render("fields").unwrap(), fields);
    let err = render("protobuf").unwrap_err();
    let expected = "protobuf not supported as output format";
    assert_eq!((err.exit, err.message.as_str()), (Exit::BadFeature, expected));

    let hash = HashKv { hash: 9, compact_revision: None, hash_revision: 4 };
    let render = |format: &str| show::Format::parse(format).unwrap().hash_kv(&hash).unwrap();
    assert_eq!(render("simple"), "9, 4, -1\n");
    assert_eq!(render("json"), "{\"hash\":9,\"hashRevision\":4,\"compactRevision\":-1}\n");
}
