//! The persisted history of a run.

use serde::{Deserialize, Serialize};

use super::{
    probe::{Op, Probe},
    read_mode::ReadModes,
};

/// A history may take 1/N of the memory. A report may compare two, and sorts copies of each.
const MEMORY_DIVISOR: u64 = 4;

/// The parameters, faults and final results of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Run {
    /// Server name and version, such as "Orrery 0.1.0".
    pub(crate) server: String,
    #[serde(default)]
    pub(crate) read_modes: ReadModes,
    /// Start time by the local wall clock.
    pub(crate) began_unix_ms: u64,
    pub(crate) seconds: f64,
    pub(crate) regions: Vec<Region>,
    /// Round-trip times in milliseconds, indexed like `regions`; empty if unknown.
    pub(crate) round_trips_ms: Vec<Vec<f64>>,
    pub(crate) acts: Vec<Op>,
    /// Requests per second of each operation from each region.
    pub(crate) rate: f64,
    pub(crate) max_staleness_ms: u64,
    pub(crate) faults: Vec<Fault>,
    /// Number of acknowledged writes missing at the end.
    pub(crate) lost: u64,
    /// Acknowledgement times of the lost writes, in nanoseconds since the start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lost_at: Vec<u64>,
    /// Number of keys that could not be read at the end, and so may have lost writes.
    pub(crate) unread: u64,
    /// Number of keys written.
    pub(crate) keys: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Region {
    pub(crate) name: String,
    /// 0 for the write region.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) failover_priority: Option<u32>,
}

/// An injected fault. Times are seconds since the start of the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Fault {
    /// The kind of fault, such as "region isolated".
    pub(crate) what: String,
    /// The affected region or member, such as "eastus-0".
    pub(crate) target: String,
    pub(crate) from: f64,
    pub(crate) until: f64,
    /// Regions whose clients could not be served during the fault.
    #[serde(default)]
    pub(crate) lost_regions: Vec<String>,
}

impl Run {
    /// Returns whether the cluster was given by its endpoints, so that its faults are unknown.
    pub(crate) fn is_remote(&self) -> bool {
        self.round_trips_ms.is_empty()
    }

    /// Names the server and its read mode, which tell the runs of a comparison apart.
    pub(crate) fn label(&self) -> String {
        match self.read_modes.names.join(" and ") {
            modes if modes.is_empty() => self.server.clone(),
            modes => format!("{}, {modes}", self.server),
        }
    }

    /// Returns a line about the read mode, unless the server is one that has none.
    pub(crate) fn read_mode_line(&self) -> Option<String> {
        self.server
            .starts_with("Orrery")
            .then(|| format!("read mode: {}", self.read_modes.describe()))
    }

    /// Says which regions the aggregate rows cover.
    pub(crate) fn aggregate(&self) -> &'static str {
        if self.is_remote() { "all" } else { "surviving" }
    }
}

impl Fault {
    /// Returns a label such as "region lost: eastus".
    pub(crate) fn name(&self) -> String {
        format!("{}: {}", self.what, self.target)
    }
}

/// A run with all of its requests.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct History {
    pub(crate) run: Run,
    pub(crate) probes: Vec<Probe>,
}

impl History {
    /// Serializes to JSON Lines: the run, then one line per request.
    pub(crate) fn to_lines(&self) -> serde_json::Result<String> {
        let mut text = serde_json::to_string(&self.run)?;
        text.push('\n');
        for probe in &self.probes {
            text.push_str(&serde_json::to_string(probe)?);
            text.push('\n');
        }
        Ok(text)
    }

    /// # Errors
    /// Fails if a line is unreadable, malformed or too long, if the first line is missing, or if
    /// the history does not fit into `memory_bytes`. Its checks and percentiles need all of it.
    pub(crate) fn from_lines(
        mut input: impl std::io::BufRead,
        memory_bytes: u64,
    ) -> anyhow::Result<History> {
        let mut line = Vec::new();
        orrery_input::lines::read(&mut input, &mut line)?;
        let run = serde_json::from_slice(&line)?;
        let mut probes = Vec::new();
        let bytes_max = memory_bytes / MEMORY_DIVISOR;
        let mut bytes = 0;
        while orrery_input::lines::read(&mut input, &mut line)? {
            bytes += line.len().max(size_of::<Probe>()) as u64;
            anyhow::ensure!(
                bytes <= bytes_max,
                "the history is too large: the limit is {} MiB; to raise it, give this command more \
                 memory",
                bytes_max >> 20
            );
            probes.push(serde_json::from_slice(&line)?);
        }
        Ok(History { run, probes })
    }

    /// Returns the requests whose client's region was not lost while they were in flight.
    pub(crate) fn surviving(&self) -> impl Iterator<Item = &Probe> {
        self.probes.iter().filter(|probe| !self.in_lost_region(probe))
    }

    fn in_lost_region(&self, probe: &Probe) -> bool {
        let Some(region) = self.run.regions.get(probe.region) else { return false };
        let seconds = |nanos: u64| nanos as f64 / super::stats::NANOS as f64;
        let (due, ended) = (seconds(probe.due), seconds(probe.ended));
        self.run.faults.iter().any(|fault| {
            fault.from <= ended && due <= fault.until && fault.lost_regions.contains(&region.name)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sla::probe::Outcome;
    use orrery_types::Level;

    fn history() -> History {
        let region =
            |name: &str, failover_priority| Region { name: name.to_owned(), failover_priority };
        let fault = Fault {
            what: "region isolated".to_owned(),
            target: "westeurope".to_owned(),
            from: 1.0,
            until: 2.0,
            lost_regions: vec!["westeurope".to_owned()],
        };
        let probe = |region, due| Probe {
            region,
            member: 0,
            act: Op::Read(Level::Session),
            key: 3,
            due,
            sent: due,
            ended: due + 5,
            outcome: Outcome::Done,
            counter: Some(1),
            revision: Some(7),
            token: Some(6),
            error: None,
        };
        let run = Run {
            server: "orrery".to_owned(),
            read_modes: ReadModes::default(),
            began_unix_ms: 1,
            seconds: 3.0,
            regions: vec![region("eastus", Some(0)), region("westeurope", None)],
            round_trips_ms: Vec::new(),
            acts: vec![Op::Write, Op::Read(Level::Session)],
            rate: 10.0,
            max_staleness_ms: 5000,
            faults: vec![fault],
            lost: 0,
            lost_at: Vec::new(),
            unread: 0,
            keys: 4,
        };
        let at = [500_000_000, 1_500_000_000, 2_500_000_000];
        let probes = at.iter().flat_map(|at| [probe(0, *at), probe(1, *at)]).collect();
        History { run, probes }
    }

    #[test]
    fn history_round_trips() {
        let lines = history().to_lines().expect("history serializes");
        assert_eq!(lines.lines().count(), 7);
        let read = |memory_bytes| History::from_lines(lines.as_bytes(), memory_bytes);
        assert_eq!(read(1 << 20).expect("history parses"), history());
        assert!(read(1 << 10).unwrap_err().to_string().starts_with("the history is too large"));
    }

    #[test]
    fn excludes_lost_region_only_during_fault() {
        let history = history();
        let surviving: Vec<(usize, u64)> =
            history.surviving().map(|probe| (probe.region, probe.due / 1_000_000)).collect();
        assert_eq!(surviving, [(0, 500), (1, 500), (0, 1500), (0, 2500), (1, 2500)]);
    }
}
