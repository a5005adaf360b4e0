//! Identifies the memory that this process shares with others: its machine and its control groups.
//!
//! Addresses and host names cannot do that, because each container has its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// Returns the size in bytes of each pool, by a name that is the same in all processes that share
/// it. Returns nothing if a sandbox hides the machine's identity.
pub fn describe() -> BTreeMap<String, u64> {
    let Ok(boot_id) = fs::read_to_string("/proc/sys/kernel/random/boot_id") else {
        return BTreeMap::new();
    };
    let (machine, info) = (boot_id.trim(), rustix::system::sysinfo());
    let physical = info.totalram * u64::from(info.mem_unit);
    let pools = RefCell::new(BTreeMap::from([(machine.to_owned(), physical)]));
    crate::cgroup::memory_limit(|path| {
        let text = String::from_utf8_lossy(&fs::read(path).ok()?).into_owned();
        if crate::cgroup::LIMIT_FILES
            .iter()
            .any(|it| path.ends_with(it))
            && let Some(limit) = text.trim().parse().ok().filter(|it| *it < physical)
        {
            // Unlike its path, the inode of a group's file is the same in every namespace.
            let name = format!("{machine}/{}", path.metadata().ok()?.ino());
            pools.borrow_mut().insert(name, limit);
        }
        Some(text)
    });
    pools.into_inner()
}
