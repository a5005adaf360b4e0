//! The memory limit of this process's control group, in cgroups v1 and v2.

use rustix::io::Errno;
use std::cell::Cell;
use std::io;
use std::path::{Component, Path, PathBuf};

/// Above `memory.high`, the kernel throttles a process until it no longer answers.
pub(crate) const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// Returns the lowest limit of the process's group and its ancestors. `read` returns the contents
/// of a file. Without a limit, v2 yields `None`, and v1 a number larger than any machine's memory.
pub fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let visible = mounts.lines().filter_map(|line| locate(line, &groups));
    let mut limits = Vec::new();
    for (mount, group) in visible {
        for dir in group.ancestors().map(|it| mount.join(it)) {
            let files = LIMIT_FILES.into_iter();
            limits.extend(files.filter_map(|file| read(&dir.join(file))));
        }
        // In v1, this also covers the ancestors that a container cannot see.
        let stat = read(&mount.join(group).join("memory.stat")).unwrap_or_default();
        let inherited = stat
            .lines()
            .find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
        limits.extend(inherited.map(str::to_owned));
    }
    limits.iter().filter_map(|it| it.trim().parse().ok()).min()
}

/// Returns the current limit, or `u64::MAX` without one. It does not rise above the `known` limit
/// while the process lacks the resources to read a file.
pub fn refresh(known: u64, read: impl Fn(&Path) -> io::Result<Vec<u8>>) -> u64 {
    let most = Cell::new(u64::MAX);
    let limit = memory_limit(|path| {
        let bytes = read(path).inspect_err(|error| {
            if let Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) = Errno::from_io_error(error) {
                most.set(known);
            }
        });
        Some(String::from_utf8_lossy(&bytes.ok()?).into())
    });
    limit.unwrap_or(u64::MAX).min(most.get())
}

/// If a line of `mountinfo` describes a hierarchy that can limit this process's memory, returns its
/// mount point and the relative path of the process's group.
fn locate(line: &str, groups: &str) -> Option<(PathBuf, PathBuf)> {
    let has = |list: &str, name: &str| list.split(',').any(|it| it == name);
    let (mount, file_system) = line.split_once(" - ")?;
    let controller = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if has(options, "memory") => "memory",
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        has(controllers, controller).then_some(Path::new(path))
    })?;
    let unescape = |field: &str| PathBuf::from(field.replace("\\040", " ").replace("\\134", "\\"));
    let mut fields = mount.split(' ').skip(3).map(unescape);
    // A container usually mounts only its own part of the hierarchy, which begins at `root`.
    let (root, mount_point) = (fields.next()?, fields.next()?);
    let group = group.strip_prefix(root).ok()?;
    let is_inside = group.components().all(|it| it != Component::ParentDir);
    is_inside.then(|| (mount_point, group.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "cgroup cgroup rw,cpu,memory";
    const V2: &str = "cgroup2 cgroup2 rw";

    fn limit(groups: &str, root: &str, kind: &str, files: &[(&str, &str)]) -> Option<u64> {
        let mounts =
            format!("1 0 8:1 / / rw - ext4 sda rw\n2 1 0:9 {root} /cg rw shared:4 - {kind}\n");
        let own = [
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", &mounts),
        ];
        memory_limit(|path| {
            let file = own.iter().chain(files).find(|it| Path::new(it.0) == path);
            file.map(|it| it.1.to_owned())
        })
    }

    #[test]
    fn limit_outlasts_a_lack_of_descriptors() {
        assert_eq!(refresh(100, |_| Err(Errno::MFILE.into())), 100);
        assert_eq!(refresh(100, |_| Err(Errno::NOENT.into())), u64::MAX);
    }

    #[test]
    fn throttling_is_a_limit() {
        let files = [("/cg/memory.max", "200"), ("/cg/memory.high", "100")];
        assert_eq!(limit("0::/", "/", V2, &files), Some(100));
    }

    #[test]
    fn v2_takes_the_lowest_limit_on_the_path() {
        let files = [
            ("/cg/a/memory.max", "500\n"),
            ("/cg/a/b/memory.max", "900\n"),
            ("/cg/a/b/c/memory.max", "max\n"),
            ("/cg/free/memory.max", "max\n"),
        ];
        assert_eq!(limit("0::/a/b/c", "/", V2, &files), Some(500));
        assert_eq!(limit("0::/free", "/", V2, &files), None);
        let container = [("/cg/memory.max", "300\n")];
        assert_eq!(limit("0::/", "/", V2, &container), Some(300));
        assert_eq!(
            limit("0::/a\\x2db", "/a\\134x2db", V2, &container),
            Some(300)
        );
        assert_eq!(limit("0::/a", "/other", V2, &container), None);
        assert_eq!(limit("0::/../a", "/", V2, &container), None);
    }

    #[test]
    fn v1_includes_hidden_ancestors() {
        let groups = "5:pids:/x\n4:cpu,memory:/pod/c:1\n0::/\n";
        let host = [("/cg/pod/memory.limit_in_bytes", "700\n")];
        assert_eq!(limit(groups, "/", V1, &host), Some(700));
        let container = [
            ("/cg/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/cg/memory.stat", "rss 1\nhierarchical_memory_limit 700\n"),
        ];
        assert_eq!(limit(groups, "/pod/c:1", V1, &container), Some(700));
    }
}
