//! `TRAIL.*`: a labelled list of timestamped points. An example of a value type in a separate
//! crate; only tests link it.

#![forbid(unsafe_code)]

use holdfast_engine::boxed::{BoxedType, LoadItems, Module, SaveItems, TypeRow};
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::rows::{ModuleCategory, Row, key_at};
use holdfast_engine::types::chunked::Chunked;
use holdfast_engine::{
    Call, CmdError, CmdResult, Command, Content, DONE, Engine, EventClass, args, register_module,
};
use holdfast_resp::number::format_shortest;

/// A trail. It may be empty, in which case its key still exists.
#[derive(Clone, Debug, Default)]
pub struct Trail {
    label: Vec<u8>,
    /// Pairs of a Unix time in milliseconds and a value.
    points: Chunked<(i64, f64)>,
}

/// Number of points to write per save step.
const PART: usize = 512;

impl Content for Trail {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.points.len()
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.label.capacity() + self.points.capacity() * size_of::<(i64, f64)>()
    }

    fn discard(&mut self, elements: usize) -> bool {
        let left = self.points.len().saturating_sub(elements);
        self.points.truncate(left);
        left > 0
    }

    fn digest(&self, digest: &mut ValueDigest) {
        digest.mix(&self.label);
        for (at, value) in self.points.iter() {
            digest.mix(&at.to_le_bytes());
            digest.mix(&value.to_le_bytes());
        }
    }
}

impl BoxedType for Trail {
    const NAME: &'static str = "holdtrail";
    const VERSION: u16 = 1;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        if from == 0 {
            out.begin_string(self.label.len());
            self.label.chunks(1 << 16).for_each(|it| out.piece(it));
            out.integer(self.points.len() as u64);
        }
        let end = self.points.len().min(from + PART);
        for at in from..end {
            let (time, value) = self.points[at];
            out.integer(time as u64);
            out.double(value);
        }
        (end < self.points.len()).then_some(end)
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version != Self::VERSION {
            return Err(format!("a trail of version {version}"));
        }
        let mut trail = Trail {
            label: items.string()?.into_owned(),
            ..Trail::default()
        };
        for _ in 0..items.integer()? {
            trail
                .points
                .push((items.integer()? as i64, items.double()?));
        }
        Ok(trail)
    }
}

/// Appends points, and propagates them with their resolved timestamps and values.
fn append(
    engine: &mut Engine,
    call: &mut Call<'_>,
    points: &[(i64, f64)],
) -> Result<usize, CmdError> {
    let key = call.arg(1);
    let trail = engine.write_or_create(call, key, Trail::default)?;
    points.iter().for_each(|point| trail.points.push(*point));
    let len = trail.points.len();
    let mut words = vec![b"TRAIL.ADD".to_vec(), key.to_vec()];
    for (at, value) in points {
        words.push(at.to_string().into_bytes());
        words.push(format_shortest(*value).as_bytes().to_vec());
    }
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    call.rewrite(&words);
    call.notify(EventClass::MODULE, "trail.add", key);
    call.modified(key, points.len() as u64);
    Ok(len)
}

fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if !call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity("trail.add"));
    }
    let mut points = Vec::new();
    for at in (2..call.argv.len()).step_by(2) {
        let time = match call.arg(at) {
            b"*" => call.now_ms as i64,
            _ => call.int_arg(at)?,
        };
        points.push((time, call.float_arg(at + 1)?));
    }
    let len = append(engine, call, &points)?;
    call.reply_len(len);
    DONE
}

fn incrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, by) = (call.arg(1), call.float_arg(2)?);
    let trail = engine.look::<Trail>(call, key)?;
    let last = trail.and_then(|trail| trail.points.get(trail.points.len().checked_sub(1)?));
    let value = last.map_or(0.0, |(_, value)| *value) + by;
    if value.is_nan() {
        return Err(CmdError::Static("ERR increment would produce NaN"));
    }
    append(engine, call, &[(call.now_ms as i64, value)])?;
    call.reply_double(value);
    DONE
}

fn label(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, label) = (call.arg(1), call.arg(2));
    engine.write_or_create(call, key, Trail::default)?.label = label.to_vec();
    call.notify(EventClass::MODULE, "trail.label", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn trim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, keep) = (call.arg(1), args::count(call, 2)?);
    let Some(trail) = engine.write::<Trail>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let gone = trail.points.len().saturating_sub(keep);
    trail.points.truncate(keep);
    if gone > 0 {
        call.notify(EventClass::MODULE, "trail.trim", key);
        call.modified(key, gone as u64);
    }
    call.reply_len(gone);
    DONE
}

fn range(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (start, stop) = (call.int_arg(2)?, call.int_arg(3)?);
    let points: Vec<_> = match engine.read::<Trail>(call, call.arg(1))? {
        Some(trail) => {
            let range = args::index_range(start, stop, trail.points.len());
            range.map(|at| trail.points[at]).collect()
        }
        None => Vec::new(),
    };
    call.reply_array(points.len());
    for (at, value) in points {
        call.reply_array(2);
        call.reply_int(at);
        call.reply_double(value);
    }
    DONE
}

const COMMANDS: &[Command] = &ModuleCategory("trail").commands([
    Row::write("trail.add", -4, add)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key {(\"*\"<now> | time:int)<at> value:double}<point>...")
        .docs("1.0.0", "O(N)")
        .summary("Adds points."),
    Row::write("trail.incrby", 3, incrby)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key increment:double")
        .docs("1.0.0", "O(N)")
        .summary("Adds a point that lies so far above the last one."),
    Row::write("trail.label", 3, label)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key label")
        .docs("1.0.0", "O(N)")
        .summary("Gives a trail a label."),
    Row::write("trail.trim", 3, trim)
        .keys(&[key_at(1, "RW update")])
        .args("key:key count:int")
        .docs("1.0.0", "O(N)")
        .summary("Keeps the first points only."),
    Row::read("trail.range", 4, range)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start:int stop:int")
        .docs("1.0.0", "O(N)")
        .summary("Returns points."),
]);

register_module!(Module {
    names: &[("trail", 1)],
    info: None,
    cache_bytes: None,
    types: &[TypeRow::of::<Trail>()],
    commands: &[COMMANDS],
});

holdfast_heap::relocate!(Trail { label, points });
