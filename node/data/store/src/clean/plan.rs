//! Chooses the segments to clean.

/// Cleaning starts when segments are this large relative to their live bytes. With uniform
/// overwrites, it then copies about 1.2 bytes per spilled byte.
const SIZE_PERCENT: u64 = 133;
/// The same on a nearly full disk.
const TIGHT_SIZE_PERCENT: u64 = 110;
/// Above this size, cleaning does not yield to the log.
const URGENT_SIZE_PERCENT: u64 = 142;
/// The disk is nearly full if it has room for fewer segments.
const TIGHT_SEGMENTS: u64 = 6;
/// Small segments are merged once there are twice this many. This many of the largest are left
/// alone, so that a merged segment is not copied again by each merge.
const SMALL_SEGMENTS: usize = 16;
/// A job frees nothing before it ends, so its victims and the segments' worth of bytes that it reads
/// are limited.
const VICTIMS_MAX: usize = 256;
const READ_SEGMENTS_MAX: u64 = 16;

#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub id: u128,
    pub len: u64,
    pub live_bytes: u64,
    pub is_damaged: bool,
}

/// Returns the victims of the next job, which may write `free_bytes`, and whether it is urgent.
pub(super) fn choose(
    mut all: Vec<Candidate>,
    segment_bytes: u64,
    free_bytes: u64,
) -> (Vec<Candidate>, bool) {
    let len: u64 = all.iter().map(|it| it.len).sum();
    let live: u64 = all.iter().map(|it| it.live_bytes).sum();
    let exceeds = |percent: u64| len > live * percent / 100 + segment_bytes / 4;
    let is_tight = free_bytes < TIGHT_SEGMENTS * segment_bytes;
    let percent = if is_tight {
        TIGHT_SIZE_PERCENT
    } else {
        SIZE_PERCENT
    };
    all.retain(|it| it.live_bytes <= free_bytes);
    let mut victims_min = 1;
    if all.iter().any(|it| it.is_damaged) {
        all.retain(|it| it.is_damaged);
    } else if exceeds(percent) {
        all.retain(|it| it.len * 100 > it.live_bytes * percent);
        keep_lowest(&mut all, VICTIMS_MAX, |it| (it.live_bytes << 16) / it.len);
    } else {
        all.retain(|it| it.len < segment_bytes / 4);
        let count = match all.len().saturating_sub(SMALL_SEGMENTS) {
            ..SMALL_SEGMENTS => 0,
            count => count.min(VICTIMS_MAX),
        };
        keep_lowest(&mut all, count, |it| it.len);
        victims_min = 2;
    }
    let (mut written, mut read) = (0, 0);
    let fitting = all.iter().take(VICTIMS_MAX).take_while(|it| {
        let is_first = read == 0;
        (written, read) = (written + it.live_bytes, read + it.len);
        // Two segments that are just over half full still fit.
        let fits = written <= free_bytes.min(segment_bytes * 5 / 4);
        is_first || (fits && read <= READ_SEGMENTS_MAX * segment_bytes)
    });
    let count = fitting.count();
    all.truncate(if count < victims_min { 0 } else { count });
    (all, is_tight || exceeds(URGENT_SIZE_PERCENT))
}

/// Keeps the `count` candidates of the lowest rank, in order.
fn keep_lowest(all: &mut Vec<Candidate>, count: usize, rank: fn(&Candidate) -> u64) {
    if count < all.len() {
        all.select_nth_unstable_by_key(count, rank);
        all.truncate(count);
    }
    all.sort_unstable_by_key(rank);
}
