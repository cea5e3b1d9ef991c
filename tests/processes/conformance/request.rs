//! Parser for the requests in a script.

use std::str::FromStr;

use bytes::Bytes;
use orrery_proto::{
    etcdserverpb::{
        AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
        LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
    },
    v3electionpb::{CampaignRequest, LeaderKey},
    v3lockpb::LockRequest,
};

use super::{
    auth,
    tokens::{self, Word},
    txn,
};

/// Placeholder for the lease ID that the server assigned in this case.
pub(crate) const CHOSEN: i64 = i64::MIN + 77;

/// A script command. Revisions are relative to the start of the case.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Put(PutRequest),
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    HashKv(i64),
    Alarm(AlarmRequest),
    Grant(LeaseGrantRequest),
    Revoke(i64),
    KeepAlive(i64),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    Watch {
        stream: String,
        create: WatchCreateRequest,
    },
    Cancel {
        stream: String,
        id: i64,
    },
    Progress {
        stream: String,
    },
    Events {
        stream: String,
        count: usize,
    },
    Next {
        stream: String,
    },
    Silence {
        stream: String,
    },
    Lock {
        request: LockRequest,
        task: Option<String>,
    },
    Unlock(Bytes),
    Campaign {
        request: CampaignRequest,
        task: Option<String>,
        save_as: Option<String>,
    },
    Forge {
        leader: LeaderKey,
        save_as: String,
    },
    Proclaim {
        leader: String,
        value: Bytes,
    },
    Leader(Bytes),
    Resign {
        leader: String,
    },
    Observe(Bytes),
    Finish(String),
    Join(String),
    Pending(String),
    Sleep(u64),
    /// An auth command, as its unparsed words.
    Auth(Vec<String>),
}

/// Parses the lines of a request, without their `>` prefixes.
pub(crate) fn parse(lines: &[&str]) -> Result<Request, String> {
    let (first, rest) = lines.split_first().ok_or("empty request")?;
    if first.trim() == "txn" {
        return Ok(Request::Txn(txn::parse(rest)?));
    }
    if !rest.is_empty() {
        return Err("only a transaction can span lines".to_owned());
    }
    let mut words = tokens::split(first)?;
    if words.first().is_some_and(|name| auth::NAMES.iter().any(|key| name.text == key)) {
        let text = words.into_iter().map(|word| String::from_utf8(word.text.to_vec()));
        return Ok(Request::Auth(text.collect::<Result<_, _>>().map_err(|e| e.to_string())?));
    }
    let name = words.remove(0).text;
    let mut args = Args::new(words);
    let request = read(&String::from_utf8_lossy(&name), &mut args)?;
    args.finish()?;
    Ok(request)
}

/// Parses the arguments of the request called `name`.
fn read(name: &str, args: &mut Args) -> Result<Request, String> {
    let stream =
        |args: &mut Args| args.text("stream").map(|name| name.unwrap_or_else(|| "main".to_owned()));
    Ok(match name {
        "put" => Request::Put(put(args)?),
        "range" => Request::Range(range(args)?),
        "range_stream" => Request::RangeStream(range(args)?),
        "delete" => Request::Delete(delete(args)?),
        "compact" => Request::Compact(CompactionRequest {
            revision: args.number()?,
            physical: args.flag("physical"),
        }),
        "hash_kv" => Request::HashKv(args.number()?),
        "alarm" => Request::Alarm(alarm(args)?),
        "grant" => Request::Grant(LeaseGrantRequest {
            ttl: args.number()?,
            id: args.option("id")?.unwrap_or(0),
        }),
        "revoke" => Request::Revoke(args.lease()?),
        "keep_alive" => Request::KeepAlive(args.lease()?),
        "time_to_live" => Request::TimeToLive(LeaseTimeToLiveRequest {
            id: args.lease()?,
            keys: args.flag("keys"),
        }),
        "leases" => Request::Leases,
        "watch" => Request::Watch { create: watch(args)?, stream: stream(args)? },
        "cancel" => Request::Cancel { id: args.number()?, stream: stream(args)? },
        "progress" => Request::Progress { stream: stream(args)? },
        "events" => Request::Events { count: args.number()?, stream: stream(args)? },
        "next" => Request::Next { stream: stream(args)? },
        "silence" => Request::Silence { stream: stream(args)? },
        "lock" => Request::Lock {
            request: LockRequest { name: args.bytes()?, lease: args.lease_option()? },
            task: args.text("as")?,
        },
        "unlock" => Request::Unlock(args.bytes()?),
        "campaign" => Request::Campaign {
            request: CampaignRequest {
                name: args.bytes()?,
                value: args.optional_bytes(),
                lease: args.lease_option()?,
            },
            task: args.text("as")?,
            save_as: args.text("as_leader")?,
        },
        "forge" => Request::Forge {
            leader: LeaderKey {
                name: args.bytes()?,
                key: args.bytes()?,
                rev: args.number()?,
                lease: args.lease_option()?,
            },
            save_as: args.text("as_leader")?.ok_or("forge requires as_leader")?,
        },
        "proclaim" => Request::Proclaim { leader: args.name()?, value: args.optional_bytes() },
        "leader" => Request::Leader(args.bytes()?),
        "resign" => Request::Resign { leader: args.name()? },
        "observe" => Request::Observe(args.bytes()?),
        "finish" => Request::Finish(args.name()?),
        "join" => Request::Join(args.name()?),
        "pending" => Request::Pending(args.name()?),
        "sleep" => Request::Sleep(args.number()?),
        other => return Err(format!("unknown request {other:?}")),
    })
}

fn alarm(args: &mut Args) -> Result<AlarmRequest, String> {
    Ok(AlarmRequest {
        action: args.variant("action", &ACTIONS)?,
        member_id: args.option("member")?.unwrap_or(0),
        alarm: args.variant("kind", &KINDS)?,
    })
}

pub(crate) fn put(args: &mut Args) -> Result<PutRequest, String> {
    Ok(PutRequest {
        key: args.bytes()?,
        value: args.optional_bytes(),
        lease: args.lease_option()?,
        prev_kv: args.flag("prev_kv"),
        ignore_value: args.flag("ignore_value"),
        ignore_lease: args.flag("ignore_lease"),
    })
}

pub(crate) fn range(args: &mut Args) -> Result<RangeRequest, String> {
    Ok(RangeRequest {
        key: args.bytes()?,
        range_end: args.optional_bytes(),
        limit: args.option("limit")?.unwrap_or(0),
        revision: args.option("revision")?.unwrap_or(0),
        sort_order: args.variant("order", &ORDERS)?,
        sort_target: args.variant("target", &TARGETS)?,
        serializable: args.flag("serializable"),
        keys_only: args.flag("keys_only"),
        count_only: args.flag("count_only"),
        min_mod_revision: args.option("min_mod")?.unwrap_or(0),
        max_mod_revision: args.option("max_mod")?.unwrap_or(0),
        min_create_revision: args.option("min_create")?.unwrap_or(0),
        max_create_revision: args.option("max_create")?.unwrap_or(0),
    })
}

pub(crate) const ACTIONS: [&str; 3] = ["get", "activate", "deactivate"];
pub(crate) const KINDS: [&str; 3] = ["none", "nospace", "corrupt"];
pub(crate) const ORDERS: [&str; 3] = ["none", "ascend", "descend"];
pub(crate) const TARGETS: [&str; 5] = ["key", "version", "create", "mod", "value"];

pub(crate) fn delete(args: &mut Args) -> Result<DeleteRangeRequest, String> {
    Ok(DeleteRangeRequest {
        key: args.bytes()?,
        range_end: args.optional_bytes(),
        prev_kv: args.flag("prev_kv"),
    })
}

fn watch(args: &mut Args) -> Result<WatchCreateRequest, String> {
    let mut filters = Vec::new();
    for (name, filter) in [("no_put", 0), ("no_delete", 1)] {
        filters.extend(args.flag(name).then_some(filter));
    }
    filters.extend(args.option::<i32>("filter")?);
    Ok(WatchCreateRequest {
        key: args.bytes()?,
        range_end: args.optional_bytes(),
        start_revision: args.option("start")?.unwrap_or(0),
        prev_kv: args.flag("prev_kv"),
        progress_notify: args.flag("progress_notify"),
        fragment: args.flag("fragment"),
        filters,
        watch_id: args.option("id")?.unwrap_or(0),
    })
}

/// A request's arguments: positional values, then options.
pub(crate) struct Args {
    values: std::vec::IntoIter<Bytes>,
    options: Vec<(String, Option<String>)>,
}

/// Words that are parsed as options unless quoted.
pub(crate) const OPTIONS: [&str; 30] = [
    "action",
    "as",
    "as_leader",
    "count_only",
    "filter",
    "fragment",
    "id",
    "ignore_lease",
    "ignore_value",
    "keys",
    "keys_only",
    "kind",
    "lease",
    "limit",
    "max_create",
    "max_mod",
    "member",
    "min_create",
    "min_mod",
    "no_delete",
    "no_put",
    "order",
    "physical",
    "prev_kv",
    "progress_notify",
    "revision",
    "serializable",
    "start",
    "stream",
    "target",
];

impl Args {
    pub(crate) fn new(words: Vec<Word>) -> Args {
        let is_option =
            |word: &Word| word.option().is_some_and(|(name, _)| OPTIONS.contains(&name));
        let first = words.iter().position(is_option).unwrap_or(words.len());
        let options = words[first..].iter().map(|word| {
            let text = String::from_utf8_lossy(&word.text);
            let split = text.split_once('=');
            split.map_or((text.clone().into_owned(), None), |(name, value)| {
                (name.to_owned(), Some(value.to_owned()))
            })
        });
        let options = options.collect();
        let values: Vec<Bytes> = words.into_iter().take(first).map(|word| word.text).collect();
        Args { values: values.into_iter(), options }
    }

    pub(crate) fn finish(mut self) -> Result<(), String> {
        if let Some(value) = self.values.next() {
            return Err(format!("unexpected value {}", tokens::word(&value)));
        }
        self.options.first().map_or(Ok(()), |(name, _)| Err(format!("unexpected option {name}")))
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, String> {
        self.values.next().ok_or_else(|| "a value is missing".to_owned())
    }

    pub(crate) fn optional_bytes(&mut self) -> Bytes {
        self.values.next().unwrap_or_default()
    }

    pub(crate) fn name(&mut self) -> Result<String, String> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|error| error.to_string())
    }

    pub(crate) fn number<T: FromStr>(&mut self) -> Result<T, String> {
        let name = self.name()?;
        name.parse().map_err(|_| format!("invalid number {name:?}"))
    }

    fn lease(&mut self) -> Result<i64, String> {
        lease_id(&self.name()?)
    }

    fn lease_option(&mut self) -> Result<i64, String> {
        self.text("lease")?.map_or(Ok(0), |id| lease_id(&id))
    }

    pub(crate) fn flag(&mut self, name: &str) -> bool {
        let i = self.options.iter().position(|(key, value)| key == name && value.is_none());
        i.map(|i| self.options.remove(i)).is_some()
    }

    fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        let i = self.options.iter().position(|(key, value)| key == name && value.is_some());
        Ok(i.and_then(|i| self.options.remove(i).1))
    }

    fn option<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, String> {
        let parse = |text: String| text.parse().map_err(|_| format!("invalid {name}={text}"));
        self.text(name)?.map(parse).transpose()
    }

    /// Parses an enum option by name or number. Defaults to 0.
    fn variant(&mut self, option: &str, names: &[&str]) -> Result<i32, String> {
        let Some(text) = self.text(option)? else { return Ok(0) };
        match names.iter().position(|name| *name == text) {
            Some(i) => Ok(i32::try_from(i).expect("enums are short")),
            None => text.parse().map_err(|_| format!("{option}={text}: expected {names:?}")),
        }
    }
}

pub(crate) fn lease_id(text: &str) -> Result<i64, String> {
    match text {
        "chosen" => Ok(CHOSEN),
        number => number.parse().map_err(|_| format!("invalid lease ID {number:?}")),
    }
}
