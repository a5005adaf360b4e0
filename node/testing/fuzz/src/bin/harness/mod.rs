//! Connects a target's `PARSERS` to libFuzzer. The first byte of an input selects the parser.
//!
//! If `FUZZ_DIR` is set, the target first writes its seeds there, and a dictionary of their words.
#![allow(dead_code, reason = "each target uses a part of this module")]

mod limits;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::PathBuf;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub type Seeds = Vec<Vec<u8>>;

/// A function that panics if an input reveals a bug, and one that generates valid inputs.
pub type Parser = (fn(&[u8]), fn() -> Seeds);

/// Numbers that random changes to text rarely produce.
const EXTREMES: &str = "-1 65535 2147483648 4294967295 9223372036854775807 -9223372036854775808 \
    18446744073709551615 1e308 1e-320 inf nan";

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(init: start(), |data: &[u8]| run(data));

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], len: usize, len_max: usize, seed: u32| {
    match with_extreme(&data[..len], seed as usize).filter(|it| it.len() <= len_max) {
        Some(changed) => {
            data[..changed.len()].copy_from_slice(&changed);
            changed.len()
        }
        None => libfuzzer_sys::fuzzer_mutate(data, len, len_max),
    }
});

/// For one seed in eight, replaces a decimal number or eight bytes with an extreme value.
fn with_extreme(data: &[u8], seed: usize) -> Option<Vec<u8>> {
    let from = (seed >> 12).checked_rem(data.len())?;
    match seed % 16 {
        0 => Some([&data[..from], &[0xff; 8], data.get(from + 8..)?].concat()),
        1 => {
            let start = from + data[from..].iter().position(u8::is_ascii_digit)?;
            let digits = data[start..].iter().take_while(|it| it.is_ascii_digit());
            let number = EXTREMES.split(' ').cycle().nth((seed >> 4) % 64)?;
            Some(
                [
                    &data[..start],
                    number.as_bytes(),
                    &data[start + digits.count()..],
                ]
                .concat(),
            )
        }
        _ => None,
    }
}

fn run(data: &[u8]) {
    if let Some((selector, input)) = data.split_first() {
        crate::PARSERS[usize::from(*selector) % crate::PARSERS.len()].0(input);
    }
}

fn start() {
    limits::report_stack_overflows();
    let Some(dir) = std::env::var_os("FUZZ_DIR").map(PathBuf::from) else {
        return;
    };
    let mut dictionary = BTreeSet::from_iter(EXTREMES.split(' ').map(String::from));
    for (selector, (_, seeds)) in (0..).zip(crate::PARSERS) {
        for (number, seed) in seeds().iter().enumerate() {
            let path = dir.join(format!("corpus/seed-{selector}-{number}"));
            std::fs::write(path, [&[selector][..], seed].concat()).unwrap();
            let words = seed.split(|it| !it.is_ascii_alphanumeric() && !b"-_.".contains(it));
            let words = words.filter(|it| (2..=40).contains(&it.len()));
            dictionary.extend(words.map(|it| it.escape_ascii().to_string()));
        }
    }
    let lines = Vec::from_iter(dictionary.iter().map(|it| format!("\"{it}\"\n")));
    std::fs::write(dir.join("dictionary"), lines.concat()).unwrap();
}

pub fn texts(texts: &[&str]) -> Seeds {
    texts.iter().map(|it| it.as_bytes().to_vec()).collect()
}

pub fn words(data: &[u8], separator: u8) -> Vec<&[u8]> {
    data.split(|it| *it == separator).collect()
}

pub fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

/// Checks that accepted input has the same value after it is encoded and decoded again.
#[track_caller]
pub fn round_trip<T: PartialEq + Debug>(
    data: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    if let Some(value) = decode(data) {
        assert_eq!(decode(&encode(&value)), Some(value));
    }
}

/// Runs a future whose input is in memory.
pub fn finish<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("waiting although the input has ended"),
    }
}
