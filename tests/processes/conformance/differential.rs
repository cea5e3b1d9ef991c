//! Differential fuzzing: runs random programs on Orrery and etcd in lockstep until a response
//! differs, then shrinks that program and saves it as a script.

use std::{
    cell::Cell,
    fmt::Write as _,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use bytes::Bytes;
use orrery_proto::etcdserverpb::PutRequest;

use super::{
    Target, announce,
    offsets::translate,
    print,
    program::Program,
    request::Request,
    response::Lines,
    run,
    server::{self, Server},
    shrink,
};
use orrery_testkit::members::Setup;

/// Programs run in parallel. They mostly wait for etcd, which syncs watchers every 100 ms.
const WORKERS: usize = 3;

/// Configuration of a fuzzing run.
pub(crate) struct Fuzzer {
    pub etcd: PathBuf,
    pub first_seed: u64,
    pub time: Duration,
}

/// A request and its response.
type Exchange = (Request, Lines);

/// The exchanges up to and including the first mismatch.
struct Difference {
    common: Vec<Exchange>,
    etcd: Vec<Exchange>,
    orrery: Vec<Exchange>,
}

impl Fuzzer {
    /// Runs programs with consecutive seeds. Panics at the first difference.
    pub(crate) async fn run(&self) {
        announce(&format!("random programs from seed {} for {:?}", self.first_seed, self.time));
        let start = Instant::now();
        let progress = Progress { next_seed: Cell::new(self.first_seed), requests: Cell::new(0) };
        let workers = (0..WORKERS).map(|_| self.worker(start, &progress));
        if let Err(failure) = futures::future::try_join_all(workers).await {
            Box::pin(self.report(*failure)).await;
        }
        let (end, requests) = (progress.next_seed.get(), progress.requests.get());
        let rate = requests as f64 / start.elapsed().as_secs_f64();
        announce(&format!(
            "{} random programs (seeds {} to {}), {requests} requests at {rate:.0}/s, no \
             difference",
            end - self.first_seed,
            self.first_seed,
            end - 1
        ));
    }

    /// Runs programs on its own pair of servers until time is up.
    async fn worker(&self, start: Instant, progress: &Progress) -> Result<(), Box<Failure>> {
        let mut pair = ServerPair::start(&self.etcd).await;
        while start.elapsed() < self.time || progress.next_seed.get() == self.first_seed {
            let seed = progress.next_seed.replace(progress.next_seed.get() + 1);
            let program = Program::new(seed);
            let guard = OnPanic(seed);
            if let Some(difference) = pair.compare(&program).await {
                return Err(Box::new(Failure { pair, program, difference }));
            }
            drop(guard);
            progress.requests.set(progress.requests.get() + program.requests.len());
        }
        Ok(())
    }

    async fn report(&self, failure: Failure) -> ! {
        let Failure { mut pair, program, difference: first } = failure;
        let seed = program.seed;
        announce(&format!("seed {seed} differs from etcd:\n{}", first.text()));
        let title = format!("Random program of seed {seed}");
        let mut smallest = first.script(&title, program.fresh);
        let shrunk = shrink::shrink(program, async |candidate| {
            let difference = pair.compare(candidate).await;
            if let Some(difference) = &difference {
                smallest = difference.script(&title, candidate.fresh);
            }
            difference.is_some()
        });
        if !shrunk.await {
            announce("the difference did not reproduce");
        }
        let dir = run::script_dir().join("found");
        fs::create_dir_all(&dir).unwrap();
        let path = dir.join(format!("seed_{seed}.txt"));
        fs::write(&path, &smallest).unwrap();
        panic!("seed {seed} differs from etcd; see {}:\n{smallest}", path.display());
    }
}

/// Progress shared by all workers.
struct Progress {
    next_seed: Cell<u64>,
    requests: Cell<usize>,
}

struct Failure {
    pair: ServerPair,
    program: Program,
    difference: Difference,
}

/// Prints the seed if its program panics.
struct OnPanic(u64);

impl Drop for OnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            announce(&format!("in the random program of seed {}", self.0));
        }
    }
}

struct ServerPair {
    binary: PathBuf,
    etcd: Target,
    orrery: Target,
}

impl ServerPair {
    async fn start(binary: &PathBuf) -> ServerPair {
        let mut setup = Setup::new(1);
        setup.binary.clone_from(binary);
        // Box these large futures to keep the enclosing ones small.
        let etcd = Box::pin(Target::start(setup));
        let orrery = Box::pin(Target::start(Setup::new(1)));
        let (etcd, orrery) = tokio::join!(etcd, orrery);
        ServerPair { binary: binary.clone(), etcd, orrery }
    }

    /// Runs the program on both servers, and returns the first difference.
    async fn compare(&mut self, program: &Program) -> Option<Difference> {
        if program.fresh {
            let mut fresh = ServerPair::start(&self.binary).await;
            return fresh.run(&program.requests).await;
        }
        tokio::join!(reset(&mut self.etcd.server), reset(&mut self.orrery.server));
        self.run(&program.requests).await
    }

    async fn run(&mut self, requests: &[Request]) -> Option<Difference> {
        let mut common = Vec::new();
        for request in requests.iter().map(Some).chain([None]) {
            let (etcd, orrery) = tokio::join!(
                step(&mut self.etcd.server, request),
                step(&mut self.orrery.server, request)
            );
            if etcd != orrery {
                return Some(Difference { common, etcd, orrery });
            }
            common.extend(etcd);
        }
        None
    }
}

/// Starts a case above any compacted revision, so that responses do not depend on earlier programs.
async fn reset(server: &mut Server) {
    let put = PutRequest { key: Bytes::from_static(b"a"), ..PutRequest::default() };
    server.execute(Request::Put(put)).await;
    server.begin_case().await;
}

/// Executes one request, or `None` at the end of the program. First drains any watch streams whose
/// pending events could affect the result.
async fn step(server: &mut Server, request: Option<&Request>) -> Vec<Exchange> {
    let streams = match request {
        None | Some(Request::Compact(_)) => server.streams(),
        Some(Request::Cancel { stream, .. } | Request::Progress { stream }) => vec![stream.clone()],
        Some(_) => Vec::new(),
    };
    let mut exchanges = Vec::new();
    for stream in &streams {
        exchanges.extend(server.settle(stream).await);
    }
    if let Some(request) = request {
        let translated = translate(request.clone(), server.fmt);
        let resp = server.execute(translated).await;
        exchanges.push((request.clone(), normalize(request, resp)));
    }
    // These responses carry the current revision, so collect them before the next write.
    if let Some(Request::Cancel { stream, .. } | Request::Progress { stream }) = request {
        exchanges.extend(server.settle(stream).await);
    }
    exchanges
}

/// Removes nondeterminism: etcd's order of lease keys, and the remaining TTL.
fn normalize(request: &Request, mut resp: Lines) -> Lines {
    if !matches!(request, Request::TimeToLive(_)) {
        return resp;
    }
    resp.sort();
    for line in &mut resp {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["id", id, "ttl", ttl, "granted", granted] = words[..]
            && let (Ok(left), Ok(all)) = (ttl.parse::<i64>(), granted.parse::<i64>())
            && (0..=server::MAX_ELAPSED).contains(&(all - left))
        {
            *line = format!("id {id} ttl {all} granted {all}");
        }
    }
    resp
}

impl Difference {
    /// Formats the differing exchanges.
    fn text(&self) -> String {
        format!("etcd:\n{}\nOrrery:\n{}", text(&self.etcd), text(&self.orrery))
    }

    /// Renders a script with etcd's responses, preceded by Orrery's differing ones as prose.
    fn script(&self, title: &str, fresh: bool) -> String {
        let condition = if fresh { "fresh\n" } else { "" };
        let mut script = String::from("Orrery's last responses:\n");
        for line in text(&self.orrery).lines() {
            let _ = writeln!(script, "    {line}");
        }
        let etcd = text(&self.common) + &text(&self.etcd);
        let _ = write!(script, "\n=== {title}\n{condition}\n{etcd}");
        if self.etcd.len() < self.orrery.len() {
            for stream in self.orrery.iter().filter_map(|(request, _)| stream(request)) {
                let _ = writeln!(script, "> silence stream={stream}");
            }
        }
        script
    }
}

fn stream(request: &Request) -> Option<&String> {
    match request {
        Request::Events { stream, .. } | Request::Next { stream } => Some(stream),
        _ => None,
    }
}

fn text(exchanges: &[Exchange]) -> String {
    let lines = exchanges
        .iter()
        .flat_map(|(request, resp)| print::lines(request).into_iter().chain(resp.iter().cloned()));
    lines.map(|line| line + "\n").collect()
}
