//! Repeats a session on a direct connection to a plain server, and compares the outcomes.
//!
//! [`is_documented_abort`] and [`dropped_from`] define the only differences that are allowed.

use super::generator::{Command, DATABASES, Ending, SUFFIXES, Session, Step, TAGS, channel, key};
use super::player::{Transcript, play};
use crate::harness::Client;
use crate::harness::client::words;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::time::Instant;

/// Describes `KEYS` in the first `ARGV[1]` databases.
const DESCRIBE: &str = "
    local reads = {string = {'get'}, list = {'lrange', 0, -1}, hash = {'hgetall'},
        zset = {'zrange', 0, -1, 'withscores'}, stream = {'xrange', '-', '+'}}
    local all = {}
    for db = 0, ARGV[1] - 1 do
        redis.call('select', db)
        for _, key in ipairs(KEYS) do
            local kind = redis.call('type', key).ok
            local read = reads[kind]
            if read then
                all[#all + 1] = {db, key, kind, redis.call(read[1], key, unpack(read, 2)), ';'}
            end
        end
    end
    return all";

/// Returns a session's keys with one hash tag, and their values.
pub fn data(client: &mut Client, id: u64, tag: &str) -> String {
    let mut args = vec!["EVAL".into(), DESCRIBE.into(), SUFFIXES.len().to_string()];
    args.extend(SUFFIXES.map(|suffix| key(id, tag, suffix)));
    args.push(DATABASES.to_string());
    let reply = client.try_call(&Vec::from_iter(args.iter().map(String::as_bytes)));
    let text = words(&reply.expect("a reply"));
    assert!(text.is_empty() || text.ends_with(';'), "{text}");
    text
}

/// Collects the messages of all sessions.
pub struct Subscriber {
    client: Client,
    messages: HashMap<String, Vec<String>>,
}

impl Subscriber {
    pub fn new(mut client: Client) -> Subscriber {
        client.run("PSUBSCRIBE news:*");
        Subscriber {
            client,
            messages: HashMap::new(),
        }
    }

    /// Waits for at least `count` messages on `channel`, and takes all that have been received.
    fn take(&mut self, channel: &str, count: usize) -> Vec<String> {
        while self.messages.get(channel).map_or(0, Vec::len) < count
            && let Ok(message) = self.client.receive()
        {
            let text = words(&message);
            let parts = Vec::from_iter(text.split(' '));
            let messages = self.messages.entry(parts[2].to_owned()).or_default();
            messages.push(parts[3].to_owned());
        }
        self.messages.remove(channel).unwrap_or_default()
    }
}

/// What a session did on the route under test.
pub struct Outcome {
    pub transcript: Transcript,
    /// The final data, by hash tag.
    pub data: [String; 2],
    pub may_be_forwarded: bool,
    pub failover: Option<Range<Instant>>,
    pub is_planned: bool,
}

impl Outcome {
    /// Returns whether the failover overlaps the time from step `first` to the reply to `last`.
    fn fails_over_during(&self, first: usize, last: usize) -> bool {
        let (start, end) = (
            self.transcript.begun[first],
            self.transcript.answered[&last],
        );
        (self.failover.as_ref()).is_some_and(|it| start < it.end && it.start < end)
    }
}

/// Returns the first unanswered step if a planned failover has dropped the last pipeline of a
/// half-closed connection. A pause of writes does that on every route (`guarantees.md`).
fn dropped_from(session: &Session, outcome: &Outcome) -> Option<usize> {
    let seen = &outcome.transcript;
    let (&at, _) = seen.answered.last_key_value()?;
    let is_dropped = matches!(session.ending, Ending::HalfClose(_))
        && seen.error.as_ref()?.kind() == ErrorKind::UnexpectedEof
        && session.steps[at..]
            .iter()
            .all(|it| matches!(it, Step::Send(_)))
        && outcome.is_planned
        && outcome.fails_over_during(at, at);
    is_dropped.then_some(at)
}

/// Returns whether the manual allows the route's reply to the `EXEC` at step `at`, where a direct
/// connection received `direct`. The transaction must then have the effect of `DISCARD`.
fn is_documented_abort(exec: &Command, at: usize, direct: &str, outcome: &Outcome) -> bool {
    match outcome.transcript.replies.get(&at).map(String::as_str) {
        _ if direct.ends_with("because of previous errors.") => false,
        // `guarantees.md`: a new primary may be unable to verify a watch.
        Some("*-1" | "_") => exec
            .watch
            .is_some_and(|it| outcome.fails_over_during(it, at)),
        // `one-server.md`, "Transactions".
        Some(reply) => {
            exec.is_unforwardable
                && outcome.may_be_forwarded
                && reply.starts_with("-EXECABORT")
                && reply.contains("cannot be part of a transaction that is forwarded")
        }
        None => false,
    }
}

pub struct Checker {
    /// The port of the plain server.
    pub port: u16,
    pub client: Client,
    /// The subscribers at the plain server and at the system under test.
    pub subscribers: Option<[Subscriber; 2]>,
}

impl Checker {
    /// # Errors
    /// Describes the first difference.
    pub fn check(&mut self, session: &Session, outcome: &Outcome) -> Result<(), String> {
        let mut model = session.clone();
        let mut abandoned = Vec::new();
        if let Ending::Abandon(lines) = &mut model.ending {
            abandoned = lines.drain(..).map(|it| send(&it)).collect();
        }
        let dropped = dropped_from(session, outcome);
        if let Some(at) = dropped {
            abandoned = model.steps.split_off(at);
        }
        let messages = self.check_replies(&mut model, outcome)?;
        if let Some(error) = &outcome.transcript.error
            && dropped.is_none()
        {
            return Err(error.to_string());
        }
        if let Some([_, subscriber]) = &mut self.subscribers {
            let seen = subscriber.take(&channel(session.id), messages.len());
            if seen != messages {
                return Err(format!("messages: {seen:?}\n  direct: {messages:?}"));
            }
        }
        let direct = self.data(session.id);
        let mut is_equal = direct == outcome.data;
        // Any prefix of the unanswered commands may have been executed.
        while !is_equal && !abandoned.is_empty() {
            let mut longer = model.clone();
            longer.steps.extend(abandoned.iter().cloned());
            longer.steps.push(Step::Wait);
            self.replay(&longer);
            is_equal = self.data(session.id) == outcome.data;
            abandoned.pop();
        }
        match is_equal {
            true => Ok(()),
            false => Err(format!("data: {:?}\n  direct: {direct:?}", outcome.data)),
        }
    }

    /// Replaces the aborted transactions in `model`, and returns its published messages.
    fn check_replies(
        &mut self,
        model: &mut Session,
        outcome: &Outcome,
    ) -> Result<Vec<String>, String> {
        let (seen, mut checked) = (&outcome.transcript.replies, 0);
        loop {
            let (Transcript { replies, .. }, messages) = self.replay(model);
            let differs = |at: &&usize| **at >= checked && seen.get(at) != replies.get(at);
            let Some(&at) = seen.keys().chain(replies.keys()).filter(differs).min() else {
                return Ok(messages);
            };
            let [seen, direct] = [seen, &replies].map(|it| it.get(&at).map_or("nothing", |it| it));
            match model.steps.get(at) {
                Some(Step::Send(exec)) if is_documented_abort(exec, at, direct, outcome) => {
                    model.steps[at] = send("DISCARD");
                    checked = at + 1;
                }
                _ => return Err(format!("step {at}: {seen}\n  direct: {direct}")),
            }
        }
    }

    /// Plays a session on the emptied plain server. Also returns the published messages.
    fn replay(&mut self, session: &Session) -> (Transcript, Vec<String>) {
        self.client.ok("FLUSHALL");
        let direct = play(session, self.port, &mut self.client);
        assert!(direct.error.is_none(), "{}", describe(session, &direct));
        let Some([subscriber, _]) = &mut self.subscribers else {
            return (direct, Vec::new());
        };
        self.client.ask("PUBLISH news:end 0");
        subscriber.take("news:end", 1);
        (direct, subscriber.take(&channel(session.id), 0))
    }

    fn data(&mut self, id: u64) -> [String; 2] {
        TAGS.map(|tag| data(&mut self.client, id, tag))
    }
}

fn send(line: &str) -> Step {
    Step::Send(Command {
        line: line.to_owned(),
        ..Command::default()
    })
}

/// Lists a session's steps with their replies.
pub fn describe(session: &Session, transcript: &Transcript) -> String {
    let steps = session.steps.iter().enumerate();
    let mut lines = Vec::from_iter(steps.map(|(at, step)| match step {
        Step::Send(command) => {
            let reply = transcript.replies.get(&at).map_or("", |it| it);
            format!("{at:4} {:40} {reply}", command.line)
        }
        Step::Wait => format!("{at:4} (wait)"),
        Step::Interfere(db, line) => format!("{at:4} (second client, database {db}) {line}"),
    }));
    lines.push(format!("{:4} {:?}", lines.len(), session.ending));
    lines.extend(transcript.error.iter().map(|it| format!("error: {it}")));
    lines.join("\n")
}
