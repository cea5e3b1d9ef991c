//! Reads this process's memory limit from Linux.

use std::{fs, path::Path};

/// Returns the lowest of the physical memory and the limits of this process's cgroup and its
/// ancestors, in bytes. `root` contains `proc` and `sys`.
pub(super) fn read(root: &Path) -> Option<u64> {
    let text = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(physical_bytes(&text(Path::new("proc/meminfo"))));
    for line in text(Path::new("proc/self/cgroup")).lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let Some((controllers, group)) = fields.next().zip(fields.next()) else { continue };
        let (mount, files): (_, &[_]) = match controllers {
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        // In a container, the cgroup may be mounted as the root, which is the last ancestor.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                |file| text(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

fn physical_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(cgroup: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("proc/meminfo", "MemTotal:    1000 kB");
        write("proc/self/cgroup", cgroup);
        limits.iter().for_each(|(file, text)| write(&format!("sys/fs/cgroup/{file}"), text));
        read(root.path())
    }

    #[test]
    fn takes_the_lowest_limit() {
        assert_eq!(limit("0::/", &[("memory.max", "max")]), Some(1_024_000));
        let nested =
            [("pod/app/memory.max", "900"), ("pod/memory.high", "700"), ("other/memory.max", "1")];
        assert_eq!(limit("0::/pod/app", &nested), Some(700));
        let version_1 = [("memory/memory.limit_in_bytes", "500")];
        assert_eq!(limit("5:cpu:/\n4:memory:/docker/1f", &version_1), Some(500));
        assert_eq!(read(Path::new("/nonexistent")), None);
    }
}
