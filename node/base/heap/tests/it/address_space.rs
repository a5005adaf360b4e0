//! Tests of the heap under limits on the address space.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{MIB, alone};

fn status_bytes(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut words = status.split_whitespace().skip_while(|it| *it != field);
    words.nth(1).unwrap().parse::<usize>().unwrap() << 10
}

/// Allocates blocks until one is refused, frees them, and returns their total size.
fn fill(size: usize) -> usize {
    let mut blocks = Vec::with_capacity(1024 * MIB / size);
    while blocks.len() < blocks.capacity() {
        let mut block = Vec::<u8>::new();
        if block.try_reserve_exact(size).is_err() {
            break;
        }
        blocks.push(block);
    }
    std::hint::black_box(blocks).len() * size
}

#[test]
fn blocks_of_any_size_can_use_what_a_limit_leaves() {
    // The limits would also apply to the threads of other tests.
    if std::env::var_os("IS_ONLY_TEST").is_none() {
        let _turn = alone();
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        // As in the server, the C library must not reserve memory for the test's thread.
        test.env("MALLOC_ARENA_MAX", "1");
        let output = test
            .arg("blocks_of_any_size_can_use")
            .env("IS_ONLY_TEST", "1")
            .output()
            .unwrap();
        return assert!(output.status.success(), "{output:?}");
    }
    let (_turn, mut slabs) = alone();
    for (resource, field) in [(Resource::As, "VmSize:"), (Resource::Data, "VmData:")] {
        let (before, old) = (status_bytes(field), getrlimit(resource));
        assert!(before < 1024 * MIB, "nothing is reserved");
        let current = Some((before + 256 * MIB) as u64);
        setrlimit(resource, Rlimit { current, ..old }).unwrap();
        let totals = [16_000, 40 * MIB, MIB, 240 * MIB, 16_000].map(fill);
        setrlimit(resource, old).unwrap();
        let is_room = |it| (240 * MIB..264 * MIB).contains(it);
        assert!(totals.iter().all(is_room), "{field} {totals:?}");
        assert!(holdfast_heap::spare_mapped_bytes() > 240 * MIB);
        holdfast_heap::purge(&mut slabs);
        assert!(status_bytes(field) < before + 8 * MIB);
    }

    // Gaps between blocks stay mapped, and are reported.
    let mut blocks = Vec::from_iter((0..1024).map(|_| Vec::<u8>::with_capacity(MIB / 8)));
    std::hint::black_box(&mut blocks);
    assert!(holdfast_heap::stranded_bytes() < 16 * MIB);
    blocks.iter_mut().step_by(2).for_each(Vec::shrink_to_fit);
    assert!((60 * MIB..80 * MIB).contains(&holdfast_heap::stranded_bytes()));
    drop(std::hint::black_box(blocks));
    assert!(holdfast_heap::stranded_bytes() < 16 * MIB);
}

#[test]
fn gaps_between_blocks_do_not_count_against_a_limit() {
    let _turn = alone();
    if std::env::var_os("IS_ONLY_TEST").is_none() {
        let output = std::process::Command::new("sh")
            .args(["-c", "ulimit -d 262144 && exec \"$0\" gaps_between_blocks"])
            .arg(std::env::current_exe().unwrap())
            .env("IS_ONLY_TEST", "1")
            .output()
            .unwrap();
        return assert!(output.status.success(), "{output:?}");
    }
    let mut blocks = Vec::from_iter((0..200).map(|_| Vec::<u8>::with_capacity(MIB)));
    std::hint::black_box(&mut blocks);
    blocks.iter_mut().for_each(|it| it.shrink_to(MIB / 8));
    assert!(fill(4 * MIB) > 180 * MIB);
    std::hint::black_box(blocks);
}
