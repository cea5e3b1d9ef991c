//! Differential fuzzing: runs random programs on Orrery and etcd in lockstep until a response
//! differs, then shrinks that program and saves it as a script.

use std::{
    cell::Cell,
    fmt::Write as _,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use base::proto::etcdserverpb::PutRequest;
use bytes::Bytes;

use super::{
    Asked, announce,
    offsets::in_numbers_of_the_server,
    print,
    program::Program,
    request::Request,
    response::Lines,
    run,
    server::{self, Server},
    shrink,
};
use testkit::members::Setup;

/// Programs run in parallel. They mostly wait for streams to go quiet.
const LANES: usize = 3;

/// Configuration of a fuzzing run.
pub(crate) struct Search {
    pub etcd: PathBuf,
    pub first_seed: u64,
    pub time: Duration,
}

/// A request and its response.
type Exchange = (Request, Lines);

/// The exchanges up to and including the first mismatch.
struct Difference {
    agreed: Vec<Exchange>,
    etcd: Vec<Exchange>,
    ours: Vec<Exchange>,
}

impl Search {
    /// Runs programs with consecutive seeds. Panics at the first difference.
    pub(crate) async fn run(&self) {
        announce(&format!("random programs from seed {} for {:?}", self.first_seed, self.time));
        let begin = Instant::now();
        let tally = Tally { next_seed: Cell::new(self.first_seed), requests: Cell::new(0) };
        let lanes = (0..LANES).map(|_| self.lane(begin, &tally));
        if let Err(found) = futures::future::try_join_all(lanes).await {
            self.report(*found).await;
        }
        let (end, requests) = (tally.next_seed.get(), tally.requests.get());
        let rate = requests as f64 / begin.elapsed().as_secs_f64();
        announce(&format!(
            "{} random programs (seeds {} to {}), {requests} requests at {rate:.0}/s, no \
             difference",
            end - self.first_seed,
            self.first_seed,
            end - 1
        ));
    }

    /// Runs programs on its own pair of servers until time is up.
    async fn lane(&self, begin: Instant, tally: &Tally) -> Result<(), Box<Found>> {
        let mut twins = Twins::start(&self.etcd).await;
        while begin.elapsed() < self.time || tally.next_seed.get() == self.first_seed {
            let seed = tally.next_seed.replace(tally.next_seed.get() + 1);
            let program = Program::new(seed);
            let name_seed = OnPanic(seed);
            if let Some(difference) = twins.differ(&program).await {
                return Err(Box::new(Found { twins, program, difference }));
            }
            drop(name_seed);
            tally.requests.set(tally.requests.get() + program.requests.len());
        }
        Ok(())
    }

    async fn report(&self, found: Found) -> ! {
        let Found { mut twins, program, difference: first } = found;
        let seed = program.seed;
        announce(&format!("seed {seed} differs from etcd:\n{}", first.text()));
        let title = format!("Random program of seed {seed}");
        let mut smallest = first.script(&title, program.fresh);
        let shrunk = shrink::shrink(program, async |candidate| {
            let difference = twins.differ(candidate).await;
            if let Some(difference) = &difference {
                smallest = difference.script(&title, candidate.fresh);
            }
            difference.is_some()
        });
        if !shrunk.await {
            announce("the difference did not reproduce");
        }
        let folder = run::folder().join("found");
        fs::create_dir_all(&folder).unwrap();
        let path = folder.join(format!("seed_{seed}.txt"));
        fs::write(&path, &smallest).unwrap();
        panic!("seed {seed} differs from etcd; see {}:\n{smallest}", path.display());
    }
}

/// Progress shared by all workers.
struct Tally {
    next_seed: Cell<u64>,
    requests: Cell<usize>,
}

struct Found {
    twins: Twins,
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

struct Twins {
    binary: PathBuf,
    etcd: Asked,
    ours: Asked,
}

impl Twins {
    async fn start(binary: &PathBuf) -> Twins {
        let mut setup = Setup::new(1);
        setup.binary.clone_from(binary);
        // Box these large futures to keep the enclosing ones small.
        let etcd = Box::pin(Asked::start(setup));
        let ours = Box::pin(Asked::start(Setup::new(1)));
        let (etcd, ours) = tokio::join!(etcd, ours);
        Twins { binary: binary.clone(), etcd, ours }
    }

    /// Runs the program on both servers, and returns the first difference.
    async fn differ(&mut self, program: &Program) -> Option<Difference> {
        if program.fresh {
            let mut fresh = Twins::start(&self.binary).await;
            return fresh.run(&program.requests).await;
        }
        tokio::join!(begin(&mut self.etcd.server), begin(&mut self.ours.server));
        self.run(&program.requests).await
    }

    async fn run(&mut self, requests: &[Request]) -> Option<Difference> {
        let mut agreed = Vec::new();
        for request in requests.iter().map(Some).chain([None]) {
            let (etcd, ours) = tokio::join!(
                play(&mut self.etcd.server, request),
                play(&mut self.ours.server, request)
            );
            if etcd != ours {
                return Some(Difference { agreed, etcd, ours });
            }
            agreed.extend(etcd);
        }
        None
    }
}

/// Starts a case above any compacted revision, so that responses do not depend on earlier programs.
async fn begin(server: &mut Server) {
    let put = PutRequest { key: Bytes::from_static(b"a"), ..PutRequest::default() };
    server.answer(Request::Put(put)).await;
    server.begin_case().await;
}

/// Executes one request, or `None` at the end of the program. First drains any watch streams whose
/// pending events could affect the result.
async fn play(server: &mut Server, request: Option<&Request>) -> Vec<Exchange> {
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
        let numbered = in_numbers_of_the_server(request.clone(), server.frame);
        let answer = server.answer(numbered).await;
        exchanges.push((request.clone(), comparable(request, answer)));
    }
    if let Some(Request::Progress { stream }) = request {
        exchanges.push(server.progress(stream).await);
    }
    // A cancel response carries the current revision, so collect it before the next write.
    if let Some(Request::Cancel { stream, .. }) = request {
        exchanges.extend(server.settle(stream).await);
    }
    exchanges
}

/// Removes nondeterminism: etcd's order of lease keys, and the remaining TTL.
fn comparable(request: &Request, mut answer: Lines) -> Lines {
    if !matches!(request, Request::TimeToLive(_)) {
        return answer;
    }
    answer.sort();
    for line in &mut answer {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["id", id, "ttl", ttl, "granted", granted] = words[..]
            && let (Ok(left), Ok(all)) = (ttl.parse::<i64>(), granted.parse::<i64>())
            && (0..=server::MOST_ELAPSED).contains(&(all - left))
        {
            *line = format!("id {id} ttl {all} granted {all}");
        }
    }
    answer
}

impl Difference {
    /// Formats the differing exchanges.
    fn text(&self) -> String {
        format!("etcd:\n{}\nours:\n{}", text(&self.etcd), text(&self.ours))
    }

    /// Renders a script with etcd's responses, preceded by Orrery's differing ones as prose.
    fn script(&self, title: &str, fresh: bool) -> String {
        let condition = if fresh { "fresh\n" } else { "" };
        let mut script = String::from("Orrery's last responses:\n");
        for line in text(&self.ours).lines() {
            let _ = writeln!(script, "    {line}");
        }
        let etcd = text(&self.agreed) + &text(&self.etcd);
        let _ = write!(script, "\n=== {title}\n{condition}\n{etcd}");
        if self.etcd.len() < self.ours.len() {
            for stream in self.ours.iter().filter_map(|(request, _)| stream(request)) {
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
    let lines = exchanges.iter().flat_map(|(request, answer)| {
        print::lines(request).into_iter().chain(answer.iter().cloned())
    });
    lines.map(|line| line + "\n").collect()
}
