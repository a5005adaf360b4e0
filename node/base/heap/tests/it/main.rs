//! Tests of the allocator, installed as this program's global allocator.

#[cfg(not(asan))]
mod address_space;
mod os_pages;

use std::alloc::{GlobalAlloc, Layout};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use holdfast_heap::{Clearing, Heap, Mover, PIECE_MAX, Ref, Relocate, Slabs, piece_bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use os_pages::{page_bytes, resident_bytes};

#[global_allocator]
static HEAP: Heap = Heap;

const MIB: usize = 1 << 20;

/// The tests share one heap, so each starts alone and with no free memory.
fn alone() -> (MutexGuard<'static, ()>, Slabs) {
    static TURN: Mutex<()> = Mutex::new(());
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut slabs = Slabs::default();
    compact(&mut slabs, |_, _| {});
    (turn, slabs)
}

/// Runs a round of compaction, and returns the bytes that it reports as freed.
fn compact(slabs: &mut Slabs, mut relocate: impl FnMut(&mut Slabs, &mut Mover)) -> usize {
    let (mut clearing, mut mover) = (Clearing::default(), Mover::default());
    while clearing.choose_step(slabs) {}
    loop {
        mover.begin_step(100);
        relocate(slabs, &mut mover);
        if !mover.has_stopped() {
            break;
        }
    }
    while clearing.release_step(slabs) {}
    holdfast_heap::purge(slabs);
    clearing.freed_bytes()
}

/// A block that is filled with one byte.
struct Block(*mut u8, Layout, u8);

// SAFETY: a block owns its memory.
unsafe impl Send for Block {}

impl Block {
    fn new(layout: Layout, is_zeroed: bool, mark: u8) -> Block {
        // SAFETY: the size is not zero.
        let mut block = match is_zeroed {
            true => Block(unsafe { HEAP.alloc_zeroed(layout) }, layout, 0),
            false => Block(unsafe { HEAP.alloc(layout) }, layout, 0),
        };
        block.check(if is_zeroed { layout.size() } else { 0 });
        block.fill(mark);
        block
    }

    fn resize(&mut self, size: usize, mark: u8) {
        let kept = size.min(self.1.size());
        // SAFETY: the block has this layout, and the size is not zero.
        self.0 = unsafe { HEAP.realloc(self.0, self.1, size) };
        self.1 = Layout::from_size_align(size, self.1.align()).unwrap();
        self.check(kept);
        self.fill(mark);
    }

    fn fill(&mut self, mark: u8) {
        // SAFETY: the block has this size.
        unsafe { self.0.write_bytes(mark, self.1.size()) };
        self.2 = mark;
    }

    fn check(&self, len: usize) {
        assert!(!self.0.is_null() && self.0.addr().is_multiple_of(self.1.align()));
        // SAFETY: the callers pass an initialized length.
        let bytes = unsafe { std::slice::from_raw_parts(self.0, len) };
        assert!(len == 0 || bytes[0] == self.2 && bytes[1..] == bytes[..len - 1]);
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.check(self.1.size());
        // SAFETY: the block has this layout.
        unsafe { HEAP.dealloc(self.0, self.1) };
    }
}

#[test]
fn blocks_keep_their_content_while_threads_exchange_them_and_pages_are_trimmed() {
    let (_turn, mut slabs) = alone();
    let (used, taken) = (holdfast_heap::used_bytes(), holdfast_heap::taken_bytes());
    let blocks: Vec<Mutex<Option<Block>>> = (0..6000).map(|_| Mutex::default()).collect();
    let work = |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        for step in 0..100_000 {
            let bits = match rng.random_range(0..20_000) {
                0 => 26,
                1..400 => 20,
                _ => rng.random_range(3..16),
            };
            let (size, mark) = (rng.random_range(1..1 << bits), rng.random_range(1..=255));
            let align = 1 << rng.random_range(0..if step % 50 == 0 { 18 } else { 5 });
            let layout = Layout::from_size_align(size, align).unwrap();
            let mut block = blocks[rng.random_range(0..blocks.len())].lock().unwrap();
            match &mut *block {
                _ if step / 10_000 % 2 == 1 && step % 8 > 0 => *block = None,
                Some(block) if step % 3 == 0 => block.resize(size, mark),
                _ => *block = Some(Block::new(layout, step % 5 == 0, mark)),
            }
        }
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let compactor = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                compact(&mut slabs, |_, _| std::thread::yield_now());
            }
        });
        let results = [1, 2, 3]
            .map(|seed| scope.spawn(move || work(seed)))
            .map(|it| it.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok) && compactor.join().is_ok());
    });
    drop(blocks);
    holdfast_heap::purge(&mut slabs);
    // The threads have exited, so their caches and counts are flushed.
    assert!(holdfast_heap::used_bytes() < used + MIB / 4);
    assert!(holdfast_heap::taken_bytes() < taken + MIB);
}

#[test]
fn pieces_keep_their_content_and_size_while_they_move() {
    let (_turn, mut slabs) = alone();
    let mut rng = StdRng::seed_from_u64(4);
    let mut live: Vec<(Ref, usize, u8)> = Vec::new();
    let (mut live_bytes, mut moved) = (0, 0);
    for step in 0..350_000 {
        if live.is_empty() || rng.random_ratio(if step % 100_000 < 50_000 { 9 } else { 1 }, 10) {
            let most = if step % 10 == 0 { PIECE_MAX } else { 90 };
            let bytes = rng.random_range(1..=most);
            let piece = slabs.alloc(bytes);
            // SAFETY: `piece` was just allocated with `bytes` bytes.
            unsafe { piece.address().write_bytes(step as u8, bytes) };
            live.push((piece, bytes, step as u8));
            live_bytes += piece_bytes(bytes);
        } else {
            let (piece, bytes, mark) = live.swap_remove(rng.random_range(0..live.len()));
            // SAFETY: the piece is initialized and still live.
            unsafe {
                assert_eq!(piece.piece().1, piece_bytes(bytes));
                let content = std::slice::from_raw_parts(piece.address(), bytes);
                assert!(content.iter().all(|it| *it == mark), "step {step}");
                slabs.free(piece, bytes);
            }
            live_bytes -= piece_bytes(bytes);
        }
        if step % 9_000 == 0 {
            compact(&mut slabs, |slabs, mover| {
                // SAFETY: the piece is live, and its reference is replaced.
                mover.each(live.len(), |mover, at| unsafe {
                    let piece = &mut live[at].0;
                    if at % 20 > 0 && mover.selects_at(piece.address(), 0) {
                        *piece = slabs.move_piece(*piece);
                        assert!(!mover.selects_at(piece.address(), 0));
                        moved += 1;
                    }
                });
            });
        }
        assert_eq!(slabs.live_bytes(), live_bytes);
    }
    assert!(moved > 10_000, "{moved}");
    let taken = holdfast_heap::taken_bytes();
    let pages = slabs.live_bytes() + slabs.free_bytes();
    drop(slabs);
    assert!(pages > 0 && holdfast_heap::taken_bytes() + pages <= taken + MIB / 4);
}

/// Returns one in `every` of 64 MiB of blocks with sizes up to `size_max`.
fn survivors(size_max: usize, every: usize) -> Vec<Box<[u8]>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut block = |n| vec![n as u8; rng.random_range(size_max / 2..size_max)].into();
    let all: Vec<Box<[u8]>> = (0..64 * MIB / size_max * 4 / 3).map(&mut block).collect();
    let mut kept = Vec::new();
    kept.extend(all.into_iter().step_by(every));
    kept
}

#[test]
#[cfg_attr(asan, ignore = "shadow memory is resident too")]
fn compaction_returns_the_memory_between_surviving_blocks() {
    let (_turn, mut slabs) = alone();
    let os_pages = page_bytes() * 128;
    // Each size class in use ends in a partly filled OS page.
    let rounding = (page_bytes() - 4096) * 128;
    for size_max in [100, 1000, 10_000, 100_000] {
        let before = resident_bytes();
        let mut kept = survivors(size_max, 10);
        let wasted = holdfast_heap::wasted_bytes(&slabs);
        let freed = compact(&mut slabs, |_, mover| kept.relocate(mover));
        let left = holdfast_heap::wasted_bytes(&slabs);
        assert!(left < MIB + rounding, "{size_max}: {left}");
        assert!(
            freed.abs_diff(wasted) < 2 * MIB + rounding,
            "{freed} of {wasted}"
        );
        let grown = resident_bytes().saturating_sub(before);
        assert!(grown < 10 * MIB + os_pages, "{size_max}: {grown}");
        assert_eq!(kept, survivors(size_max, 10));
        drop(kept);
        holdfast_heap::purge(&mut slabs);
    }
}

#[test]
#[cfg_attr(asan, ignore = "shadow memory is resident too")]
fn a_block_that_cannot_move_keeps_only_its_own_os_pages() {
    let (_turn, mut slabs) = alone();
    let before = resident_bytes();
    let kept = survivors(1000, 100);
    compact(&mut slabs, |_, _| {});
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < kept.len() * page_bytes() * 2, "{grown}");
    assert_eq!(kept, survivors(1000, 100));
}

#[test]
#[cfg_attr(asan, ignore = "shadow memory is resident too")]
fn resident_memory_is_counted_as_used_or_wasted() {
    let (_turn, slabs) = alone();
    let counted = || holdfast_heap::used_bytes() + holdfast_heap::wasted_bytes(&slabs);
    let before = (resident_bytes(), counted());
    // Two of these blocks leave almost a third of a size class's page untouched.
    let blocks = std::hint::black_box(vec![vec![1u8; 22_000]; 2000]);
    let (grown, counted) = (resident_bytes() - before.0, counted() - before.1);
    assert!(grown.abs_diff(counted) < 2 * MIB, "{counted} of {grown}");
    drop(blocks);
}

#[test]
fn free_memory_is_released_after_an_idle_period_or_to_make_way() {
    let (_turn, mut slabs) = alone();
    let mut period = || {
        holdfast_heap::age(&mut slabs);
        while holdfast_heap::release_step() {}
        holdfast_heap::free_bytes()
    };
    let buffer = || drop(std::hint::black_box(vec![1u8; 8 * MIB]));
    for _ in 0..3 {
        buffer();
        assert!(period() >= 8 * MIB, "a buffer in use is kept");
    }
    assert!(period() < MIB);

    // Only whole OS pages can be released, so the holes grow with them.
    let kept = survivors(100_000 * (page_bytes() / 4096), 2);
    let before = (resident_bytes(), holdfast_heap::free_bytes());
    let large = std::hint::black_box(vec![1u8; 24 * MIB]);
    let after = resident_bytes();
    assert!(
        before.1 > 30 * MIB && after < before.0 + 2 * MIB,
        "{before:?} {after}"
    );
    drop((kept, large));
}

#[test]
#[cfg_attr(asan, ignore = "shadow memory is resident too")]
fn free_memory_makes_way_for_trimmed_pages_that_fill_again() {
    let (_turn, mut slabs) = alone();
    let pinned = survivors(1000, 100);
    compact(&mut slabs, |_, _| {});
    let kept = survivors(100_000 * (page_bytes() / 4096), 2);
    let before = resident_bytes();
    let blocks = Vec::from_iter((0..20_000).map(|n| vec![1u8; 500 + n % 500]));
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < 4 * MIB, "{grown}");
    drop(std::hint::black_box((pinned, kept, blocks)));
}

#[test]
#[cfg_attr(asan, ignore = "shadow memory is resident too")]
fn large_blocks_take_their_size_and_return_the_os_pages_that_they_share() {
    let (_turn, mut slabs) = alone();
    for size in [22_000, 31_000, 40_000, 66_000] {
        let before = resident_bytes();
        let mut blocks = std::hint::black_box(vec![vec![1u8; size]; 500]);
        let grown = resident_bytes() - before;
        assert!(grown < 500 * size / 5 * 6, "{size}: {grown}");
        for parity in [0, 1] {
            (parity..500)
                .step_by(2)
                .for_each(|at| blocks[at] = Vec::new());
            holdfast_heap::purge(&mut slabs);
        }
        assert!(resident_bytes() < before + MIB, "{size}");
    }
}

#[test]
fn a_buffer_that_outgrows_the_pool_leaves_no_resident_copy() {
    let _turn = alone();
    let mut buffer = std::hint::black_box(vec![1u8; 31 * MIB]);
    let before = resident_bytes();
    buffer.reserve_exact(31 * MIB);
    assert!(resident_bytes() < before + 8 * MIB);
    drop(std::hint::black_box(buffer));
}

#[test]
fn a_mover_resumes_a_nested_traversal_and_moves_each_block_once() {
    let _turn = alone();
    let leaf = |n: u8| (vec![n; 3], Some(Box::new(u64::from(n))));
    let row = |n: u8| (0..=n).map(leaf).collect::<VecDeque<_>>();
    let mut value: Vec<_> = (0..40).map(row).collect();
    let copy = value.clone();
    for budget in [1, 50, 1_000_000] {
        let mut mover = Mover::of_everything();
        let (mut steps, mut moved) = (0, 0);
        while steps == 0 || mover.has_stopped() {
            mover.begin_step(budget);
            value.relocate(&mut mover);
            assert!(mover.moved <= budget as u64 + 3);
            (steps, moved) = (steps + 1, moved + mover.moved);
        }
        // The blocks on the way to a position are examined again in each step.
        let blocks = 1 + 40 + 2 * (40 * 41 / 2);
        assert!((blocks..=blocks + 2 * (steps - 1)).contains(&moved));
        assert_eq!(steps > 1, budget < 1_000_000);
        assert_eq!(value, copy);
    }
}
