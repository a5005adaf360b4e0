//! Lua pattern matching.
//!
//! Matching uses backtracking, so even a short pattern can take years on a short text. A search
//! therefore counts its work and periodically checks whether the script may continue.

use crate::interpreter::worked;
use crate::lua::{Raise, Stack};
use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut, Range};
use std::slice;

const CAPTURES_MAX: usize = 32;
/// The recursion limit. Repetitions in a pattern are matched recursively.
const DEPTH_MAX: u32 = 5000;
/// The number of text and pattern bytes examined between checks of whether the script may continue.
pub(crate) const WORK_STEP: usize = 64 << 10;

/// The end offset of a match, or `None` if there is no match.
type End = Result<Option<usize>, Raise>;

/// The span of text matched by a parenthesized part of the pattern.
#[derive(Clone, Copy)]
struct Capture {
    start: usize,
    /// The length, or one of the sentinels `OPEN` and `POSITION`.
    len: usize,
}

/// The sentinel length of a capture that has not been closed yet.
const OPEN: usize = usize::MAX;
/// The sentinel length of a position capture, `()`.
const POSITION: usize = usize::MAX - 1;

/// The captures of the current match. The array starts uninitialized because filling it would
/// dominate a short search.
struct Captures {
    places: [MaybeUninit<Capture>; CAPTURES_MAX],
    count: usize,
}

impl Captures {
    #[inline]
    fn new() -> Captures {
        Captures {
            places: [const { MaybeUninit::uninit() }; CAPTURES_MAX],
            count: 0,
        }
    }

    /// Appends a capture. Returns `false` if the limit has been reached.
    fn push(&mut self, capture: Capture) -> bool {
        let place = self.places.get_mut(self.count);
        self.count += usize::from(place.is_some());
        place.map(|place| place.write(capture)).is_some()
    }
}

impl Deref for Captures {
    type Target = [Capture];

    fn deref(&self) -> &[Capture] {
        // SAFETY: the first `count` elements are initialized.
        unsafe { slice::from_raw_parts(self.places.as_ptr().cast(), self.count) }
    }
}

impl DerefMut for Captures {
    fn deref_mut(&mut self) -> &mut [Capture] {
        // SAFETY: the first `count` elements are initialized.
        unsafe { slice::from_raw_parts_mut(self.places.as_mut_ptr().cast(), self.count) }
    }
}

/// The value of a capture, as returned to the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Captured<'a> {
    Text(&'a [u8]),
    /// A 1-based position.
    Position(usize),
}

/// A pattern item that matches a single byte.
#[derive(Clone, Copy)]
enum Single<'a> {
    Any,
    Byte(u8),
    /// Any byte except this one, as in `[^x]`.
    Other(u8),
    /// A character class such as `%a`.
    Class(u8),
    /// The contents of a bracketed set.
    Set(&'a [u8]),
}

impl Single<'_> {
    #[inline]
    fn has(self, byte: u8) -> bool {
        match self {
            Single::Any => true,
            Single::Byte(own) => own == byte,
            Single::Other(own) => own != byte,
            Single::Class(class) => class_has(class, byte),
            Single::Set(set) => set_has(set, byte),
        }
    }

    /// Returns the length of the longest matching prefix of `text`.
    fn run(self, text: &[u8]) -> usize {
        fn count(text: &[u8], has: impl Fn(u8) -> bool) -> usize {
            let end = text.iter().position(|byte| !has(*byte));
            end.unwrap_or(text.len())
        }
        match self {
            Single::Any => text.len(),
            Single::Byte(own) => count(text, |byte| own == byte),
            Single::Class(class) => count(text, |byte| class_has(class, byte)),
            Single::Other(own) => count(text, |byte| own != byte),
            Single::Set(set) => count(text, |byte| set_has(set, byte)),
        }
    }

    /// Returns the number of pattern bytes examined per byte of text.
    fn cost(self) -> usize {
        match self {
            Single::Set(set) => set.len() + 2,
            _ => 1,
        }
    }
}

fn class_has(class: u8, byte: u8) -> bool {
    let found = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    found != class.is_ascii_uppercase()
}

fn set_has(set: &[u8], byte: u8) -> bool {
    let (mut set, found) = match set {
        [b'^', rest @ ..] => (rest, false),
        _ => (set, true),
    };
    while let [first, rest @ ..] = set {
        let (has, rest) = match (first, rest) {
            (b'%', [class, rest @ ..]) => (class_has(*class, byte), rest),
            // A set can end in a lone `%` here if a range ending in `%` shifted the parsing. Stock
            // Lua then reads past the set and treats the closing bracket as escaped.
            (b'%', []) => (byte == b']', rest),
            (from, [b'-', to, rest @ ..]) => ((*from..=*to).contains(&byte), rest),
            (own, rest) => (*own == byte, rest),
        };
        if has {
            return found;
        }
        set = rest;
    }
    !found
}

/// A search for a pattern in a text.
pub(crate) struct Search<'a> {
    lua: Stack,
    text: &'a [u8],
    /// NUL-terminated, with no interior NUL.
    pattern: &'a [u8],
    /// Whether a match must begin at the start of the search.
    pub is_anchored: bool,
    captures: Captures,
    depth: u32,
    work: usize,
}

impl<'a> Search<'a> {
    pub fn new(lua: Stack, text: &'a [u8], pattern: &'a CStr) -> Search<'a> {
        Search {
            lua,
            text,
            pattern: pattern.to_bytes_with_nul(),
            is_anchored: false,
            captures: Captures::new(),
            depth: 0,
            work: 0,
        }
    }

    /// Like `new`, but treats a leading `^` in the pattern as an anchor.
    pub fn anchored(lua: Stack, text: &'a [u8], pattern: &'a CStr) -> Search<'a> {
        let mut search = Search::new(lua, text, pattern);
        if let [b'^', pattern @ ..] = search.pattern {
            (search.pattern, search.is_anchored) = (pattern, true);
        }
        search
    }

    /// Returns the first match that starts at or after `from`.
    pub fn find(&mut self, from: usize) -> Result<Option<Range<usize>>, Raise> {
        let last = if self.is_anchored {
            from
        } else {
            self.text.len()
        };
        for start in from..=last {
            self.captures.count = 0;
            if let Some(end) = self.rest(start, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Returns the number of captures in the last match.
    pub fn captures(&self) -> usize {
        self.captures.len()
    }

    /// Returns a capture of the last match.
    ///
    /// # Errors
    /// Returns Lua's error message if the capture does not exist or is unfinished.
    #[inline]
    pub fn capture(&self, index: usize) -> Result<Captured<'a>, &'static CStr> {
        match self.captures.get(index) {
            None => Err(c"invalid capture index"),
            Some(Capture { len: OPEN, .. }) => Err(c"unfinished capture"),
            Some(Capture {
                start,
                len: POSITION,
            }) => Ok(Captured::Position(start + 1)),
            Some(Capture { start, len }) => Ok(Captured::Text(&self.text[*start..start + len])),
        }
    }

    #[cold]
    fn error(&self, text: &str) -> Raise {
        self.lua.error(text)
    }

    #[inline]
    fn work(&mut self, bytes: usize) -> Result<(), Raise> {
        self.work += bytes;
        if self.work < WORK_STEP {
            return Ok(());
        }
        self.work = 0;
        worked(self.lua)
    }

    /// Matches the pattern from offset `p` against the text from offset `at`.
    fn rest(&mut self, mut at: usize, mut p: usize) -> End {
        loop {
            self.work(1)?;
            match self.pattern[p] {
                0 => return Ok(Some(at)),
                b'$' if self.pattern[p + 1] == 0 => {
                    return Ok((at == self.text.len()).then_some(at));
                }
                b'(' => return self.open(at, p + 1),
                b')' => return self.close(at, p + 1),
                b'%' if matches!(self.pattern[p + 1], b'b' | b'f' | b'0'..=b'9') => {
                    let Some(next) = self.special(at, p + 1)? else {
                        return Ok(None);
                    };
                    (at, p) = next;
                    continue;
                }
                _ => {}
            }
            let (single, next) = self.single(p)?;
            let matches = || self.text.get(at).is_some_and(|byte| single.has(*byte));
            match self.pattern[next] {
                b'*' => return self.most(at, single, 0, next + 1),
                b'+' => return self.most(at, single, 1, next + 1),
                b'-' => return self.fewest(at, single, next + 1),
                b'?' => {
                    if matches()
                        && let Some(end) = self.deeper(at + 1, next + 1)?
                    {
                        return Ok(Some(end));
                    }
                    p = next + 1;
                }
                _ if matches() => (at, p) = (at + 1, next),
                _ => return Ok(None),
            }
        }
    }

    #[inline]
    fn deeper(&mut self, at: usize, p: usize) -> End {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.error("pattern too complex"));
        }
        let end = self.rest(at, p);
        self.depth -= 1;
        end
    }

    /// Parses the single-byte item at pattern offset `p`. Returns it and the offset after it.
    #[inline]
    fn single(&mut self, p: usize) -> Result<(Single<'a>, usize), Raise> {
        Ok(match self.pattern[p] {
            b'.' => (Single::Any, p + 1),
            b'%' => match self.pattern[p + 1] {
                0 => return Err(self.error("malformed pattern (ends with '%')")),
                class => (Single::Class(class), p + 2),
            },
            b'[' => {
                let end = self.set_end(p + 1)?;
                self.work(end - p)?;
                let set = match &self.pattern[p + 1..end] {
                    [b'^', own] => Single::Other(*own),
                    set => Single::Set(set),
                };
                (set, end + 1)
            }
            byte => (Single::Byte(byte), p + 1),
        })
    }

    /// Returns the offset of the bracket that closes a set.
    fn set_end(&self, start: usize) -> Result<usize, Raise> {
        let mut p = start + usize::from(self.pattern[start] == b'^');
        // A `]` in first position is a literal member of the set.
        loop {
            match self.pattern[p] {
                0 => return Err(self.error("malformed pattern (missing ']')")),
                b'%' if self.pattern[p + 1] != 0 => p += 2,
                _ => p += 1,
            }
            if self.pattern[p] == b']' {
                return Ok(p);
            }
        }
    }

    /// Matches a greedy repetition: takes as many bytes as possible, then backtracks until the rest
    /// of the pattern matches.
    fn most(&mut self, at: usize, single: Single<'a>, least: usize, next: usize) -> End {
        let (mut end, cost) = (at, single.cost());
        // Avoid the division for short sets, which are the common case.
        let part_len = if cost < 64 {
            WORK_STEP / 64
        } else {
            WORK_STEP / cost + 1
        };
        loop {
            let part = &self.text[end..];
            let part = &part[..part.len().min(part_len)];
            let count = single.run(part);
            end += count;
            self.work(count * cost)?;
            if count < part_len {
                break;
            }
        }
        while end >= at + least {
            if let Some(end) = self.deeper(end, next)? {
                return Ok(Some(end));
            }
            if end == 0 {
                break;
            }
            end -= 1;
        }
        Ok(None)
    }

    /// Matches a lazy repetition: takes as few bytes as the rest of the pattern allows.
    fn fewest(&mut self, mut at: usize, single: Single<'a>, next: usize) -> End {
        loop {
            if let Some(end) = self.deeper(at, next)? {
                return Ok(Some(end));
            }
            self.work(single.cost())?;
            if !self.text.get(at).is_some_and(|byte| single.has(*byte)) {
                return Ok(None);
            }
            at += 1;
        }
    }

    fn open(&mut self, start: usize, p: usize) -> End {
        let (len, next) = match self.pattern[p] {
            b')' => (POSITION, p + 1),
            _ => (OPEN, p),
        };
        if !self.captures.push(Capture { start, len }) {
            return Err(self.error("too many captures"));
        }
        let end = self.deeper(start, next)?;
        if end.is_none() {
            self.captures.count -= 1;
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, next: usize) -> End {
        let is_open = |capture: &Capture| capture.len == OPEN;
        let Some(index) = self.captures.iter().rposition(is_open) else {
            return Err(self.error("invalid pattern capture"));
        };
        self.captures[index].len = at - self.captures[index].start;
        let end = self.deeper(at, next)?;
        if end.is_none() {
            self.captures[index].len = OPEN;
        }
        Ok(end)
    }

    /// Matches `%b`, `%f` or a back reference, whose letter or digit is at `p`. Returns the next
    /// text and pattern offsets.
    #[inline(never)]
    fn special(&mut self, at: usize, p: usize) -> Result<Option<(usize, usize)>, Raise> {
        Ok(match self.pattern[p] {
            b'b' => self.balanced(at, p + 1)?.map(|end| (end, p + 3)),
            b'f' => self.frontier(at, p + 1)?.map(|next| (at, next)),
            digit => self.again(at, digit)?.map(|end| (end, p + 1)),
        })
    }

    /// Matches a back reference such as `%1`.
    fn again(&mut self, at: usize, digit: u8) -> End {
        let index = usize::from(digit).checked_sub(usize::from(b'1'));
        let Some(Ok(captured)) = index.map(|index| self.capture(index)) else {
            return Err(self.error("invalid capture index"));
        };
        let Captured::Text(text) = captured else {
            return Ok(None);
        };
        self.work(text.len())?;
        Ok(self.text[at..].starts_with(text).then(|| at + text.len()))
    }

    /// Matches `%bxy`: text from an `x` to its balancing `y`.
    fn balanced(&mut self, at: usize, p: usize) -> End {
        let (begin, end) = match self.pattern[p..] {
            [begin, end, ..] if begin != 0 && end != 0 => (begin, end),
            _ => return Err(self.error("unbalanced pattern")),
        };
        let text = &self.text[at..];
        if text.first() != Some(&begin) {
            return Ok(None);
        }
        self.work(text.len())?;
        let mut open = 1_usize;
        for (i, byte) in text.iter().enumerate().skip(1) {
            if *byte == end {
                open -= 1;
                if open == 0 {
                    return Ok(Some(at + i + 1));
                }
            } else if *byte == begin {
                open += 1;
            }
        }
        Ok(None)
    }

    /// Matches `%f[set]`: the current byte is in the set and the previous one is not. Returns the
    /// next pattern offset.
    fn frontier(&mut self, at: usize, p: usize) -> End {
        if self.pattern[p] != b'[' {
            return Err(self.error("missing '[' after '%f' in pattern"));
        }
        let end = self.set_end(p + 1)?;
        let set = &self.pattern[p + 1..end];
        self.work(set.len())?;
        let has = |at: Option<usize>| {
            let byte = at.and_then(|at| self.text.get(at));
            set_has(set, byte.copied().unwrap_or(0))
        };
        let matches = !has(at.checked_sub(1)) && has(Some(at));
        Ok(matches.then_some(end + 1))
    }
}
