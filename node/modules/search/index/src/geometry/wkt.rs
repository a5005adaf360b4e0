//! Parser for points and polygons in well-known text (WKT).

use super::plane::{Point, Ring};
use crate::words::{is_space, number, shown};

/// Maximum number of points in a shape. Comparing two shapes can take time proportional to the
/// product of their point counts.
const POINTS_MAX: usize = 10_000;
/// Maximum magnitude of a coordinate, chosen so that products of coordinates cannot overflow.
const COORDINATE_MAX: f64 = 1e30;

struct Reader<'a> {
    rest: &'a [u8],
    points: usize,
}

/// Parses a shape into rings. A polygon yields closed rings with at least three vertices each; a
/// point yields one ring that contains the point twice.
pub(super) fn parse(text: &[u8]) -> Result<Vec<Ring>, String> {
    let mut reader = Reader {
        rest: text,
        points: 0,
    };
    let kind = reader.word();
    let is_point = kind.eq_ignore_ascii_case(b"POINT");
    if !is_point && !kind.eq_ignore_ascii_case(b"POLYGON") {
        return Err("Should start with 'POLYGON' or 'POINT'".into());
    }
    reader.expect(b'(')?;
    let rings = match is_point {
        true => vec![vec![reader.point()?; 2]],
        false => reader.rings()?,
    };
    reader.expect(b')')?;
    match reader.rest.trim_ascii() {
        [] => Ok(rings),
        rest => Err(format!("Too many tokens at '{}'", shown(rest))),
    }
}

impl<'a> Reader<'a> {
    fn word(&mut self) -> &'a [u8] {
        let rest = self.rest.trim_ascii_start();
        let ends = |byte: &u8| is_space(*byte) || b"(),".contains(byte);
        let (word, rest) = rest.split_at(rest.iter().position(ends).unwrap_or(rest.len()));
        self.rest = rest;
        word
    }

    fn is_at(&mut self, mark: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.first() == Some(&mark)
    }

    fn take(&mut self, mark: u8) -> bool {
        self.is_at(mark) && self.rest.split_off_first().is_some()
    }

    fn expect(&mut self, mark: u8) -> Result<(), String> {
        if self.take(mark) {
            return Ok(());
        }
        let (mark, found) = (char::from(mark), shown(self.word()));
        Err(format!("Expected '{mark}' at '{found}'"))
    }

    fn coordinate(&mut self) -> Result<f64, String> {
        let word = self.word();
        let value = number(word).filter(|value| value.abs() <= COORDINATE_MAX);
        value.ok_or_else(|| format!("bad lexical cast: '{}' is no coordinate", shown(word)))
    }

    fn point(&mut self) -> Result<Point, String> {
        self.points += 1;
        if self.points > POINTS_MAX {
            return Err(format!("A shape can have at most {POINTS_MAX} points"));
        }
        Ok([self.coordinate()?, self.coordinate()?])
    }

    fn rings(&mut self) -> Result<Vec<Ring>, String> {
        let mut rings = vec![self.ring()?];
        while self.take(b',') || self.is_at(b'(') {
            rings.push(self.ring()?);
        }
        Ok(rings)
    }

    /// Parses a ring, closing it if the input leaves it open.
    fn ring(&mut self) -> Result<Ring, String> {
        self.expect(b'(')?;
        let mut ring = Vec::new();
        while ring.is_empty() && !self.is_at(b')') || self.take(b',') {
            ring.push(self.point()?);
        }
        self.expect(b')')?;
        ring.extend(ring.first().copied());
        ring.dedup();
        ring.shrink_to_fit();
        match ring.len() {
            0..4 => Err("invalid geometry: Geometry has too few points".into()),
            _ => Ok(ring),
        }
    }
}
