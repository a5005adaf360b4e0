//! Geospatial search commands: `GEOSEARCH`, `GEORADIUS` and their variants.

use super::ZsetValue;
use super::geo::{self, Point, Search, Shape};
use super::geo_commands::{point_arg, reply_point, unit_arg};
use super::listpack::Elem;
use crate::call::{Call, CmdError, CmdResult, DONE, LOGGED_COPIES};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::rows::{Row, key_after, key_at};
use crate::spec::{Command, Group, Key};
use crate::value::DataType;

fn length_arg(call: &Call<'_>, index: usize, error: &'static str) -> Result<f64, CmdError> {
    call.float_arg(index).map_err(|_| CmdError::Static(error))
}

fn radius_args(call: &Call<'_>, index: usize) -> Result<(f64, f64), CmdError> {
    let radius = length_arg(call, index, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CmdError::Static("ERR radius cannot be negative"));
    }
    Ok((radius, unit_arg(call, index + 1)?))
}

fn box_args(call: &Call<'_>, index: usize) -> Result<(f64, f64, f64), CmdError> {
    let width = length_arg(call, index, "ERR need numeric width")?;
    let height = length_arg(call, index + 1, "ERR need numeric height")?;
    if height < 0.0 || width < 0.0 {
        return Err(CmdError::Static("ERR height or width cannot be negative"));
    }
    Ok((width, height, unit_arg(call, index + 2)?))
}

/// Parses the number of vertices at `index`, and the vertices after it.
fn polygon_args(call: &Call<'_>, index: usize) -> Result<Vec<Point>, CmdError> {
    let left = call.argv.len() - index - 1;
    let corners = call
        .int_arg(index)
        .ok()
        .and_then(|n| i32::try_from(n).ok())
        .ok_or(CmdError::Static("ERR invalid number of vertices"))?;
    let corners = usize::try_from(corners)
        .ok()
        .filter(|n| *n >= 3 && *n <= left / 2)
        .ok_or(CmdError::Static(
            "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices",
        ))?;
    (0..corners)
        .map(|n| point_arg(call, index + 1 + 2 * n))
        .collect()
}

fn circle(centre: Point, (radius, unit): (f64, f64)) -> Shape {
    Shape::Circle {
        centre,
        radius,
        unit,
    }
}

fn rectangle(centre: Point, (width, height, unit): (f64, f64, f64)) -> Shape {
    Shape::Box {
        centre,
        width,
        height,
        unit,
    }
}

fn point_of(zset: &ZsetValue, member: &[u8]) -> Result<Point, CmdError> {
    zset.score(member).map(Point::of_score).ok_or_else(|| {
        let text = [b"ERR member ", member, b" does not exist"].concat();
        CmdError::text(text)
    })
}

/// Maximum number of members per `ZADD` effect when a search stores its result. Larger results are
/// split into several effects of the same atomic unit.
const ZADD_BATCH: usize = 1024;

/// A member that matched a search.
struct Hit<'a> {
    member: Elem<'a>,
    score: f64,
    distance: f64,
    /// The number of hits that were found earlier.
    index: usize,
}

/// The command family, which determines how the centre of the search is specified.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    Georadius,
    Georadiusbymember,
    Geosearch,
}

#[derive(Default)]
struct Options<'a> {
    centre: Option<Point>,
    shape: Option<Shape>,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    /// Sort order by distance: `Some(true)` for `DESC`, `Some(false)` for `ASC`.
    descending: Option<bool>,
    count: usize,
    any: bool,
    store: Option<&'a [u8]>,
    store_distance: bool,
}

/// Identifies the search command being executed.
#[derive(Clone, Copy)]
struct Kind {
    family: Family,
    /// Whether the command accepts `STORE` or is `GEOSEARCHSTORE`.
    stores: bool,
}

const GEORADIUS: Kind = Kind {
    family: Family::Georadius,
    stores: true,
};
const GEORADIUSBYMEMBER: Kind = Kind {
    family: Family::Georadiusbymember,
    stores: true,
};
const GEOSEARCHSTORE: Kind = Kind {
    family: Family::Geosearch,
    stores: true,
};

impl Kind {
    const fn without_store(self) -> Kind {
        Kind {
            stores: false,
            ..self
        }
    }
}

/// Parses the arguments of a search. `zset` is needed to resolve a member as the centre. If the key
/// does not exist, the options are still validated, but the shape may be left unset.
fn options<'a>(
    call: &Call<'a>,
    zset: Option<&ZsetValue>,
    kind: Kind,
) -> Result<Options<'a>, CmdError> {
    let mut o = Options::default();
    let search = kind.family == Family::Geosearch;
    let mut i = match kind.family {
        Family::Georadius => {
            o.shape = Some(circle(point_arg(call, 2)?, radius_args(call, 4)?));
            6
        }
        Family::Georadiusbymember => {
            if let Some(zset) = zset {
                let centre = point_of(zset, call.arg(2))?;
                o.shape = Some(circle(centre, radius_args(call, 3)?));
            }
            5
        }
        Family::Geosearch if kind.stores => {
            o.store = Some(call.arg(1));
            3
        }
        Family::Geosearch => 2,
    };
    let (mut from_member, mut from_point) = (false, false);
    let (mut radius, mut sides) = (None, None);
    let mut polygon = None;
    while i < call.argv.len() {
        let left = call.argv.len() - i - 1;
        let free = radius.is_none() && sides.is_none() && polygon.is_none();
        match () {
            () if call.arg_is(i, "WITHDIST") => o.with_distance = true,
            () if call.arg_is(i, "WITHHASH") => o.with_hash = true,
            () if call.arg_is(i, "WITHCOORD") => o.with_coordinates = true,
            () if call.arg_is(i, "ANY") => o.any = true,
            () if call.arg_is(i, "ASC") => o.descending = Some(false),
            () if call.arg_is(i, "DESC") => o.descending = Some(true),
            () if call.arg_is(i, "COUNT") && left >= 1 => {
                o.count = usize::try_from(call.int_arg(i + 1)?)
                    .ok()
                    .filter(|n| *n > 0)
                    .ok_or(CmdError::Static("ERR COUNT must be > 0"))?;
                i += 1;
            }
            () if !search && kind.stores && call.arg_is(i, "STORE") && left >= 1 => {
                (o.store, o.store_distance) = (Some(call.arg(i + 1)), false);
                i += 1;
            }
            () if !search && kind.stores && call.arg_is(i, "STOREDIST") && left >= 1 => {
                (o.store, o.store_distance) = (Some(call.arg(i + 1)), true);
                i += 1;
            }
            () if search && kind.stores && call.arg_is(i, "STOREDIST") => o.store_distance = true,
            () if search
                && call.arg_is(i, "FROMMEMBER")
                && left >= 1
                && !from_point
                && polygon.is_none() =>
            {
                if let Some(zset) = zset {
                    o.centre = Some(point_of(zset, call.arg(i + 1))?);
                }
                from_member = true;
                i += 1;
            }
            () if search
                && call.arg_is(i, "FROMLONLAT")
                && left >= 2
                && !from_member
                && polygon.is_none() =>
            {
                o.centre = Some(point_arg(call, i + 1)?);
                from_point = true;
                i += 2;
            }
            () if search
                && call.arg_is(i, "BYRADIUS")
                && left >= 2
                && (free || radius.is_some()) =>
            {
                radius = Some(radius_args(call, i + 1)?);
                i += 2;
            }
            () if search && call.arg_is(i, "BYBOX") && left >= 3 && (free || sides.is_some()) => {
                sides = Some(box_args(call, i + 1)?);
                i += 3;
            }
            () if search
                && call.arg_is(i, "BYPOLYGON")
                && left >= 2
                && radius.is_none()
                && sides.is_none()
                && !from_member
                && !from_point =>
            {
                let corners = polygon_args(call, i + 1)?;
                i += 1 + 2 * corners.len();
                polygon = Some(corners);
            }
            () => return Err(CmdError::SYNTAX),
        }
        i += 1;
    }
    let has_centre = from_member || from_point || polygon.is_some();
    let has_area = radius.is_some() || sides.is_some() || polygon.is_some();
    check_options(call, &o, search, has_centre, has_area)?;
    let centre = o.centre.unwrap_or_default();
    if let Some(radius) = radius {
        o.shape = Some(circle(centre, radius));
    } else if let Some(sides) = sides {
        o.shape = Some(rectangle(centre, sides));
    } else if let Some(corners) = polygon {
        o.shape = Some(Shape::Polygon(corners));
    }
    Ok(o)
}

/// Rejects options that conflict or are missing. `search`: the command is `GEOSEARCH` or
/// `GEOSEARCHSTORE`.
fn check_options(
    call: &Call<'_>,
    o: &Options<'_>,
    search: bool,
    has_centre: bool,
    has_area: bool,
) -> Result<(), CmdError> {
    if o.store.is_some() && (o.with_distance || o.with_hash || o.with_coordinates) {
        return Err(CmdError::Static(if search {
            "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        } else {
            "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        }));
    }
    let name = String::from_utf8_lossy(call.arg(0));
    if search && !has_centre {
        return Err(CmdError::text(format!(
            "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}"
        )));
    }
    if search && !has_area {
        return Err(CmdError::text(format!(
            "ERR exactly one of BYRADIUS, BYBOX and BYPOLYGON can be specified for {name}"
        )));
    }
    if o.any && o.count == 0 {
        return Err(CmdError::Static(
            "ERR the ANY argument requires COUNT argument",
        ));
    }
    Ok(())
}

/// Returns the members inside the shape, ordered by cell and then by score. Stops after `limit`
/// matches unless `limit` is 0.
fn hits<'a>(
    call: &Call<'_>,
    zset: &'a ZsetValue,
    search: &Search,
    limit: usize,
) -> Result<Vec<Hit<'a>>, CmdError> {
    let mut found = Vec::new();
    for (from, behind) in search.ranges() {
        let start = zset.partition_by_score(|score| score < from);
        let end = zset.partition_by_score(|score| score < behind);
        for (member, score) in zset.range(start..end, false) {
            if limit > 0 && found.len() >= limit {
                return Ok(found);
            }
            if let Some(distance) = search.distance_within(Point::of_score(score)) {
                call.check_room(2 * size_of_val(&found[..]))?;
                found.push(Hit {
                    member,
                    score,
                    distance,
                    index: found.len(),
                });
            }
        }
    }
    Ok(found)
}

/// Sorts by distance and keeps the first `count` hits. The sort is stable.
fn sort(hits: &mut Vec<Hit<'_>>, count: usize, descending: bool) {
    let compare = |a: &Hit<'_>, b: &Hit<'_>| {
        let by_distance = if descending {
            b.distance.total_cmp(&a.distance)
        } else {
            a.distance.total_cmp(&b.distance)
        };
        by_distance.then(a.index.cmp(&b.index))
    };
    if count < hits.len() {
        hits.select_nth_unstable_by(count, compare);
        hits.truncate(count);
    }
    hits.sort_unstable_by(compare);
}

fn search(engine: &mut Engine, call: &mut Call<'_>, kind: Kind) -> CmdResult {
    let source = if kind.family == Family::Geosearch && kind.stores {
        2
    } else {
        1
    };
    let zset = engine.read::<ZsetValue>(call, call.arg(source))?;
    let mut o = options(call, zset, kind)?;
    let (Some(zset), Some(shape)) = (zset, o.shape.take()) else {
        match o.store {
            Some(destination) => {
                engine.delete_and_report(call, destination);
                call.reply_int(0);
            }
            None => call.reply_array(0),
        }
        return DONE;
    };
    if o.count > 0 && o.descending.is_none() && !o.any {
        o.descending = Some(false);
    }
    let search = Search::new(shape);
    let mut hits = hits(call, zset, &search, if o.any { o.count } else { 0 })?;
    let wanted = if o.count == 0 {
        hits.len()
    } else {
        o.count.min(hits.len())
    };
    if let Some(descending) = o.descending {
        sort(&mut hits, wanted, descending);
    }
    hits.truncate(wanted);
    hits.iter_mut().for_each(|h| h.distance /= search.unit());
    match o.store {
        Some(destination) => {
            let score = |hit: &Hit<'_>| {
                if o.store_distance {
                    hit.distance
                } else {
                    hit.score
                }
            };
            let bytes: usize = hits.iter().map(|h| h.member.copy_bytes() + 32).sum();
            let key_bytes = call.effects_bytes(hits.len() / ZADD_BATCH, destination.len());
            call.check_room(LOGGED_COPIES * bytes + key_bytes)?;
            let all: Vec<_> = hits.iter().map(|h| (h.member.to_vec(), score(h))).collect();
            store(engine, call, destination, &all, kind);
        }
        None => reply(call, &hits, &o),
    }
    DONE
}

fn reply(call: &mut Call<'_>, hits: &[Hit<'_>], o: &Options<'_>) {
    let extras = [o.with_distance, o.with_hash, o.with_coordinates];
    let extras = extras.iter().filter(|set| **set).count();
    call.reply_array(hits.len());
    for hit in hits {
        if extras > 0 {
            call.reply_array(extras + 1);
        }
        call.reply_bulk(hit.member.bytes(&mut None));
        if o.with_distance {
            call.reply_bulk(geo::format_distance(hit.distance).as_bytes());
        }
        if o.with_hash {
            call.reply_int(hit.score as i64);
        }
        if o.with_coordinates {
            reply_point(call, Point::of_score(hit.score));
        }
    }
}

fn store(
    engine: &mut Engine,
    call: &mut Call<'_>,
    destination: &[u8],
    hits: &[(Vec<u8>, f64)],
    kind: Kind,
) {
    call.reply_len(hits.len());
    let verb = engine.config().server_del();
    if hits.is_empty() {
        if engine.delete_and_report(call, destination) {
            call.rewrite(&[verb, destination]);
        }
        return;
    }
    let all = hits
        .iter()
        .map(|(member, score)| (Elem::Str(member), *score));
    let mut zset = ZsetValue::from_distinct(all);
    zset.fit(&engine.limits());
    engine.set_value(call, destination, zset.into_value(), Ttl::Clear);
    call.modified(destination, hits.len() as u64);
    let event = if kind.family == Family::Geosearch {
        "geosearchstore"
    } else {
        "georadiusstore"
    };
    call.notify(EventClass::ZSET, event, destination);
    if !call.fx.enabled() {
        return;
    }
    // Replicate the result instead of the command. Trigonometric functions differ in the last
    // digits between machines, so a replica could compute other distances and match other members.
    call.rewrite(&[verb, destination]);
    for batch in hits.chunks(ZADD_BATCH) {
        let scores: Vec<String> = batch.iter().map(|(_, score)| score.to_string()).collect();
        let mut argv: Vec<&[u8]> = vec![b"ZADD", destination];
        for ((member, _), score) in batch.iter().zip(&scores) {
            argv.extend([score.as_bytes(), member]);
        }
        call.rewrite(&argv);
    }
}

fn georadius(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEORADIUS)
}

fn georadius_ro(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEORADIUS.without_store())
}

fn georadiusbymember(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEORADIUSBYMEMBER)
}

fn georadiusbymember_ro(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEORADIUSBYMEMBER.without_store())
}

fn geosearch(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEOSEARCHSTORE.without_store())
}

fn geosearchstore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    search(engine, call, GEOSEARCHSTORE)
}

/// The keys of `GEORADIUS` and `GEORADIUSBYMEMBER`: the set, and the last destination.
fn georadius_keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    found(1, Key::RO.and(Key::ACCESS));
    let mut store = None;
    let mut i = 5;
    while let Some(word) = argv.get(i) {
        let is_store =
            word.eq_ignore_ascii_case(b"STORE") || word.eq_ignore_ascii_case(b"STOREDIST");
        if is_store && i + 1 < argv.len() {
            i += 1;
            store = Some(i);
        }
        i += 1;
    }
    if let Some(store) = store {
        found(store, Key::OW.and(Key::UPDATE));
    }
}

pub const COMMANDS: &[Command] = &Group::Geo.commands([
    Row::write("georadius", -6, georadius)
        .flags("denyoom")
        .keys(&[
            key_at(1, "RO access"),
            key_after("STORE", 6, "OW update variable_flags"),
            key_after("STOREDIST", 6, "OW update variable_flags"),
        ])
        .find_keys(georadius_keys)
        .args(
            "key:key longitude:double latitude:double radius:double (M | KM | FT | MI)<unit> \
             [WITHCOORD] [WITHDIST] [WITHHASH] [{COUNT=count:int [ANY@6.2.0]}<count-block>] \
             [(ASC | DESC)<order>] [(STORE=storekey:key#1~key | \
             STOREDIST=storedistkey:key#2~key)<store>]",
        )
        .docs("3.2.0", "O(N+log(M))")
        .summary("Finds locations within a radius of a point, optionally storing them."),
    Row::read("georadius_ro", -6, georadius_ro)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key longitude:double latitude:double radius:double (M | KM | FT | MI)<unit> \
             [WITHCOORD] [WITHDIST] [WITHHASH] [{COUNT=count:int [ANY@6.2.0]}<count-block>] \
             [(ASC | DESC)<order>]",
        )
        .docs("3.2.10", "O(N+log(M))")
        .summary("Finds locations within a radius of a point."),
    Row::write("georadiusbymember", -5, georadiusbymember)
        .flags("denyoom")
        .keys(&[
            key_at(1, "RO access"),
            key_after("STORE", 5, "OW update variable_flags"),
            key_after("STOREDIST", 5, "OW update variable_flags"),
        ])
        .find_keys(georadius_keys)
        .args(
            "key:key member radius:double (M | KM | FT | MI)<unit> [WITHCOORD] [WITHDIST] \
             [WITHHASH] [{COUNT=count:int [ANY]}<count-block>] [(ASC | DESC)<order>] \
             [(STORE=storekey:key#1~key | STOREDIST=storedistkey:key#2~key)<store>]",
        )
        .docs("3.2.0", "O(N+log(M))")
        .summary("Finds locations within a radius of a member, optionally storing them."),
    Row::read("georadiusbymember_ro", -5, georadiusbymember_ro)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key member radius:double (M | KM | FT | MI)<unit> [WITHCOORD] [WITHDIST] \
             [WITHHASH] [{COUNT=count:int [ANY]}<count-block>] [(ASC | DESC)<order>]",
        )
        .docs("3.2.10", "O(N+log(M))")
        .summary("Finds locations within a radius of a member."),
    Row::read("geosearch", -7, geosearch)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key [(FROMMEMBER=member | FROMLONLAT={longitude:double \
             latitude:double}<fromlonlat>)<from>] ({BYRADIUS=radius:double \
             (M | KM | FT | MI)<unit>}<circle> | {BYBOX=width:double height:double \
             (M | KM | FT | MI)<unit>}<box> | {BYPOLYGON=num-vertices:int \
             {longitude:double latitude:double}<vertices>...}<polygon>@9.0.0)<by> \
             [(ASC | DESC)<order>] [{COUNT=count:int [ANY]}<count-block>] [WITHCOORD] [WITHDIST] \
             [WITHHASH]",
        )
        .docs("6.2.0", "O(N+log(M))")
        .summary("Finds locations within a circle, a box or a polygon."),
    Row::write("geosearchstore", -8, geosearchstore)
        .flags("denyoom")
        .keys(&[key_at(1, "OW update"), key_at(2, "RO access")])
        .args(
            "destination:key source:key#1 [(FROMMEMBER=member | \
             FROMLONLAT={longitude:double latitude:double}<fromlonlat>)<from>] \
             ({BYRADIUS=radius:double (M | KM | FT | MI)<unit>}<circle> | \
             {BYBOX=width:double height:double (M | KM | FT | MI)<unit>}<box> | \
             {BYPOLYGON=num-vertices:int {longitude:double \
             latitude:double}<vertices>...}<polygon>@9.0.0)<by> [(ASC | DESC)<order>] \
             [{COUNT=count:int [ANY]}<count-block>] [STOREDIST]",
        )
        .docs("6.2.0", "O(N+log(M))")
        .summary("Stores the locations within a circle, a box or a polygon."),
]);
