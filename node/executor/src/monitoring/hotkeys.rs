//! The `HOTKEYS` command. [`crate::core::observer::hot_keys`] collects its data.

use crate::connection::ConnId;
use crate::core::Core;
use crate::core::observer::hot_keys::{Ranking, Reading, Session};
use crate::executor::Executor;
use crate::rows::*;
use holdfast_ids::{SLOTS, SlotSet};
use holdfast_resp::{Proto, parse_i64, write};

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Parses an integer from 1 to `max`.
fn up_to(max: i64, text: &[u8], error: &'static str) -> Result<usize, &'static str> {
    let number = parse_i64(text).filter(|n| (1..=max).contains(n));
    number.map(|n| n as usize).ok_or(error)
}

/// Returns the slots of this node's shard.
fn own_slots(core: &Core) -> SlotSet {
    match &core.shard.routing {
        Some(routing) if core.settings.mode.is_cluster() => {
            routing.slots_of(&routing.primary.unwrap_or(routing.me))
        }
        _ => SlotSet::full(),
    }
}

fn parse_metrics(words: &[&[u8]]) -> Result<[Option<Ranking>; 2], String> {
    let mut rankings = [None, None];
    for (ranking, name) in rankings.iter_mut().zip(["CPU", "NET"]) {
        match words.iter().filter(|word| is(word, name)).count() {
            0 => {}
            1 => *ranking = Some(Ranking::new()),
            _ => return Err(format!("METRICS {name} defined more than once!")),
        }
    }
    match rankings {
        [None, None] => Err("METRICS no valid metrics passed. Supported: CPU|NET".into()),
        _ => Ok(rankings),
    }
}

fn parse_slots(core: &Core, words: &[&[u8]]) -> Result<SlotSet, String> {
    let (own, mut slots) = (own_slots(core), SlotSet::new());
    for word in words {
        let slot = parse_i64(word).filter(|n| (0..SLOTS as i64).contains(n));
        let slot = slot.ok_or("Invalid or out of range slot")? as u16;
        if !own.contains(slot) {
            return Err(format!("slot {slot} not handled by this node"));
        }
        if !slots.insert(slot) {
            return Err("duplicate slot number".into());
        }
    }
    Ok(slots)
}

/// Parses the arguments after `START`. Errors lack their code.
fn parse_session(core: &Core, words: &[&[u8]]) -> Result<Session, String> {
    let (count, rest) = match words {
        [word, count, rest @ ..] if is(word, "METRICS") => (count, rest),
        _ => return Err("METRICS parameter is required".into()),
    };
    let count = up_to(2, count, "METRICS count must be > 0 and <= 2")?;
    let (metrics, mut rest) = rest
        .split_at_checked(count)
        .ok_or("METRICS count does not match number of metric types provided")?;
    let mut session = Session {
        rankings: parse_metrics(metrics)?,
        count: 10,
        sample_ratio: 1,
        start: Reading::of(core),
        ..Session::default()
    };
    while let [option, value, tail @ ..] = rest {
        rest = tail;
        if is(option, "COUNT") {
            session.count = up_to(64, value, "COUNT must be between 1 and 64")?;
        } else if is(option, "DURATION") {
            let seconds = up_to(1_000_000, value, "DURATION must be between 1 and 1000000")?;
            session.duration_ms = Some(seconds as u64 * 1000);
        } else if is(option, "SAMPLE") {
            session.sample_ratio =
                up_to(i32::MAX.into(), value, "SAMPLE ratio must be positive")? as u64;
        } else if !is(option, "SLOTS") {
            return Err("syntax error".into());
        } else if !core.settings.mode.is_cluster() {
            return Err("SLOTS parameter cannot be used in non-cluster mode".into());
        } else if session.slots.is_some() {
            return Err("SLOTS parameter already specified".into());
        } else {
            let count = up_to(
                SLOTS as i64,
                value,
                "SLOTS count must be between 1 and 16384",
            )?;
            let slots = rest
                .split_off(..count)
                .ok_or("not enough slot numbers provided")?;
            session.slots = Some(parse_slots(core, slots)?);
        }
    }
    match rest {
        [] => Ok(session),
        _ => Err("syntax error".into()),
    }
}

fn start(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let core = &mut ex.core;
    core.expire_hot_keys();
    if core.observer.tracks_hot_keys() {
        return core.reply_error(id, "ERR hotkey tracking session already in progress");
    }
    match parse_session(core, &argv[2..]) {
        Ok(session) => {
            core.observer.hot_keys = Some(Box::new(session));
            core.observer.update();
            write::ok(core.out(id));
        }
        Err(text) => core.reply_error(id, &format!("ERR {text}")),
    }
}

fn stop(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let core = &mut ex.core;
    core.expire_hot_keys();
    if !core.observer.tracks_hot_keys() {
        let proto = core.conns[id].proto;
        return write::null(core.out(id), proto);
    }
    core.stop_hot_keys();
    write::ok(core.out(id));
}

/// Writes `INFO hotkeys`, which is empty without a session.
pub(crate) fn info(ex: &Executor, out: &mut String) {
    if let Some(session) = &ex.core.observer.hot_keys {
        let is_active = u8::from(session.end.is_none());
        *out += &format!("hotkeys-tracking-active:{is_active}\r\n");
    }
}

fn reset(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let core = &mut ex.core;
    core.expire_hot_keys();
    if core.observer.tracks_hot_keys() {
        return core.reply_error(
            id,
            "ERR hotkey tracking session in progress, stop tracking first",
        );
    }
    core.observer.hot_keys = None;
    write::ok(core.out(id));
}

fn get(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let core = &mut ex.core;
    core.expire_hot_keys();
    // The names come from requests, not from the dataset, so the reply waits for no commit.
    let (mut reply, proto) = (Vec::new(), core.conns[id].proto);
    match &core.observer.hot_keys {
        Some(session) => write_session(&mut reply, proto, core, session),
        None => write::null(&mut reply, proto),
    }
    core.out(id).append(&mut reply);
}

/// Returns the totals that apply to the session's options, in the order of the reply.
fn totals(session: &Session, end: Reading) -> Vec<(&'static str, u64)> {
    let Session {
        start,
        all,
        selected,
        sampled,
        ..
    } = session;
    let selects = session.slots.is_some();
    let samples = selects && session.sample_ratio > 1;
    let [cpu, net] = session.rankings.each_ref().map(Option::is_some);
    let since = |of: fn(&Reading) -> u64| of(&end).saturating_sub(of(start));
    let rows = [
        (
            samples,
            "sampled-commands-selected-slots-us",
            sampled[0] / 1000,
        ),
        (
            selects,
            "all-commands-selected-slots-us",
            selected[0] / 1000,
        ),
        (true, "all-commands-all-slots-us", all[0] / 1000),
        (
            samples,
            "net-bytes-sampled-commands-selected-slots",
            sampled[1],
        ),
        (
            selects,
            "net-bytes-all-commands-selected-slots",
            selected[1],
        ),
        (true, "net-bytes-all-commands-all-slots", all[1]),
        (true, "collection-start-time-unix-ms", start.unix_ms),
        (true, "collection-duration-ms", since(|it| it.mono_ms)),
        (cpu, "total-cpu-time-user-ms", since(|it| it.user_ms)),
        (cpu, "total-cpu-time-sys-ms", since(|it| it.system_ms)),
        (net, "total-net-bytes", since(|it| it.net_bytes)),
    ];
    rows.into_iter()
        .filter_map(|(applies, name, value)| applies.then_some((name, value)))
        .collect()
}

fn write_session(out: &mut Vec<u8>, proto: Proto, core: &Core, session: &Session) {
    let pair = |out: &mut Vec<u8>, name: &[u8], value: u64| {
        write::bulk(out, name);
        write::int(out, value as i64);
    };
    let totals = totals(session, session.end.unwrap_or_else(|| Reading::of(core)));
    let rankings = session.rankings.iter().flatten().count();
    write::array(out, 1);
    write::map(out, proto, 3 + totals.len() + rankings);
    pair(out, b"tracking-active", session.end.is_none().into());
    pair(out, b"sample-ratio", session.sample_ratio);
    write::bulk(out, b"selected-slots");
    let slots = session.slots.clone().unwrap_or_else(|| own_slots(core));
    write::array(out, slots.ranges().count());
    for (first, last) in slots.ranges() {
        let ends = &[first, last][usize::from(first == last)..];
        write::array(out, ends.len());
        ends.iter().for_each(|slot| write::int(out, (*slot).into()));
    }
    for (name, value) in totals {
        pair(out, name.as_bytes(), value);
    }
    let units = [("by-cpu-time-us", 1000), ("by-net-bytes", 1)];
    for (ranking, (name, unit)) in session.rankings.iter().zip(units) {
        let Some(ranking) = ranking else { continue };
        let top = ranking.top(session.count);
        write::bulk(out, name.as_bytes());
        write::array(out, top.len() * 2);
        for (key, weight) in top {
            pair(out, key, weight.div_ceil(unit));
        }
    }
}

const START_ARGS: &str = "METRICS={count:int [CPU] [NET]}<metrics> [COUNT=k:int] \
    [DURATION=seconds:int] [SAMPLE=ratio:int] [SLOTS={count:int slot:int...}<slots>]";

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("hotkeys", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("8.6.0", "")
        .summary("Finds the busiest keys.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("start", -2, start)
        .policy(Runs::Primary, AtProxy::SingleShard, Repeat::Never)
        .flags("admin noscript")
        .args(START_ARGS)
        .tips("request_policy:special")
        .docs("8.6.0", "O(1)")
        .summary("Starts ranking keys by CPU time or network traffic."),
    Row::command("stop", 2, stop)
        .policy(Runs::Primary, AtProxy::SingleShard, Repeat::Never)
        .flags("admin noscript")
        .tips("request_policy:special")
        .docs("8.6.0", "O(1)")
        .summary("Stops ranking keys, and keeps the results."),
    Row::command("get", 2, get)
        .policy(Runs::Primary, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript")
        .tips("nondeterministic_output request_policy:special response_policy:special")
        .docs("8.6.0", "O(1)")
        .summary("Returns the busiest keys of the current or last session."),
    Row::command("reset", 2, reset)
        .policy(Runs::Primary, AtProxy::SingleShard, Repeat::Never)
        .flags("admin noscript")
        .tips("request_policy:special")
        .docs("8.6.0", "O(1)")
        .summary("Discards the results of a stopped session."),
    Row::help("8.6.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
]);
