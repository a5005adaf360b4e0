//! Geospatial commands, except searches. Locations are stored as members of sorted sets.

use super::ZsetValue;
use super::geo::{self, Point};
use super::zset_commands::{each_score, zadd};
use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::engine::Engine;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use holdfast_resp::format_i64;

/// Parses the longitude and latitude at `index` and `index + 1`.
pub(super) fn point_arg(call: &Call<'_>, index: usize) -> Result<Point, CmdError> {
    let point = Point {
        lon: call.float_arg(index)?,
        lat: call.float_arg(index + 1)?,
    };
    if point.is_valid() {
        return Ok(point);
    }
    Err(CmdError::text(format!(
        "ERR invalid longitude,latitude pair {:.6},{:.6}",
        point.lon, point.lat
    )))
}

/// Parses a unit name and returns its length in metres.
pub(super) fn unit_arg(call: &Call<'_>, index: usize) -> Result<f64, CmdError> {
    match () {
        () if call.arg_is(index, "M") => Ok(1.0),
        () if call.arg_is(index, "KM") => Ok(1000.0),
        () if call.arg_is(index, "FT") => Ok(0.3048),
        () if call.arg_is(index, "MI") => Ok(1609.34),
        () => Err(CmdError::Static(
            "ERR unsupported unit provided. please use M, KM, FT, MI",
        )),
    }
}

fn geoadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let options = |i: &usize| ["NX", "XX", "CH"].iter().any(|word| call.arg_is(*i, word));
    let start = (2..call.argv.len())
        .find(|i| !options(i))
        .unwrap_or(call.argv.len());
    let has = |word: &str| (2..start).any(|i| call.arg_is(i, word));
    let places = call.argv.get(start..).unwrap_or_default();
    if !places.len().is_multiple_of(3) || (has("NX") && has("XX")) {
        return Err(CmdError::SYNTAX);
    }
    let mut scores = Vec::with_capacity(places.len() / 3);
    for i in (start..call.argv.len()).step_by(3) {
        scores.push(format_i64(point_arg(call, i)?.score() as i64));
    }
    // Execute and replicate the command as a `ZADD`.
    let mut argv: Vec<&[u8]> = vec![b"ZADD"];
    argv.extend(call.argv.get(1..start).unwrap_or_default());
    for (score, place) in scores.iter().zip(places.as_chunks::<3>().0) {
        argv.push(score.as_bytes());
        argv.extend(place.get(2));
    }
    let dirty = call.fx.dirty();
    let mut reply = Vec::new();
    let result = zadd(
        engine,
        &mut Call {
            argv: &argv,
            db: call.db,
            slot: call.slot,
            proto: call.proto,
            now_ms: call.now_ms,
            mode: call.mode,
            may_block: call.may_block,
            rng: call.rng,
            reply: call.reply.part(&mut reply),
            blobs: None,
            fx: call.fx,
        },
    )?;
    call.reply.raw(&reply);
    if call.fx.dirty() != dirty {
        call.rewrite(&argv);
    }
    Ok(result)
}

pub(super) fn reply_point(call: &mut Call<'_>, point: Point) {
    call.reply_array(2);
    for value in [point.lon, point.lat] {
        call.reply
            .double_text(call.proto, &geo::format_coordinate(value));
    }
}

fn geohash(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    each_score(engine, call, |call, score| match score {
        Some(score) => call.reply_bulk(&Point::of_score(score).geohash()),
        None => call.reply_null(),
    })
}

fn geopos(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    each_score(engine, call, |call, score| match score {
        Some(score) => reply_point(call, Point::of_score(score)),
        None => call.reply_null_array(),
    })
}

fn geodist(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let unit = match call.argv.len() {
        4 => 1.0,
        5 => unit_arg(call, 4)?,
        _ => return Err(CmdError::SYNTAX),
    };
    let zset = engine.read::<ZsetValue>(call, call.arg(1))?;
    let score = |i: usize| zset.and_then(|z| z.score(call.arg(i)));
    match (score(2), score(3)) {
        (Some(a), Some(b)) => {
            let metres = geo::distance(Point::of_score(a), Point::of_score(b));
            call.reply_bulk(geo::format_distance(metres / unit).as_bytes());
        }
        _ => call.reply_null(),
    }
    DONE
}

pub const COMMANDS: &[Command] = &Group::Geo.commands([
    Row::write("geoadd", -5, geoadd)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key [(NX | XX)<condition>@6.2.0] [CH<change>@6.2.0] \
             {longitude:double latitude:double member}<data>...",
        )
        .docs("3.2.0", "O(log(N))")
        .summary("Adds locations by longitude and latitude."),
    Row::read("geodist", -4, geodist)
        .keys(&[key_at(1, "RO access")])
        .args("key:key member1 member2 [(M | KM | FT | MI)<unit>]")
        .docs("3.2.0", "O(1)")
        .summary("Returns the distance between two locations."),
    Row::read("geohash", -2, geohash)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [member...]")
        .docs("3.2.0", "O(1)")
        .summary("Returns locations as geohash strings."),
    Row::read("geopos", -2, geopos)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [member...]")
        .docs("3.2.0", "O(1)")
        .summary("Returns the longitude and latitude of locations."),
]);
