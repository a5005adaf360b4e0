//! Duplicate policies, and the compaction policy that creates destination series for new series.

use holdfast_engine::boxed::{CHECKS, Check};
use holdfast_engine::linkme;

use crate::aggregate::Kind;
use crate::args::chunk_bytes;

/// How a series handles a sample whose timestamp already exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duplicates {
    Block,
    Last,
    First,
    Min,
    Max,
    Sum,
}

impl Duplicates {
    /// Ordered by their RDB codes, which start at 1.
    const ALL: [(Duplicates, &'static str); 6] = [
        (Duplicates::Block, "block"),
        (Duplicates::Last, "last"),
        (Duplicates::First, "first"),
        (Duplicates::Min, "min"),
        (Duplicates::Max, "max"),
        (Duplicates::Sum, "sum"),
    ];

    pub fn named(name: &[u8]) -> Option<Duplicates> {
        let is_it = |(_, known): &&(_, &str)| name.eq_ignore_ascii_case(known.as_bytes());
        Self::ALL.iter().find(is_it).map(|(it, _)| *it)
    }

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub fn number(self) -> u64 {
        self as u64 + 1
    }

    pub fn numbered(number: u64) -> Option<Duplicates> {
        let at = usize::try_from(number).ok()?.checked_sub(1)?;
        Self::ALL.get(at).map(|(it, _)| *it)
    }

    /// Returns the value to keep, or `None` if the new sample is rejected.
    pub fn choose(self, old: f64, new: f64) -> Option<f64> {
        Some(match self {
            Duplicates::Block => return None,
            _ if new.is_nan() => old,
            _ if old.is_nan() => new,
            Duplicates::Last => new,
            Duplicates::First => old,
            Duplicates::Min => old.min(new),
            Duplicates::Max => old.max(new),
            Duplicates::Sum => old + new,
        })
    }
}

/// One rule of `ts-compaction-policy`. It gives each implicitly created series a destination series
/// and a compaction rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    pub kind: Kind,
    pub duration: u64,
    pub retention: u64,
    pub align: u64,
}

fn check(is_right: bool, wrong: &str) -> Result<(), String> {
    is_right.then_some(()).ok_or_else(|| wrong.into())
}

#[linkme::distributed_slice(CHECKS)]
#[linkme(crate = holdfast_engine::linkme)]
static POLICY: Check = ("ts-compaction-policy", |text| {
    check(
        compactions(text).is_some(),
        "a rule of a compaction policy is written as aggregation:bucket:retention, such as max:1M:1h",
    )
});

#[linkme::distributed_slice(CHECKS)]
#[linkme(crate = holdfast_engine::linkme)]
static CHUNK: Check = ("ts-chunk-size-bytes", |text| {
    let size = text.parse().ok().and_then(chunk_bytes);
    check(size.is_some(), "argument must be a multiple of 8")
});

#[linkme::distributed_slice(CHECKS)]
#[linkme(crate = holdfast_engine::linkme)]
static IGNORED: Check = ("ts-ignore-max-val-diff", |text| {
    let difference = text.parse().ok();
    let is_right = difference.is_some_and(|it: f64| it >= 0.0);
    check(is_right, "argument must be a number that is not negative")
});

/// Parses a compaction policy such as `max:1M:1h;min:10s:5d:10d`.
pub fn compactions(text: &str) -> Option<Vec<Compaction>> {
    text.split(';')
        .filter(|part| !part.is_empty())
        .map(compaction)
        .collect()
}

fn compaction(text: &str) -> Option<Compaction> {
    let mut parts = text.split(':');
    let kind = Kind::named(parts.next()?.as_bytes())?;
    let duration = milliseconds(parts.next()?).filter(|it| *it > 0)?;
    let retention = milliseconds(parts.next()?)?;
    let align = parts.next().map_or(Some(0), milliseconds)?;
    let is_whole = parts.next().is_none();
    is_whole.then_some(Compaction {
        kind,
        duration,
        retention,
        align,
    })
}

/// Parses a duration with a unit into milliseconds. Note that `m` means milliseconds and `M`
/// minutes.
fn milliseconds(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|it: char| !it.is_ascii_digit());
    let number: u64 = digits.parse().ok()?;
    let unit = match &text[digits.len()..] {
        "m" => 1,
        "s" => 1000,
        "M" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ if number == 0 => 0,
        _ => return None,
    };
    let all = number.checked_mul(unit)?;
    i64::try_from(all).is_ok().then_some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_compaction_policies() {
        let of = |kind, duration, retention, align| Compaction {
            kind,
            duration,
            retention,
            align,
        };
        let text = "max:1M:1h;avg:2h:0;std.p:500m:1d:3s";
        let expect = vec![
            of(Kind::Max, 60_000, 3_600_000, 0),
            of(Kind::Avg, 7_200_000, 0, 0),
            of(Kind::StdP, 500, 86_400_000, 3000),
        ];
        assert_eq!(compactions(text), Some(expect));
        assert_eq!(compactions(""), Some(Vec::new()));
        for wrong in [
            "max",
            "max:1M",
            "most:1M:1h",
            "max:0s:1h",
            "max:1x:1h",
            "max:1M:1h:1s:1s",
            "max:99999999999999999999d:0",
            "max:999999999999999d:0",
        ] {
            assert_eq!(compactions(wrong), None, "{wrong}");
        }
    }
}
