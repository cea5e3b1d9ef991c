//! Probes which faults this host supports.

use std::path::Path;

use anyhow::Result;

use super::{DISK_MIB, World, packets::Shaper};
use orrery_testkit::tool::run;

/// A fault injection capability and, if it is missing, the reason.
#[derive(Debug)]
pub struct Capability {
    pub name: &'static str,
    pub missing: Option<String>,
}

/// Tries each fault mechanism on scratch hosts.
///
/// # Errors
/// Fails if hosts cannot be created, in which case no test can run.
pub fn probe(directory: &Path, clock_shim: Option<&Path>) -> Result<Vec<Capability>> {
    let world = World::create(directory, 2, DISK_MIB)?;
    let disk = &world.disks[0];
    let cap = |name, result: Result<()>| Capability {
        name,
        missing: result.err().map(|error| format!("{error:#}")),
    };
    let mut caps = vec![
        cap("network namespaces: partitions, loss, resets", Ok(())),
        cap("bandwidth", {
            world.network.limit(0, Some(1000)).and_then(|()| {
                run("tc", &["-n", "m0", "qdisc", "show"]).map(drop)?;
                world.network.limit(0, None)
            })
        }),
        cap("delay, reordering and duplication", Shaper::start(1, [].into()).map(drop)),
        cap("power loss", disk.cut_power().and_then(|()| disk.restore_power())),
        cap("full disks", disk.fill(1 << 20).and_then(|()| disk.unfill())),
        cap("slow disks", disk.throttle(20).and_then(|()| disk.throttle(0))),
        cap("hung disks", disk.freeze().and_then(|()| disk.thaw())),
        cap("monotonic clock offsets", {
            run("unshare", &["-T", "--monotonic", "1000", "true"]).map(drop)
        }),
    ];
    caps.push(Capability {
        name: "wall clock jumps",
        missing: clock_shim.is_none().then(|| "the clock shim is not built".to_owned()),
    });
    Ok(caps)
}
