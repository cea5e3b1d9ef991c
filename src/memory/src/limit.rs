//! Reads this process's memory limit from Linux.

use std::{fs, path::Path};

use procfs::{FromRead, ProcessCGroup, ProcessCGroups};

/// Returns the lowest of the physical memory and the limits of this process's cgroup and its
/// ancestors, in bytes. `root` contains `proc` and `sys`.
pub(super) fn read(root: &Path, physical_bytes: Option<u64>) -> Option<u64> {
    let text = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(physical_bytes);
    let groups = ProcessCGroups::from_file(root.join("proc/self/cgroup"));
    for ProcessCGroup { controllers, pathname: group, .. } in groups.into_iter().flatten() {
        let (mount, files): (_, &[_]) = match controllers.as_slice() {
            [] => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            [name] if name == "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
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
        write("proc/self/cgroup", cgroup);
        limits.iter().for_each(|(file, text)| write(&format!("sys/fs/cgroup/{file}"), text));
        read(root.path(), Some(1_024_000))
    }

    #[test]
    fn takes_the_lowest_limit() {
        assert_eq!(limit("0::/", &[("memory.max", "max")]), Some(1_024_000));
        let nested =
            [("pod/app/memory.max", "900"), ("pod/memory.high", "700"), ("other/memory.max", "1")];
        assert_eq!(limit("0::/pod/app", &nested), Some(700));
        let version_1 = [("memory/memory.limit_in_bytes", "500")];
        assert_eq!(limit("5:cpu:/\n4:memory:/docker/1f", &version_1), Some(500));
        assert_eq!(read(Path::new("/nonexistent"), None), None);
    }
}
