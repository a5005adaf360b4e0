//! How much more memory the process can allocate before its host refuses or kills it.
//!
//! [`measure`] compares the process with each of its limits, and converts the tightest one into a
//! ceiling for the heap. Between measurements, [`room`] only reads counters.

use rustix::process::{Resource, getrlimit};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const MIB: u64 = 1 << 20;
/// Page tables take 8 bytes for each page of 4 KiB, and count against a cgroup's limit.
const PAGE_TABLE_DIVISOR: u64 = 512;

/// The last known limit of the process's cgroup.
static CGROUP_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
/// The limit on resident memory.
static RESIDENT_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
/// The heap's footprint at which only the reserve is left.
static CEILING: AtomicU64 = AtomicU64::new(u64::MAX);
/// The ceiling for the footprint together with the gaps between blocks. Gaps count against
/// `RLIMIT_AS` and `RLIMIT_DATA`, and new blocks may not fit into them.
static MAPPED_CEILING: AtomicU64 = AtomicU64::new(u64::MAX);
/// The part of the reserve that writes may use once they have started.
static OVERDRAFT: AtomicU64 = AtomicU64::new(0);

/// The sizes of the process, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub resident: u64,
    /// The resident memory that no file backs, and that the kernel therefore cannot drop.
    anonymous: u64,
    /// What `RLIMIT_AS` limits.
    mapped: u64,
    /// What `RLIMIT_DATA` limits.
    writable: u64,
}

/// Returns the sizes of the process, or `None` without `/proc`.
pub fn sizes() -> Option<Sizes> {
    // The file stays open, because opening it takes several times as long as reading it.
    static STATM: OnceLock<File> = OnceLock::new();
    if STATM.get().is_none() {
        let _ = STATM.set(File::open("/proc/self/statm").ok()?);
    }
    let mut bytes = [0; 160];
    let len = STATM.get()?.read_at(&mut bytes, 0).ok()?;
    let text = str::from_utf8(&bytes[..len]).ok()?;
    let page = rustix::param::page_size() as u64;
    let field = |at| Some(text.split(' ').nth(at)?.parse::<u64>().ok()? * page);
    Some(Sizes {
        resident: field(1)?,
        anonymous: field(1)?.saturating_sub(field(2)?),
        mapped: field(0)?,
        writable: field(5)?,
    })
}

fn rlimit(resource: Resource) -> u64 {
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

/// Reads the limits again, and returns the lowest in bytes: the machine's memory, the limit of the
/// process's cgroup, `ulimit -d` or `ulimit -v`.
pub fn limit() -> u64 {
    let info = rustix::system::sysinfo();
    let [physical, swap] = [info.totalram, info.totalswap].map(|it| it * u64::from(info.mem_unit));
    let cgroup = crate::cgroup::refresh(CGROUP_MAX.load(Relaxed), |path| std::fs::read(path));
    CGROUP_MAX.store(cgroup, Relaxed);
    let for_system = (physical / 64 + 256 * MIB).min(physical / 8);
    let resident = cgroup.min(physical + swap - for_system);
    RESIDENT_MAX.store(resident, Relaxed);
    let rlimit = rlimit(Resource::Data).min(rlimit(Resource::As));
    cgroup.min(physical).min(rlimit)
}

/// Returns the limit on resident memory as of the last call of [`limit`]. It excludes the part of
/// the machine's memory that the system itself needs.
pub fn resident_limit() -> u64 {
    RESIDENT_MAX.load(Relaxed)
}

/// Returns the part of a limit that is kept for the log, for snapshots and for small commands.
fn reserve(limit: u64) -> u64 {
    (limit / 32 + 24 * MIB).min(limit / 8).min(256 * MIB)
}

/// Updates the result of [`room`], which takes a few microseconds. `used` is the size of all
/// allocations, including the parts that are not resident yet.
pub fn measure(used: u64) {
    let footprint = holdfast_heap::footprint_bytes() as u64;
    let reusable = holdfast_heap::free_bytes() as u64;
    let spare = holdfast_heap::spare_mapped_bytes() as u64;
    let [resident, writable, mapped] = sizes().map_or([0; 3], |it| {
        [
            it.anonymous.saturating_sub(reusable) + it.anonymous / PAGE_TABLE_DIVISOR,
            it.writable.saturating_sub(spare),
            it.mapped.saturating_sub(spare),
        ]
    });
    let ceiling = |limit: u64, usage: u64| {
        ((limit - reserve(limit)).saturating_add(footprint)).saturating_sub(usage.max(used))
    };
    let [writable_max, mapped_max] = [Resource::Data, Resource::As].map(rlimit);
    let lowest = ceiling(RESIDENT_MAX.load(Relaxed), resident)
        .min(ceiling(writable_max, writable))
        .min(ceiling(mapped_max, mapped));
    CEILING.store(lowest, Relaxed);
    // Gaps may take a quarter of the reserve, so that deleting keys on a full node admits the writes
    // that refill them.
    let with_gaps = |limit, usage| ceiling(limit, usage).saturating_add(reserve(limit) / 4);
    let lowest = with_gaps(writable_max, writable).min(with_gaps(mapped_max, mapped));
    MAPPED_CEILING.store(lowest, Relaxed);
    let limit = RESIDENT_MAX.load(Relaxed).min(writable_max).min(mapped_max);
    OVERDRAFT.store(reserve(limit) / 4, Relaxed);
}

/// Returns how far the heap can grow until it has taken `overdraft` bytes of the reserve.
#[inline]
fn spare(overdraft: u64) -> u64 {
    let gaps = holdfast_heap::stranded_bytes() as u64;
    let ceiling = (CEILING.load(Relaxed)).min(MAPPED_CEILING.load(Relaxed).saturating_sub(gaps));
    (ceiling.saturating_add(overdraft)).saturating_sub(holdfast_heap::footprint_bytes() as u64)
}

/// Returns how many bytes remain until the data must stop growing, even in the middle of a
/// transaction. It exceeds [`room`] by a part of the reserve.
#[inline]
pub fn margin() -> u64 {
    spare(OVERDRAFT.load(Relaxed))
}

/// Returns how many bytes a snapshot may briefly allocate, which includes half of the reserve.
pub fn snapshot_room() -> u64 {
    spare(2 * OVERDRAFT.load(Relaxed))
}

/// Returns how many bytes one command may allocate. That is never all the spare memory, so that
/// other clients can continue.
#[inline]
pub fn room() -> u64 {
    let spare = spare(0);
    spare - (spare / 2).min(16 * MIB)
}
