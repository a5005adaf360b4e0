//! Commands that few clients send. They change what is known of a value beside its elements, or the
//! form that it has. [`Calls`](super::calls::Calls) rarely says them in an order in which that
//! matters.

use holdfast_engine::{Group, Rng};

/// From about so many bytes on, values or their lengths have another form: in memory, in nodes of
/// collections, or in files.
const LENGTHS: [usize; 8] = [1, 12, 64, 512, 1024, 4096, 8192, 16_384];
/// The same with numbers, and what only looks like one.
const NUMBERS: [&str; 12] = [
    "127",
    "128",
    "-4096",
    "4096",
    "32767",
    "-32769",
    "8388608",
    "2147483648",
    "9223372036854775807",
    "9223372036854775808",
    "-0",
    "01",
];

#[derive(Default)]
pub struct Rare {
    /// The last entries of the stream, the newest one first.
    ids: Vec<Vec<u8>>,
    /// What has to follow.
    next: Option<&'static str>,
}

impl Rare {
    /// Notes an entry of a stream. Only those of the stream for these commands matter.
    pub fn note_id(&mut self, id: &[u8]) {
        if id.starts_with(b"1-") {
            self.ids.truncate(2);
            self.ids.insert(0, id.to_vec());
        }
    }

    pub fn draw(&mut self, rng: &mut Rng) -> Vec<Vec<u8>> {
        let line: String = match self.next.take() {
            Some(line) => line.into(),
            None if rng.below(2) == 0 => self.on_stream(rng).into(),
            None => on_other_value(rng),
        };
        let mut words: Vec<Vec<u8>> = Vec::new();
        for word in line.split(' ') {
            match word {
                "N" => words.push(rng.below(6).to_string().into_bytes()),
                "LENGTH" => words.push(length(rng).to_string().into_bytes()),
                "VALUE" => words.push(value(rng)),
                // An even number of them, as pairs need it.
                "NUMBERS" => {
                    let count = [2, 4, 8, 130][rng.index(4)];
                    let number = |_| (rng.below(600) as i64 - 100).to_string().into_bytes();
                    words.extend((0..count).map(number));
                }
                "ID" => {
                    let id = self.ids.get(rng.index(self.ids.len())).cloned();
                    words.push(id.unwrap_or_else(|| b"1-1".to_vec()));
                }
                word => words.push(word.into()),
            }
        }
        words
    }

    /// About one stream. Its entries have low ids, so that it can be set back before some of them.
    fn on_stream(&mut self, rng: &mut Rng) -> &'static str {
        match rng.below(36) {
            0..9 => "XADD {t}x 1-* f v",
            9 => "XADD {t}x 1-* f VALUE g VALUE",
            10..16 => "XDEL {t}x ID ID",
            16..21 => {
                // It takes two steps to set it back before entries that were deleted.
                self.next = Some("XSETID {t}x ID");
                "XSETID {t}x 2-0 MAXDELETEDID 0-1"
            }
            21 => "XSETID {t}x ID ENTRIESADDED 100",
            22 => "XTRIM {t}x MAXLEN N",
            23 => "XTRIM {t}x MINID ID",
            24 | 25 => "XGROUP CREATE {t}x g 0 MKSTREAM ENTRIESREAD N",
            26 => "XGROUP SETID {t}x g ID ENTRIESREAD N",
            27..30 => "XREADGROUP GROUP g c COUNT 2 STREAMS {t}x >",
            30 => "XREADGROUP GROUP g d COUNT 1 STREAMS {t}x >",
            31 => "XCLAIM {t}x g d 0 ID",
            32 => "XACK {t}x g ID",
            33 => "COPY {t}x {t}y REPLACE",
            34 => "RENAME {t}y {t}x",
            _ => "DEL {t}x",
        }
    }
}

fn on_other_value(rng: &mut Rng) -> String {
    let mut key = |group: Group| format!("{{t}}{}{}", group as u8, rng.below(2));
    let (s, b, l) = (key(Group::String), key(Group::Bitmap), key(Group::List));
    let (h, e, z) = (key(Group::Hash), key(Group::Set), key(Group::SortedSet));
    let (p, q) = (key(Group::Hyperloglog), key(Group::Hyperloglog));
    let any = [&s, &b, &l, &h, &e, &z, &p][rng.index(7)];
    // Another key of the same type.
    let other = format!("{}{}", &any[..any.len() - 1], rng.below(3));
    match rng.below(42) {
        0 | 1 => format!("SET {s} VALUE"),
        2 => format!("APPEND {s} VALUE"),
        3 => format!("SETRANGE {s} LENGTH VALUE"),
        4 | 5 => format!("SETBIT {b} LENGTH 1"),
        6 | 7 => format!("PFADD {p} NUMBERS"),
        8 => format!("PFDEBUG TODENSE {p}"),
        9 => format!("PFMERGE {p} {q}"),
        10 => format!("PFCOUNT {p}"),
        11 | 12 => format!("RPUSH {l} NUMBERS"),
        13 | 14 => format!("LPUSH {l} a VALUE"),
        15 => format!("LSET {l} -1 VALUE"),
        16 => format!("LSET {l} N VALUE"),
        17 => format!("LINSERT {l} BEFORE a VALUE"),
        18 => format!("LREM {l} -2 a"),
        19 => format!("LTRIM {l} -40 -2"),
        20 | 21 => format!("HSET {h} NUMBERS"),
        22 | 23 => format!("HSET {h} f VALUE g VALUE"),
        24 => format!("HEXPIRE {h} 100 FIELDS 2 f g"),
        25 => format!("HPEXPIRE {h} 500 FIELDS 1 f"),
        26 => format!("HPERSIST {h} FIELDS 1 f"),
        27 | 28 => format!("SADD {e} NUMBERS"),
        29 => format!("SADD {e} a VALUE"),
        30 => format!("SPOP {e} 40"),
        31 | 32 => format!("ZADD {z} NUMBERS"),
        33 => format!("ZADD {z} -0 VALUE 0.1 a"),
        34 => format!("ZREMRANGEBYRANK {z} -40 -2"),
        35 => format!("RENAME {any} {other}"),
        36 | 37 => format!("COPY {any} {other} REPLACE"),
        38 => format!("COPY {any} {other} DB 1 REPLACE"),
        39 => format!("PEXPIRE {any} 1000"),
        40 => format!("PERSIST {any}"),
        _ => format!("DEL {any}"),
    }
}

/// One of [`LENGTHS`], or one more or less. Most are short.
fn length(rng: &mut Rng) -> usize {
    let at = rng.index(LENGTHS.len()).min(rng.index(LENGTHS.len()));
    LENGTHS[at] + rng.index(3) - 1
}

fn value(rng: &mut Rng) -> Vec<u8> {
    match rng.below(3) {
        0 => NUMBERS[rng.index(NUMBERS.len())].into(),
        _ => vec![b'a' + rng.below(26) as u8; length(rng)],
    }
}
