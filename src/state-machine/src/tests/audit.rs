//! Tests of audit records: what is recorded, how long it is kept, and how it is exported.

use std::fs;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::Value;

use super::*;
use orrery_audit::{
    CHANGES, Records,
    chain::{self, Destination},
    export::Exporter,
    verify::Verifier,
};
use orrery_proto::{
    Format,
    audit::{AuditRecord, AuditSet, BlameRequest, Origin},
    care::{HistoryIdentity, Stamp},
    etcdserverpb::AuthUserAddRequest,
};
use orrery_storage::{Rows, tables::Table};
use orrery_tables::mvcc::compaction::{self, Compactor};

fn from_client(operation: Operation) -> Command {
    let origin = Origin { certificate: "web".into(), member: 7, ..Origin::default() };
    let (origin, operation) =
        (Some(prost::Message::encode_to_vec(&origin).into()), Some(operation));
    Command { origin, operation, user: "ann".into(), ..Command::default() }
}

fn internal(operation: Operation) -> Command {
    Command { by_member: true, operation: Some(operation), ..Command::default() }
}

fn switch(enabled: bool) -> Command {
    internal(Operation::AuditSet(AuditSet { enabled, read_prefixes: Vec::new(), unix_ms: 5 }))
}

fn put_key(key: String) -> Request {
    Request::RequestPut(PutRequest {
        key: key.into(),
        value: "secret".into(),
        ..Default::default()
    })
}

fn txn(requests: impl IntoIterator<Item = Request>) -> Operation {
    Operation::Txn(TxnRequest { success: operations(requests), ..TxnRequest::default() })
}

impl Machine {
    fn audited() -> Machine {
        let mut machine = Machine::new();
        machine.run(switch(true));
        machine
    }

    fn run(&mut self, command: Command) -> ApplyResult {
        self.entry(Payload::Command(command))
    }

    fn write(&mut self, key: &str) {
        self.run(from_client(txn([put_key(key.to_owned())])));
    }

    fn records(&self) -> Vec<AuditRecord> {
        Records::after(&self.storage.snapshot(), 0, 0).unwrap().map(Result::unwrap).collect()
    }

    fn compact_all(&mut self) {
        self.run(internal(compact(self.machine.revision().get())));
        compaction::finish(&self.storage).unwrap();
    }

    /// Opens the stream in `dir` as after a restart, exports, and returns all its verified lines.
    fn export(&self, dir: &tempfile::TempDir) -> Vec<Value> {
        let to = Destination { dir: dir.path().into(), bytes_max: 0, copies_to_stdout: false };
        let view = self.view();
        Exporter::open(&to, view.keys()).unwrap().export(view.keys()).unwrap();
        let text = fs::read_to_string(stream_file(dir)).unwrap();
        assert!(!text.contains("secret"), "{text}");
        let mut verifier = Verifier::default();
        text.lines().for_each(|line| verifier.check(line.as_bytes()).unwrap());
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

fn stream_file(dir: &tempfile::TempDir) -> std::path::PathBuf {
    chain::files(dir.path(), CHANGES).unwrap().remove(0).1
}

fn events(lines: &[Value]) -> String {
    let event = |line: &Value| format!("{}:{}", line["event"].as_str().unwrap(), line["sequence"]);
    lines.iter().map(event).collect::<Vec<_>>().join(" ")
}

/// Returns random writes, deletions, lease operations and compactions, some with a timestamp.
fn random_commands(seed: u64) -> Vec<Command> {
    let mut rng = StdRng::seed_from_u64(seed);
    let command = |step: i64| {
        let key = |n: usize| format!("k{}", n % 7);
        let (first, count) = (rng.random_range(0..7), rng.random_range(1..5));
        let mut command = match rng.random_range(0..12) {
            0 => switch(step % 4 != 0),
            1 => internal(compact(step / 3)),
            2 => from_client(Operation::DeleteRange(delete("k2", "k5"))),
            3 => from_client(Operation::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9 })),
            4 => from_client(Operation::Put(put("k1", "secret", 1))),
            5 => internal(revoke(1)),
            _ => from_client(txn((first..first + count).map(|n| put_key(key(n))))),
        };
        command.stamp = rng.random_bool(0.3).then(|| Stamp { unix_ms: step, clock: None }.into());
        command
    };
    [switch(true)].into_iter().chain((1..150).map(command)).collect()
}

#[test]
fn records_changes_and_rejections_while_enabled() {
    let mut machine = Machine::new();
    machine.write("before");
    assert_eq!(orrery_audit::position(&machine.storage.snapshot()).unwrap().sequence, 0);
    let user = AuthUserAddRequest {
        name: "bob".into(),
        hashed_password: "c2VjcmV0".into(),
        ..Default::default()
    };
    let stamp = Some(Box::new(Stamp { unix_ms: 9, clock: None }));
    for command in [
        switch(true),
        from_client(Operation::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 9 })),
        Command { stamp, ..from_client(Operation::DeleteRange(delete("none", ""))) },
        from_client(Operation::Put(put("a", "secret", 7))),
        from_client(Operation::Put(put("b", "secret", 8))),
        internal(revoke(7)),
        internal(revoke(7)),
        from_client(Operation::UserAdd(user)),
        switch(false),
    ] {
        machine.run(command);
    }
    machine.write("after");
    let describe = |r: &AuditRecord| {
        let subject = String::from_utf8_lossy(&r.subject);
        let (sequence, revision, time) = (r.sequence, r.revision, r.unix_ms);
        format!("{sequence} r{revision} t{time} {} [{subject}] {r} {}", r.operation, r.error)
    };
    let expected = [
        "1 r2 t5 audit_set [enabled, reads []] the cluster ",
        "2 r2 t5 lease_grant [7] user ann, certificate web ",
        "3 r3 t9 put [] user ann, certificate web ",
        "4 r3 t9 put [b] user ann, certificate web LeaseNotFound(LeaseId(8))",
        "5 r4 t9 lease_expire [7] lease 7 expired ",
        "6 r4 t9 user_add [bob] user ann, certificate web ",
        "7 r4 t9 audit_set [disabled] the cluster ",
    ];
    assert_eq!(machine.records().iter().map(describe).collect::<Vec<_>>(), expected);
}

#[test]
fn rejects_write_without_origin_once_the_format_is_active() {
    let mut machine = Machine::audited();
    assert!(machine.put("a", "1", 0).reply.is_ok());
    let snapshot = machine.storage.snapshot();
    let mut batch = snapshot.batch();
    membership::table::put_format(&mut batch, Format::AUDIT);
    batch.write().unwrap();
    machine.expect_err(Operation::Put(put("a", "2", 0)), Rejection::OriginMissing);
    assert_eq!((machine.get("a").unwrap().version, machine.records().len()), (1, 2));
}

#[test]
fn records_do_not_depend_on_batches_or_restarts_and_leave_hashes_alone() {
    for seed in 0..20 {
        let (mut single, mut batched, mut plain) = (Machine::new(), Machine::new(), Machine::new());
        let mut entries = Vec::new();
        for command in random_commands(seed) {
            single.machine = StateMachine::open(single.storage.clone()).unwrap();
            single.run(command.clone());
            if !matches!(command.operation, Some(Operation::AuditSet(_))) {
                plain.run(command.clone());
            }
            let id = LogId { term: 1, node: 1, index: single.index };
            entries.push(Entry { id, payload: Payload::Command(command) });
        }
        batched.machine.apply(entries).unwrap();
        assert_eq!(single.view().checksum(), batched.view().checksum(), "seed {seed}");
        assert_eq!(single.view().keys().hash_kv(0), plain.view().keys().hash_kv(0), "seed {seed}");
    }
}

#[test]
fn origin_is_kept_exactly_as_long_as_a_row_of_its_revision() {
    for seed in 0..20 {
        let (mut machine, mut compactor, mut recorded) =
            (Machine::new(), Compactor::default(), vec![]);
        for command in random_commands(seed) {
            let revision = machine.run(command).revision.get();
            recorded.extend(orrery_audit::origin(&machine.storage.snapshot(), revision).unwrap());
            if let Some(target) = machine.view().keys().compact_rev() {
                compactor.step(&machine.storage, target, 1 + seed as usize % 5).unwrap();
            }
        }
        compaction::finish(&machine.storage).unwrap();
        let rows = machine.storage.snapshot();
        let mut removed = 0;
        for AuditRecord { revision, .. } in recorded {
            let (mut cursor, key) = (rows.cursor(Table::Revisions), revision.to_be_bytes());
            cursor.seek(&key).unwrap();
            let has_row = cursor.key().is_some_and(|row| row.starts_with(&key));
            let has_origin = orrery_audit::origin(&rows, revision).unwrap().is_some();
            assert_eq!(has_origin, has_row, "seed {seed}, revision {revision}");
            removed += usize::from(!has_row);
        }
        assert!(removed > 0, "seed {seed}");
    }
}

#[test]
fn blames_live_and_deleted_keys_page_by_page() {
    let mut machine = Machine::new();
    machine.write("k/old");
    machine.run(switch(true));
    machine.run(from_client(txn((0..600).map(|n| put_key(format!("k/{n:03}"))))));
    machine.run(from_client(Operation::DeleteRange(delete("k/000", ""))));
    machine.write("other");
    let blame = |machine: &Machine, revision| {
        let mut request = BlameRequest { key: "k/".into(), range_end: "k0".into(), revision };
        let mut found = Vec::new();
        while !request.key.is_empty() {
            let page = orrery_audit::blame(machine.view().keys(), &request).unwrap();
            found.extend(page.keys.iter().map(|k| (k.revision, k.version, k.record.is_some())));
            request.key = page.next;
        }
        (found.len(), found[0], found[found.len() - 1])
    };
    assert_eq!(blame(&machine, 0), (601, (4, 0, true), (2, 1, false)));
    assert_eq!(blame(&machine, 3), (601, (3, 1, true), (2, 1, false)));
    machine.compact_all();
    assert_eq!(blame(&machine, 0), (600, (3, 1, true), (2, 1, false)));
}

#[test]
fn export_resumes_after_any_line() {
    let (mut machine, dir) = (Machine::audited(), tempfile::tempdir().unwrap());
    machine.write("a");
    machine.run(from_client(txn((0..1200).map(|n| put_key(format!("k{n:04}"))))));
    machine.run(internal(compact(2)));
    machine.run(from_client(Operation::DeleteRange(delete("k", "l"))));
    machine.write("b");
    let lines = machine.export(&dir);
    let parts = "change:3 change:3 change:3 change:4 change:5 change:5 change:5";
    assert_eq!(events(&lines), format!("change:1 change:2 {parts} change:6"));
    let count =
        |field| lines.iter().filter_map(|l| l[field].as_array()).map(Vec::len).sum::<usize>();
    assert_eq!((count("put"), count("deleted")), (1202, 1200));
    let whole = fs::read_to_string(stream_file(&dir)).unwrap();
    for (end, _) in whole.match_indices('\n') {
        fs::write(stream_file(&dir), &whole[..(end + 9).min(whole.len())]).unwrap();
        fs::write(dir.path().join(".changes.lock"), "").unwrap();
        assert_eq!(machine.export(&dir), lines);
    }
}

#[test]
fn export_reports_missing_records_once() {
    let (mut machine, dir) = (Machine::audited(), tempfile::tempdir().unwrap());
    machine.export(&dir);
    ["a", "b", "a", "c", "a"].into_iter().for_each(|key| machine.write(key));
    machine.compact_all();
    assert_eq!(events(&machine.export(&dir)), "change:1 gap:4 change:5 change:6 change:7");
    machine.run(switch(false));
    assert_eq!(orrery_audit::trim(&machine.storage.snapshot(), 0..9, 2).unwrap(), 8);
    assert_eq!(orrery_audit::trim(&machine.storage.snapshot(), 8..9, 2).unwrap(), 9);
    assert!(events(&machine.export(&dir)).ends_with("change:7 gap:8"));
}

#[test]
fn export_starts_again_in_another_history() {
    for writes in [0, 1, 2] {
        let (mut machine, dir) = (Machine::audited(), tempfile::tempdir().unwrap());
        machine.write("lost");
        machine.export(&dir);
        let mut restored = Machine::audited();
        restored.entry(Payload::Blank);
        (0..writes).for_each(|_| restored.write("new"));
        let again = ["change:1", "change:2", "change:3"][..=writes].join(" ");
        assert_eq!(events(&restored.export(&dir)), format!("change:1 change:2 reset:0 {again}"));
    }
}

#[test]
fn export_recognizes_another_history_whose_records_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let [_, lines] = [(1, 1), (2, 3)].map(|(id, writes)| {
        let mut machine = Machine::audited();
        let snapshot = machine.storage.snapshot();
        let mut batch = snapshot.batch();
        membership::history::put(&mut batch, &HistoryIdentity { id, ..Default::default() });
        batch.write().unwrap();
        (0..writes).for_each(|_| machine.write("a"));
        if id == 2 {
            machine.compact_all();
        }
        machine.export(&dir)
    });
    assert_eq!(events(&lines), "change:1 change:2 reset:0 change:1 gap:3 change:4 change:5");
    assert_eq!(
        [&lines[1]["history"], &lines[2]["history"]],
        [1, 2].map(orrery_audit::history_name).each_ref()
    );
}

#[test]
fn state_and_records_do_not_depend_on_who_receives_the_reply() {
    let (mut proposer, mut other) = (Machine::audited(), Machine::audited());
    other.machine.reader = Some(7);
    let [read, future] = [0, 99].map(|revision| {
        let (key, range_end) = ("a".into(), "z".into());
        Request::RequestRange(orrery_proto::etcdserverpb::RangeRequest {
            key,
            range_end,
            revision,
            ..Default::default()
        })
    });
    let mut deletion = delete("a", "z");
    deletion.prev_kv = true;
    let writes = [read, future].map(|read| txn([put_key("b".into()), read]));
    for command in writes.into_iter().chain([Operation::DeleteRange(deletion)]).map(from_client) {
        let (own, foreign) = (proposer.run(command.clone()).reply, other.run(command).reply);
        assert_eq!(format!("{own:?}").contains("secret"), own.is_ok());
        assert!(!format!("{foreign:?}").contains("secret"));
        assert_eq!(
            (own.err(), proposer.view().checksum()),
            (foreign.err(), other.view().checksum())
        );
    }
}
