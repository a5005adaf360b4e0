//! One set of permissions: commands, keys, channels and databases.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_engine::spec::Channels;
use holdfast_engine::{Acl, CommandSpec, Flags, Key, glob};

use crate::{Commands, Denied, Refusal, RuleError};

/// What a key pattern permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Access {
    read: bool,
    write: bool,
}

impl Access {
    const ALL: Access = Access {
        read: true,
        write: true,
    };

    /// What a command does with a key. What lies in the key counts; that it is there does not.
    fn needed(flags: Key) -> Access {
        let changes = Key::INSERT.and(Key::DELETE).and(Key::UPDATE);
        Access {
            read: flags.has(Key::ACCESS),
            write: flags.has_any(changes),
        }
    }

    fn covers(self, needed: Access) -> bool {
        self.read >= needed.read && self.write >= needed.write
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    access: Access,
    pattern: Box<[u8]>,
}

impl KeyPattern {
    fn describe(&self, out: &mut Vec<u8>) {
        let prefix: &[u8] = match (self.access.read, self.access.write) {
            (true, false) => b"%R~",
            (false, true) => b"%W~",
            _ => b"~",
        };
        out.extend_from_slice(prefix);
        out.extend_from_slice(&self.pattern);
    }
}

/// A set of commands. The first word says whether those that come later, of modules, are in it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
struct CommandSet {
    future: bool,
    bits: Vec<u64>,
}

impl CommandSet {
    fn fill(&mut self, count: usize, all: bool) {
        self.future = all;
        self.bits.clear();
        self.bits
            .resize(count.div_ceil(64), if all { u64::MAX } else { 0 });
    }

    fn set(&mut self, id: u16, value: bool) {
        let (word, bit) = (usize::from(id) / 64, 1 << (id % 64));
        if self.bits.len() <= word {
            self.bits.resize(word + 1, 0);
        }
        match value {
            true => self.bits[word] |= bit,
            false => self.bits[word] &= !bit,
        }
    }

    /// Whether it has every command, those of the future too.
    fn is_full(&self) -> bool {
        self.future && self.bits.iter().all(|word| *word == u64::MAX)
    }

    fn has(&self, id: u16) -> bool {
        let word = self.bits.get(usize::from(id) / 64);
        word.is_some_and(|word| word & 1 << (id % 64) != 0)
    }
}

/// A command that is to be checked.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub id: u16,
    /// It is a subcommand.
    pub is_subcommand: bool,
    pub spec: &'a CommandSpec,
    /// It, and its arguments.
    pub argv: &'a [&'a [u8]],
    pub db: u16,
    /// How many there are.
    pub databases: u16,
}

/// See the module's description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    commands: CommandSet,
    /// Of commands that are refused otherwise: with these first arguments they are not.
    first_args: BTreeMap<u16, Vec<Box<[u8]>>>,
    /// What has been said of commands since all or none of them were permitted.
    rules: Vec<(bool, String)>,
    all_keys: bool,
    keys: Vec<KeyPattern>,
    all_channels: bool,
    channels: Vec<Box<[u8]>>,
    all_databases: bool,
    databases: BTreeSet<u32>,
}

fn has_space(text: &[u8]) -> bool {
    text.iter()
        .any(|c| matches!(c, b' ' | b'\t'..=b'\r' | b'\0'))
}

impl Selector {
    /// Permits nothing but all databases, and all channels if `all_channels`.
    pub(crate) fn new(commands: &impl Commands, all_channels: bool) -> Selector {
        let mut none = CommandSet::default();
        none.fill(commands.count(), false);
        Selector {
            commands: none,
            first_args: BTreeMap::new(),
            rules: Vec::new(),
            all_keys: false,
            keys: Vec::new(),
            all_channels,
            channels: Vec::new(),
            all_databases: true,
            databases: BTreeSet::new(),
        }
    }

    /// Reads `(rule rule …)`.
    pub(crate) fn parse(
        commands: &impl Commands,
        text: &[u8],
        all_channels: bool,
    ) -> Result<Selector, RuleError> {
        let mut selector = Selector::new(commands, all_channels);
        let rules = text.split(|c| c.is_ascii_whitespace());
        for rule in rules.filter(|rule| !rule.is_empty()) {
            selector.set(commands, rule)?;
        }
        Ok(selector)
    }

    pub(crate) fn set(&mut self, commands: &impl Commands, rule: &[u8]) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word.as_bytes());
        if is("allkeys") || is("~*") {
            self.all_keys = true;
            self.keys.clear();
        } else if is("resetkeys") {
            self.all_keys = false;
            self.keys.clear();
        } else if is("allchannels") || is("&*") {
            self.all_channels = true;
            self.channels.clear();
        } else if is("resetchannels") {
            self.all_channels = false;
            self.channels.clear();
        } else if is("alldbs") {
            self.all_databases = true;
            self.databases.clear();
        } else if is("resetdbs") {
            self.all_databases = false;
            self.databases.clear();
        } else if is("allcommands") || is("+@all") {
            self.set_all_commands(commands, true);
        } else if is("nocommands") || is("-@all") {
            self.set_all_commands(commands, false);
        } else if let Some((head, list)) = rule.split_at_checked(3)
            && head.eq_ignore_ascii_case(b"db=")
        {
            self.set_databases(list)?;
        } else {
            match rule {
                [b'~', pattern @ ..] => self.add_keys(Access::ALL, pattern)?,
                [b'%', ..] if self.all_keys => return Err(RuleError::KeysAfterAll),
                [b'%', rest @ ..] => {
                    let (access, pattern) = access(rest)?;
                    self.add_keys(access, pattern)?;
                }
                [b'&', pattern @ ..] => self.add_channel(pattern)?,
                [sign @ (b'+' | b'-'), b'@', category @ ..] => {
                    self.set_category(commands, category, *sign == b'+')?;
                }
                [b'+', name @ ..] => self.permit(commands, name)?,
                [b'-', name @ ..] => {
                    let id = commands.id(name).ok_or(RuleError::UnknownCommand)?;
                    self.set_command(commands, id, false);
                    self.note_rule(commands.row(id).full_name, false);
                }
                _ => return Err(RuleError::Syntax),
            }
        }
        Ok(())
    }

    fn set_all_commands(&mut self, commands: &impl Commands, all: bool) {
        self.commands.fill(commands.count(), all);
        self.rules.clear();
        self.first_args.clear();
    }

    fn set_databases(&mut self, list: &[u8]) -> Result<(), RuleError> {
        // As in Valkey, a list that cannot be read takes the permission for all of them away.
        self.all_databases = false;
        let mut databases = BTreeSet::new();
        for text in list.split(|c| *c == b',') {
            let text = std::str::from_utf8(text).map_err(|_| RuleError::Syntax)?;
            let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
            if digits.is_empty() || !digits.bytes().all(|c| c.is_ascii_digit()) {
                return Err(RuleError::Syntax);
            }
            let database = text.parse::<i32>().ok();
            let database = database.and_then(|n| u32::try_from(n).ok());
            databases.insert(database.ok_or(RuleError::DatabaseOutOfRange)?);
        }
        self.databases = databases;
        Ok(())
    }

    fn add_keys(&mut self, access: Access, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::KeysAfterAll);
        }
        if has_space(pattern) {
            return Err(RuleError::Syntax);
        }
        let same = self.keys.iter_mut().find(|k| *k.pattern == *pattern);
        match same {
            Some(known) => {
                known.access.read |= access.read;
                known.access.write |= access.write;
            }
            None => self.keys.push(KeyPattern {
                access,
                pattern: pattern.into(),
            }),
        }
        Ok(())
    }

    fn add_channel(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::ChannelsAfterAll);
        }
        if has_space(pattern) {
            return Err(RuleError::Syntax);
        }
        if !self.channels.iter().any(|known| **known == *pattern) {
            self.channels.push(pattern.into());
        }
        Ok(())
    }

    fn permit(&mut self, commands: &impl Commands, name: &[u8]) -> Result<(), RuleError> {
        let Some(bar) = name.iter().rposition(|c| *c == b'|') else {
            let id = commands.id(name).ok_or(RuleError::UnknownCommand)?;
            self.set_command(commands, id, true);
            self.note_rule(commands.row(id).full_name, true);
            return Ok(());
        };
        let (container, first) = (&name[..bar], &name[bar + 1..]);
        let id = commands.id(container).ok_or(RuleError::UnknownCommand)?;
        let row = commands.row(id);
        if row.is_subcommand {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        if first.is_empty() {
            return Err(RuleError::Syntax);
        }
        if row.subcommands.is_empty() {
            let known = self.first_args.entry(id).or_default();
            if !known.iter().any(|k| k.eq_ignore_ascii_case(first)) {
                known.push(first.into());
            }
        } else {
            let id = commands.id(name).ok_or(RuleError::UnknownCommand)?;
            self.set_command(commands, id, true);
        }
        self.note_rule(&String::from_utf8_lossy(name), true);
        Ok(())
    }

    fn set_category(
        &mut self,
        commands: &impl Commands,
        name: &[u8],
        allow: bool,
    ) -> Result<(), RuleError> {
        let found = Acl::known()
            .iter()
            .find(|(_, known)| known.as_bytes().eq_ignore_ascii_case(name));
        let (category, name) = found.ok_or(RuleError::UnknownCommand)?;
        self.note_rule(&format!("@{name}"), allow);
        for id in 0..commands.count() as u16 {
            if commands.row(id).categories.has(*category) {
                self.set_command(commands, id, allow);
            }
        }
        Ok(())
    }

    fn set_command(&mut self, commands: &impl Commands, id: u16, allow: bool) {
        self.commands.set(id, allow);
        self.first_args.remove(&id);
        for sub in commands.row(id).subcommands {
            self.commands.set(*sub, allow);
        }
    }

    /// Remembers a rule, in place of what it makes void.
    fn note_rule(&mut self, rule: &str, allow: bool) {
        let rule = rule.to_lowercase();
        self.rules.retain(|(_, known)| {
            let rest = known.strip_prefix(&rule);
            !rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        });
        self.rules.push((allow, rule));
    }

    /// Whether nothing at all is refused.
    pub(crate) fn permits_everything(&self) -> bool {
        self.commands.is_full() && self.all_keys && self.all_channels && self.all_databases
    }

    pub(crate) fn channels(&self) -> Option<&[Box<[u8]>]> {
        (!self.all_channels).then_some(&self.channels)
    }

    fn permits_database(&self, database: i64, databases: u16) -> bool {
        let known = (0..i64::from(databases)).contains(&database);
        self.all_databases || known && self.databases.contains(&(database as u32))
    }

    fn check_databases(&self, request: &Request<'_>) -> Result<(), Refusal> {
        if self.all_databases {
            return Ok(());
        }
        let refusal = |at| Refusal {
            denied: Denied::Database,
            at,
        };
        let here = self.permits_database(i64::from(request.db), request.databases);
        let spec = request.spec;
        if let Some(find) = spec.databases {
            let mut named = Vec::new();
            let valid = find(request.argv, &mut |at, database| named.push((at, database)));
            // Where one is no database the command itself refuses.
            let known = |(_, n): &(usize, i64)| (0..i64::from(request.databases)).contains(n);
            if valid && named.iter().all(known) {
                let denied = named
                    .into_iter()
                    .find(|(_, n)| !self.permits_database(*n, request.databases));
                if let Some((at, _)) = denied {
                    return Err(refusal(at));
                }
            }
            if spec.has_keys() && !here {
                return Err(refusal(0));
            }
            return Ok(());
        }
        if spec.flags.has(Flags::ALL_DBS) {
            let mut all = 0..i64::from(request.databases);
            return match all.all(|n| self.permits_database(n, request.databases)) {
                true => Ok(()),
                false => Err(refusal(0)),
            };
        }
        let data = Acl::KEYSPACE.and(Acl::READ).and(Acl::WRITE);
        let looks = spec.acl_categories().has_any(data) || spec.has_keys();
        if looks && !here {
            return Err(refusal(0));
        }
        Ok(())
    }

    fn check_command(&self, request: &Request<'_>) -> Result<(), Refusal> {
        if request.spec.flags.has(Flags::NO_AUTH) || self.commands.has(request.id) {
            return Ok(());
        }
        let first = request.argv.get(1 + usize::from(request.is_subcommand));
        let known = self.first_args.get(&request.id);
        if let (Some(first), Some(known)) = (first, known)
            && known.iter().any(|k| k.eq_ignore_ascii_case(first))
        {
            return Ok(());
        }
        let denied = Denied::Command;
        Err(Refusal { denied, at: 0 })
    }

    /// Whether a key may be used so.
    pub(crate) fn permits_key(&self, key: &[u8], flags: Key) -> bool {
        let needed = Access::needed(flags);
        let matches = |k: &KeyPattern| k.access.covers(needed) && glob::matches(&k.pattern, key);
        self.all_keys || self.keys.iter().any(matches)
    }

    /// Whether every key may be used so.
    pub(crate) fn permits_all_keys(&self, flags: Key) -> bool {
        let needed = Access::needed(flags);
        let matches = |k: &KeyPattern| k.access.covers(needed) && *k.pattern == *b"*";
        self.all_keys || self.keys.iter().any(matches)
    }

    fn check_keys(&self, request: &Request<'_>) -> Result<(), Refusal> {
        if self.all_keys {
            return Ok(());
        }
        let mut denied = None;
        // Arguments that fit no rule are refused by the command itself.
        let _ = request.spec.each_key(request.argv, &mut |at, flags| {
            if denied.is_none()
                && !flags.has(Key::NOT_KEY)
                && let Some(key) = request.argv.get(at)
                && !self.permits_key(key, flags)
            {
                denied = Some(at);
            }
        });
        let denied = denied.map(|at| Refusal {
            denied: Denied::Key,
            at,
        });
        denied.map_or(Ok(()), Err)
    }

    fn check_channels(&self, request: &Request<'_>) -> Result<(), Refusal> {
        if self.all_channels {
            return Ok(());
        }
        let (end, is_pattern) = match request.spec.channels {
            Channels::None => return Ok(()),
            Channels::Published => (2, false),
            Channels::Subscribed => (usize::MAX, false),
            Channels::Patterns => (usize::MAX, true),
        };
        let named = request.argv.iter().enumerate().skip(1);
        for (at, channel) in named.take_while(|(at, _)| *at < end) {
            if !covers_channel(&self.channels, channel, is_pattern) {
                let denied = Denied::Channel;
                return Err(Refusal { denied, at });
            }
        }
        Ok(())
    }

    /// Whether a command may be executed.
    pub(crate) fn check(&self, request: &Request<'_>) -> Result<(), Refusal> {
        self.check_databases(request)?;
        self.check_command(request)?;
        self.check_keys(request)?;
        self.check_channels(request)
    }

    /// The rules for commands, as they are shown.
    pub fn describe_commands(&self) -> String {
        let mut text = String::from(if self.commands.future {
            "+@all"
        } else {
            "-@all"
        });
        for (allow, rule) in &self.rules {
            text.push_str(if *allow { " +" } else { " -" });
            text.push_str(rule);
        }
        text
    }

    /// The rules for keys.
    pub fn describe_keys(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let mut text = Vec::new();
        for (i, key) in self.keys.iter().enumerate() {
            text.extend_from_slice(if i > 0 { b" " } else { b"" });
            key.describe(&mut text);
        }
        text
    }

    /// The rules for channels.
    pub fn describe_channels(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        let named: Vec<_> = self
            .channels
            .iter()
            .map(|c| [b"&", &c[..]].concat())
            .collect();
        named.join(&b' ')
    }

    /// The rules for databases.
    pub fn describe_databases(&self) -> String {
        if self.all_databases {
            return "alldbs".into();
        }
        if self.databases.is_empty() {
            return String::new();
        }
        let named: Vec<String> = self.databases.iter().map(u32::to_string).collect();
        format!("db={}", named.join(","))
    }

    /// All rules, as in a file.
    pub(crate) fn describe(&self, out: &mut Vec<u8>) {
        let keys = self.describe_keys();
        if !keys.is_empty() {
            out.extend_from_slice(&keys);
            out.push(b' ');
        }
        if !self.all_channels {
            out.extend_from_slice(b"resetchannels ");
        }
        let channels = self.describe_channels();
        if !channels.is_empty() {
            out.extend_from_slice(&channels);
            out.push(b' ');
        }
        if !self.all_databases {
            let databases = self.describe_databases();
            let databases = if databases.is_empty() {
                "resetdbs"
            } else {
                &databases
            };
            out.extend_from_slice(databases.as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(self.describe_commands().as_bytes());
    }
}

/// Whether one of these patterns permits a channel; of a pattern only the very same one does.
pub(crate) fn covers_channel(permitted: &[Box<[u8]>], channel: &[u8], is_pattern: bool) -> bool {
    permitted.iter().any(|known| match is_pattern {
        true => **known == *channel,
        false => glob::matches(known, channel),
    })
}

/// Reads `R~`, `W~` or `RW~` in front of a pattern.
fn access(text: &[u8]) -> Result<(Access, &[u8]), RuleError> {
    let mut access = Access {
        read: false,
        write: false,
    };
    for (i, letter) in text.iter().enumerate() {
        match letter.to_ascii_uppercase() {
            b'R' if !access.read => access.read = true,
            b'W' if !access.write => access.write = true,
            b'~' if access.read || access.write => return Ok((access, &text[i + 1..])),
            _ => return Err(RuleError::Syntax),
        }
    }
    match access.read || access.write {
        // As in Valkey: without a pattern it is the empty one.
        true => Ok((access, b"")),
        false => Err(RuleError::Syntax),
    }
}
