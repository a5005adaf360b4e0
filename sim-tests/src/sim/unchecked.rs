//! Fuzzing clients that run in addition to those whose history is checked. They send commands of
//! all types on separate keys, make large writes, block on keys that other such clients write, and
//! disconnect.
//!
//! Their replies are not checked against a model. However, no command may crash a node, no client
//! may receive an error that it did not cause, and all replicas must be identical at the end (see
//! `copies`).

use super::cluster_client::{Clients, Meaning, meaning};
use super::expiries;
use super::resp::{Conn, text};
use super::world::World;
use crate::rng;
use holdfast_engine::{Engine, Flags, Group, Rng};
use holdfast_fixtures::calls::Calls;
use holdfast_resp::reply::{InvalidReply, Reply};
use madsim::time::{sleep, timeout};
use std::net::SocketAddr;
use std::time::Duration;

/// The history ID of the first unchecked client.
const FIRST: usize = 80;
/// How long all unchecked clients use keys of the same slot, in µs. Sharing a slot makes them
/// interact.
const SLOT_US: u64 = 4_000_000;
/// How often a waiting client checks its deadline.
const LOOK: Duration = Duration::from_millis(50);
/// Time after healing within which a non-blocking command must be answered, in µs.
const ANSWERED_US: u64 = 30_000_000;
/// Excluded commands. The last two are slow and change nothing; the others would delete the keys or
/// indexes of other clients.
const LEFT_OUT: [&[u8]; 10] = [
    b"flushall",
    b"flushdb",
    b"swapdb",
    b"ft._define",
    b"ft.drop",
    b"ft._dropifx",
    b"ft.dropindex",
    b"ft._dropindexifx",
    b"lcs",
    b"pfselftest",
];
/// Lower bound for numeric arguments, because commands such as `SRANDMEMBER` return that many
/// elements for a negative count.
const LOWEST: i64 = -5;

/// Error prefixes that indicate a server bug. These clients only send well-formed, existing
/// commands, keep transactions balanced, and log in if necessary.
const UNEXPECTED_ERRORS: [&str; 8] = [
    "ERR Protocol error",
    "ERR unknown command",
    "ERR MULTI calls can not be nested",
    "ERR EXEC without MULTI",
    "ERR DISCARD without MULTI",
    "NOAUTH",
    "NOPERM",
    "WRONGPASS",
];

const DEPARTED: &[u8] = b"CLUSTERDOWN This node was removed from its cluster";

/// A script that executes a sequence of commands, each preceded by its argument count.
const SCRIPT: &str = "local at = 1 \
    while ARGV[at] do \
        local last = at + tonumber(ARGV[at]) \
        redis.pcall(unpack(ARGV, at + 1, last)) \
        at = last + 1 \
    end";

const LIBRARY: &str = "#!lua name=l\n\
    redis.register_function('f', function(keys) return redis.call('incr', keys[1]) end)";

type Words = Vec<Vec<u8>>;

/// A pipeline of commands.
#[derive(Default)]
struct Packet {
    commands: Vec<Words>,
    /// Number of expected replies.
    replies: usize,
    /// The expected last reply, unless the pipeline ends inside a transaction.
    echo: Option<Vec<u8>>,
    /// Set if a command may block: the time after which the client disconnects, in µs.
    time_limit_us: Option<u64>,
    subscribes: bool,
}

impl Packet {
    fn add(&mut self, words: Words, is_answered: bool) {
        self.commands.push(words);
        self.replies += usize::from(is_answered);
    }
}

struct Client {
    world: World,
    number: usize,
    rng: Rng,
    calls: Calls,
    in_multi: bool,
    /// Counter for generating unique echo tokens.
    echoes: u64,
}

/// Runs one client until the fault phase ends.
pub async fn client(world: World, clients: Clients, number: usize, mut rng: rng::Rng) {
    let mut client = Client {
        world,
        number: FIRST + number,
        rng: Rng::new(rng.u64()),
        calls: Calls::new(),
        in_multi: false,
        echoes: 0,
    };
    let mut to = clients.any();
    while !client.world.chaos_over() {
        let sent_on = match Conn::open(&client.world, to, Duration::from_millis(800)).await {
            Ok(mut conn) => client.talk(&mut conn).await,
            Err(_) => None,
        };
        to = sent_on.unwrap_or_else(|| clients.any());
        client.think().await;
    }
}

impl Client {
    /// Sends pipelines to a node until either side disconnects. Returns the redirection target, if
    /// there was one.
    async fn talk(&mut self, conn: &mut Conn) -> Option<SocketAddr> {
        self.in_multi = false;
        let mut packet = self.greeting();
        while !self.world.chaos_over() {
            let sent = shown(&packet.commands);
            self.world
                .note_of(self.number, format_args!("sends {sent}"));
            conn.send(&packet.commands).await.ok()?;
            if self.rng.below(30) == 0 {
                return None;
            }
            let replies = self.replies(conn, &packet).await?;
            self.judge(&packet, &replies);
            for reply in &replies {
                match meaning(reply) {
                    Meaning::Moved(to) => return Some(to),
                    // The node may stay unavailable for a long time, so sometimes try another.
                    Meaning::NotNow if self.rng.below(4) == 0 => return None,
                    _ => {}
                }
                // Remember stream IDs so that later commands can refer to existing entries.
                if let Reply::Bulk(id) = reply
                    && id.contains(&b'-')
                    && id.iter().all(|c| c.is_ascii_digit() || *c == b'-')
                {
                    self.calls.note_id(id);
                }
            }
            self.think().await;
            packet = self.packet();
        }
        None
    }

    async fn think(&mut self) {
        sleep(Duration::from_millis(50 + self.rng.below(200))).await;
    }

    /// Waits for the replies to a pipeline. Returns `None` if the connection closes or the client
    /// gives up.
    async fn replies(&self, conn: &mut Conn, packet: &Packet) -> Option<Vec<Reply>> {
        let since_us = self.world.now_us();
        let mut replies = Vec::new();
        while replies.len() < packet.replies {
            match timeout(LOOK, conn.reply()).await {
                // Ignore push messages.
                Ok(Ok(Reply::Push(_))) => {}
                // A removed node refuses `SUBSCRIBE` with an error in place of the push message,
                // and then disconnects.
                Ok(Ok(Reply::Error(error))) if packet.subscribes && error == DEPARTED => {}
                Ok(Ok(reply)) => replies.push(reply),
                Ok(Err(error)) => {
                    let garbage = error.get_ref().filter(|it| it.is::<InvalidReply>());
                    if let Some(what) = garbage {
                        self.blame(packet, &what.to_string());
                    }
                    return None;
                }
                Err(_) => {
                    let now_us = self.world.now_us();
                    let healed_us = self.world.healed_us();
                    match packet.time_limit_us {
                        Some(us) if now_us > since_us + us => return None,
                        None if healed_us.is_some_and(|at| now_us > at + ANSWERED_US) => {
                            self.blame(packet, "nothing in time");
                            return None;
                        }
                        _ => {}
                    }
                }
            }
        }
        Some(replies)
    }

    fn judge(&self, packet: &Packet, replies: &[Reply]) {
        if let Some(error) = replies.iter().find_map(mistake) {
            self.blame(packet, &error);
        }
        if let (Some(echo), Some(last)) = (&packet.echo, replies.last())
            && last.as_bytes() != Some(&echo[..])
        {
            let (last, echo) = (text(last), echo.escape_ascii());
            self.blame(packet, &format!("{last:.100} instead of {echo}"));
        }
    }

    fn blame(&self, packet: &Packet, answer: &str) {
        let (number, sent) = (self.number, shown(&packet.commands));
        let what = format!("c{number} was answered {answer} to {sent}");
        self.world.record.problem(self.world.now_us(), what);
    }

    /// Returns the first pipeline to send on a new connection.
    fn greeting(&mut self) -> Packet {
        let mut packet = Packet::default();
        match self.rng.below(4) {
            0 => packet.add(words("READONLY"), true),
            1 => {
                packet.add(words("HELLO 3"), true);
                packet.add(words("CLIENT TRACKING ON"), true);
                // `SUBSCRIBE` is confirmed by a push message, not a reply.
                packet.add(words("SUBSCRIBE c"), false);
                packet.subscribes = true;
            }
            _ => {}
        }
        self.end(&mut packet);
        packet
    }

    fn packet(&mut self) -> Packet {
        let mut packet = Packet::default();
        if self.rng.below(20) == 0 {
            // Focus on one data type for a while, so that commands find the keys that earlier ones
            // created.
            let commands = Engine::commands();
            let command = commands[self.rng.index(commands.len())];
            self.calls.turn_to(&command.spec);
        }
        let is_silent = !self.in_multi && self.rng.below(12) == 0;
        if is_silent {
            packet.add(words("CLIENT REPLY OFF"), false);
        }
        for _ in 0..=self.rng.below(4) {
            let is_skipped = !self.in_multi && !is_silent && self.rng.below(20) == 0;
            if is_skipped {
                packet.add(words("CLIENT REPLY SKIP"), false);
            }
            let command = match self.rng.below(16) {
                0 if !self.in_multi => self.begin_or_end("MULTI"),
                0..4 if self.in_multi => self.begin_or_end("EXEC"),
                4 if self.in_multi => self.begin_or_end("DISCARD"),
                5 => self.script(),
                _ => self.command(),
            };
            let row = Engine::command(&command[0]);
            if row.is_some_and(|row| row.spec.flags.has(Flags::BLOCKING)) {
                packet.time_limit_us = Some(100_000 + self.rng.below(1_900_000));
            }
            packet.add(command, !is_silent && !is_skipped);
        }
        if is_silent {
            if self.in_multi {
                packet.add(self.begin_or_end("EXEC"), false);
            }
            packet.add(words("CLIENT REPLY ON"), true);
        }
        self.end(&mut packet);
        packet
    }

    fn begin_or_end(&mut self, transaction: &str) -> Words {
        self.in_multi = transaction == "MULTI";
        words(transaction)
    }

    /// Ends a pipeline with a unique echo token, which exposes missing or misrouted replies.
    fn end(&mut self, packet: &mut Packet) {
        if !self.in_multi {
            self.echoes += 1;
            let echo = format!("c{}:{}", self.number, self.echoes).into_bytes();
            packet.add(vec![b"ECHO".to_vec(), echo.clone()], true);
            packet.echo = Some(echo);
        }
    }

    fn script(&mut self) -> Words {
        let key = format!("{}a", self.tag()).into_bytes();
        let mut script = vec![b"EVAL".to_vec(), SCRIPT.into(), b"1".to_vec(), key];
        for _ in 0..=self.rng.below(4) {
            let command = self.command();
            script.push(command.len().to_string().into_bytes());
            script.extend(command);
        }
        script
    }

    /// Generates a command on keys that the checked clients do not use.
    fn command(&mut self) -> Words {
        let tag = self.tag();
        let mut command = match self.rng.below(4) {
            0 => self.calls.draw(&mut self.rng),
            _ => self.sensible_command(),
        };
        while is_left_out(&command) {
            command = self.calls.draw(&mut self.rng);
        }
        for word in &mut command {
            let number = std::str::from_utf8(word).map(str::parse::<i64>);
            if matches!(number, Ok(Ok(number)) if number < LOWEST) {
                *word = LOWEST.to_string().into_bytes();
            } else if let Some(name) = word.strip_prefix(b"{t}") {
                *word = [tag.as_bytes(), name].concat();
            }
        }
        let argv: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let row = Engine::command(argv[0]).map(|row| &row.resolve(&argv).spec);
        let mut keys = Vec::new();
        if let Some(row) = row.filter(|row| row.arity_ok(argv.len())) {
            // Ignore the error: the server rejects arguments that do not match the key specs.
            let _ = row.each_key(&argv, &mut |at, _| keys.push(at));
        }
        for at in keys {
            if let Some(key) = command.get_mut(at)
                && !key.starts_with(tag.as_bytes())
            {
                key.splice(..0, tag.bytes());
            }
        }
        command
    }

    /// Returns the current key prefix, which is the hash tag of one of the checked objects. The
    /// keys thus land in a slot that may migrate. Only slots that are never moved manually are
    /// used, because a manual move would leave these extra keys behind.
    fn tag(&self) -> String {
        let root = rng::Rng::new(self.world.plan.seed);
        let mut rng = root.derive("unchecked keys", self.world.plan_us() / SLOT_US);
        format!("{{o{}}}", rng.below(u64::from(expiries::OBJECTS)))
    }

    /// Generates a command from a fixed list of templates. Fully random commands rarely make one
    /// client block until another writes, and rarely make large changes.
    fn sensible_command(&mut self) -> Words {
        let rng = &mut self.rng;
        // Prefer the first key of each type.
        let mut key = |group: Group| format!("{{t}}{}{}", group as u8, rng.below(4) / 3);
        let (l, m) = (key(Group::List), key(Group::List));
        let (s, z, h) = (key(Group::Stream), key(Group::SortedSet), key(Group::Hash));
        let n = rng.below(3);
        let ms = n * 100;
        let line = match rng.below(50) {
            // A timeout of 0 blocks forever.
            0..7 => format!("XREADGROUP GROUP g c{n} BLOCK {ms} STREAMS {s} >"),
            7 => format!("XREADGROUP GROUP h c{n} NOACK BLOCK 0 STREAMS {s} >"),
            8 => format!("XREAD BLOCK 0 STREAMS {s} $"),
            9..13 => format!("XGROUP CREATE {s} g $ MKSTREAM"),
            13 => format!("XGROUP CREATE {s} h 0 MKSTREAM"),
            14..21 => format!("XADD {s} * f WORD"),
            21 => format!("XADD {s} MAXLEN 9 * f WORD g WORD"),
            22 | 23 => format!("BLPOP {l} {m} 0.{n}"),
            24 => format!("BLMOVE {l} {m} LEFT RIGHT 0"),
            25 => format!("BLMPOP 0 2 {l} {m} RIGHT COUNT 2"),
            26..29 => format!("RPUSH {l} a WORD"),
            29 => format!("BZMPOP 0 1 {z} MAX COUNT 2"),
            30 | 31 => format!("ZADD {z} 1 a 2 WORD"),
            32 => format!("HSET {h} f WORD g w"),
            33 => format!("HPEXPIRE {h} 50 FIELDS 1 f"),
            34 => format!("PEXPIRE {l} 50"),
            35 => "SET {t}a WORD PX 50".into(),
            36 => format!("COPY {l} {m} REPLACE"),
            // Keep the data from growing without bound.
            37 => format!("DEL {l} {s} {z} {h}"),
            38 | 39 => format!("LTRIM {l} 0 5"),
            40 => format!("WATCH {l} {s}"),
            41 => "CLIENT PAUSE 20 WRITE".into(),
            42 => "CLIENT PAUSE 5 ALL".into(),
            43 => "FUNCTION LOAD REPLACE LIBRARY".into(),
            44 => "FCALL f 1 {t}b".into(),
            45 => "FUNCTION FLUSH".into(),
            46 => "PUBLISH c WORD".into(),
            47 => "WAIT 1 50".into(),
            _ => "PING".into(),
        };
        let command = line.split(' ').map(|word| match word {
            "WORD" => self.word(),
            "LIBRARY" => LIBRARY.into(),
            word => word.into(),
        });
        command.collect()
    }

    /// Generates an argument of random length. The lengths cover the server's special cases for
    /// large arguments: too long to be copied when the write is recorded, too long for one log
    /// entry (only 1 KiB in the simulator), and long enough to get a separate allocation.
    fn word(&mut self) -> Vec<u8> {
        const LENGTHS: [usize; 8] = [1, 31, 32, 100, 1100, 1100, 1100, 2500];
        let len = match self.rng.below(200) {
            0 => 40_000,
            _ => LENGTHS[self.rng.index(LENGTHS.len())],
        };
        vec![b'a' + self.rng.below(26) as u8; len]
    }
}

/// Returns whether a command is in [`LEFT_OUT`] or may create a temporary index. When such an index
/// expires, it deletes all keys that it covers, including those of other clients.
fn is_left_out(command: &[Vec<u8>]) -> bool {
    let mut words = command.iter();
    LEFT_OUT.contains(&&command[0][..]) || words.any(|it| it.eq_ignore_ascii_case(b"TEMPORARY"))
}

fn words(line: &str) -> Words {
    line.split(' ').map(Into::into).collect()
}

/// Returns any error that indicates a server bug, including inside a transaction's reply.
fn mistake(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Error(_) => {
            let error = text(reply);
            let begins = |begin: &&str| error[1..].starts_with(*begin);
            UNEXPECTED_ERRORS.iter().any(begins).then_some(error)
        }
        Reply::Array(items) => items.iter().find_map(mistake),
        _ => None,
    }
}

/// Formats commands as text, replacing long arguments with their lengths.
fn shown(commands: &[Words]) -> String {
    let mut text = String::new();
    for words in commands {
        for word in words {
            match word.len() {
                0 => text.push_str("\"\""),
                1..40 => text.extend(word.escape_ascii().map(char::from)),
                len => text.push_str(&format!("({len} bytes)")),
            }
            text.push(' ');
        }
        text.push_str("/ ");
    }
    text
}
