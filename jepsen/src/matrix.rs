//! The test matrix: enumerates its cells, finds pending ones, and writes the summary.

pub mod summary;

use std::{fs, path::Path};

use anyhow::{Context, Result};
use orrery_testkit::results::Block;

use crate::{nemesis::Nemesis, server::Kind, workload::Workload};
use summary::Cell;

/// One run of the matrix.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub server: Kind,
    pub workload: Workload,
    pub nemesis: Nemesis,
    pub members: usize,
    pub seconds: u64,
    pub seed: u64,
}

/// Workload duration of each cell.
const SECONDS: u64 = 60;

/// Every third cell has five members.
const LARGE_EVERY: usize = 3;

/// Number of cells also run against etcd.
const REFERENCES: usize = 12;

/// Minimum number of cells per workload and per nemesis.
const REPEATS: usize = 3;

/// Workloads of the nemeses with long faults: they cover leases, all requests and streams.
const LIVENESS_WORKLOADS: [Workload; REPEATS] = [Workload::Lease, Workload::Mix, Workload::Watch];

/// Returns all cells: each nemesis `REPEATS` times with a different workload, which also covers
/// every workload. Cells with an etcd reference come first, each directly before its reference so
/// that the two run close in time. Any prefix of the rest is diverse too.
pub fn cells() -> Vec<Plan> {
    let orrery = orrery_cells();
    // Skip the clock nemesis: the preloaded shim has no effect on etcd's binary.
    let compared = orrery.iter().filter(|cell| cell.nemesis != Nemesis::Clock);
    let compared: Vec<&Plan> = compared.step_by(LARGE_EVERY).take(REFERENCES).collect();
    let pairs = compared
        .iter()
        .flat_map(|cell| [(*cell).clone(), Plan { server: Kind::Etcd, ..(*cell).clone() }]);
    let unpaired = orrery.iter().filter(|cell| !compared.contains(cell)).cloned();
    pairs.chain(unpaired).collect()
}

fn orrery_cells() -> Vec<Plan> {
    let is_short =
        |nemesis: &Nemesis| *nemesis != Nemesis::None && !Nemesis::LONG.contains(nemesis);
    let short: Vec<Nemesis> = Nemesis::all().iter().copied().filter(is_short).collect();
    let workloads: Vec<Workload> =
        Workload::ALL.into_iter().filter(|workload| !workload.must_fail()).collect();
    let mut cells = Vec::new();
    for round in 0..REPEATS {
        for (i, nemesis) in short.iter().enumerate() {
            let workload =
                workloads[(i + round * (workloads.len() / REPEATS + 1)) % workloads.len()];
            cells.push((workload, *nemesis));
        }
    }
    for workload in LIVENESS_WORKLOADS {
        cells.extend(Nemesis::LONG.map(|nemesis| (workload, nemesis)));
    }
    let plans = cells.into_iter().enumerate().map(|(index, (workload, nemesis))| Plan {
        server: Kind::Orrery,
        workload,
        nemesis,
        members: if index % LARGE_EVERY == LARGE_EVERY - 1 { 5 } else { 3 },
        seconds: SECONDS,
        seed: index as u64 + 1,
    });
    plans.collect()
}

impl Plan {
    /// Returns the `jepsen run` arguments for this cell.
    pub fn args(&self, out: &Path) -> Vec<String> {
        let server = self.server.name();
        let numbers = [
            ("--members", self.members as u64),
            ("--seconds", self.seconds),
            ("--seed", self.seed),
        ];
        let mut args: Vec<String> =
            ["run", "--server", server, "--workload", self.workload.name(), "--nemesis"]
                .map(str::to_owned)
                .into();
        args.push(self.nemesis.name());
        for (flag, number) in numbers {
            args.extend([flag.to_owned(), number.to_string()]);
        }
        args.extend(["--out".to_owned(), out.display().to_string()]);
        args
    }

    /// Returns the name of the cell's directory and result.
    pub fn name(&self) -> String {
        let server = self.server.name();
        let (workload, nemesis) = (self.workload.name(), self.nemesis.name());
        format!("{server}-{workload}-{nemesis}-{}-{}", self.seed, self.members)
    }

    fn is_done(&self, cells: &[Cell]) -> bool {
        cells.iter().any(|cell| {
            cell.server.starts_with(self.server.name())
                && cell.workload == self.workload.name()
                && cell.nemesis == self.nemesis.name()
                && (cell.seed, cell.members) == (self.seed, self.members)
        })
    }
}

/// Returns the cells that have no result in `results`.
///
/// # Errors
/// Fails if the results cannot be read.
pub fn pending(results: &Path) -> Result<Vec<Plan>> {
    let done = Cell::read_all(results).context("results")?;
    Ok(without_result(&done))
}

fn without_result(done: &[Cell]) -> Vec<Plan> {
    cells().into_iter().filter(|plan| !plan.is_done(done)).collect()
}

/// Returns the verdict and the tables of the manual's page.
///
/// # Errors
/// Fails if the results cannot be read.
pub fn sections(results: &Path) -> Result<(Block, Vec<Block>)> {
    let cells = Cell::read_all(results).context("results")?;
    let verdict = summary::verdict(&cells);
    let verdict = match without_result(&cells).len() {
        0 => verdict,
        count => format!("{verdict} Cells without a result: {count}."),
    };
    Ok((Block::Text(verdict), summary::tables(&cells)))
}

/// Writes an HTML page with every cell beside the results.
///
/// # Errors
/// Fails if the results cannot be read or the page cannot be written.
pub fn write_index(results: &Path) -> Result<()> {
    let cells = Cell::read_all(results).context("results")?;
    Ok(fs::write(results.with_extension("html"), summary::index_html(&cells))?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn matrix_covers_all_workloads_and_nemeses() {
        let cells = cells();
        let orrery: Vec<&Plan> = cells.iter().filter(|cell| cell.server == Kind::Orrery).collect();
        let (mut workloads, mut nemeses) = (BTreeMap::new(), BTreeMap::new());
        for cell in &orrery {
            *workloads.entry(cell.workload).or_insert(0) += 1;
            *nemeses.entry(cell.nemesis).or_insert(0) += 1;
        }
        let want = Workload::ALL.iter().filter(|workload| !workload.must_fail()).count();
        assert_eq!((workloads.len(), nemeses.len()), (want, Nemesis::all().len() - 1));
        assert!(workloads.values().chain(nemeses.values()).all(|count| *count >= REPEATS));
        assert!(orrery.len() >= 60);
        assert!(orrery.iter().filter(|cell| cell.members == 5).count() * 3 >= orrery.len());
        assert!(cells.len() - orrery.len() >= 10);
    }
}
