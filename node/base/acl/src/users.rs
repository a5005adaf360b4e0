//! The table of ACL users.

mod overlay;

pub use overlay::Overlay;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_engine::{Key, KeyFilter};

use crate::changes::{Changes, Cursor, History};
use crate::selector::covers_channel;
use crate::{Commands, Request, RuleError, User};
use crate::{Denied, PasswordHash, Refusal};

/// Identifies a user. The id is stable across rule changes until the user is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(u32);

impl UserId {
    /// The `default` user, which always exists.
    pub const DEFAULT: UserId = UserId(0);
}

const DEFAULT: &[u8] = b"default";

/// Starts the rule in which [`Users::describe`] lists the deletions of a user's name. It has the
/// form of a key pattern and is followed by `reset`, so that any release can read the line.
const DELETIONS: &[u8] = b"~after-deletions:";
/// For how many names without a user the deletions are remembered.
const DELETED_NAMES_MAX: usize = 10_000;

/// The channel patterns that remain for a user whose channel permissions were reduced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach {
    pub user: UserId,
    channels: Vec<Box<[u8]>>,
}

impl Reach {
    /// Returns `true` if the channel or pattern is still allowed.
    pub fn covers(&self, channel: &[u8], is_pattern: bool) -> bool {
        covers_channel(&self.channels, channel, is_pattern)
    }
}

/// The effects of a change to the users on connected clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consequences {
    /// Deleted users. Their clients must be disconnected.
    pub gone: Vec<UserId>,
    /// Users that lost channels. Clients subscribed to a lost channel must be disconnected.
    pub narrowed: Vec<Reach>,
}

/// An invalid ACL file. The message lists the errors with their line numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileError(pub String);

/// The users of an ACL file by name, with the [deletions](DELETIONS) of that name.
type Parsed = BTreeMap<Box<[u8]>, (User, Vec<u64>)>;

/// The table of ACL users.
#[derive(Clone, Debug)]
pub struct Users {
    /// Ids are never reused.
    users: BTreeMap<UserId, User>,
    names: BTreeMap<Box<[u8]>, UserId>,
    next: u32,
    /// See [`Users::set_deletions`].
    deletions: BTreeMap<Box<[u8]>, Vec<u64>>,
    /// Whether new users may use all channels (`acl-pubsub-default`).
    all_channels: bool,
    /// The number of users that are not unrestricted.
    restricted: usize,
    /// The users that are enabled and need no password.
    open: BTreeSet<UserId>,
    history: History,
    /// What the [`Overlay`] in the table has replaced.
    covered: Option<Overlay>,
}

impl Users {
    /// Creates a table with only the default user, which is unrestricted and needs no password.
    pub fn new(commands: &impl Commands, all_channels: bool) -> Users {
        let mut users = Users {
            users: BTreeMap::new(),
            names: BTreeMap::new(),
            next: 0,
            deletions: BTreeMap::new(),
            all_channels,
            restricted: 0,
            open: BTreeSet::new(),
            history: History::default(),
            covered: None,
        };
        users.add(default_user(commands));
        users
    }

    /// Sets `acl-pubsub-default` for users and selectors created from now on.
    pub fn set_all_channels(&mut self, all_channels: bool) {
        self.all_channels = all_channels;
    }

    /// Returns `true` if all users are unrestricted, so that permission checks can be skipped.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.restricted == 0
    }

    fn add(&mut self, user: User) -> UserId {
        let id = self.names.get(user.name()).copied().unwrap_or_else(|| {
            self.next += 1;
            UserId(self.next - 1)
        });
        self.note_change(user.name());
        self.remove(user.name());
        self.insert(id, user);
        id
    }

    fn insert(&mut self, id: UserId, user: User) {
        self.names.insert(user.name().into(), id);
        self.restricted += usize::from(!user.is_unrestricted());
        if user.is_enabled() && user.needs_no_password() {
            self.open.insert(id);
        }
        self.users.insert(id, user);
    }

    fn remove(&mut self, name: &[u8]) -> Option<(UserId, User)> {
        let id = self.names.remove(name)?;
        let user = self.users.remove(&id)?;
        self.restricted -= usize::from(!user.is_unrestricted());
        self.open.remove(&id);
        Some((id, user))
    }

    /// Returns the changes since the previous call with this cursor.
    pub fn changes(&self, cursor: &mut Cursor) -> Changes<'_> {
        let names = self.history.read(cursor);
        Changes {
            is_reset: names.is_none(),
            names: names.unwrap_or_else(|| self.iter().map(User::name).collect()),
        }
    }

    /// Makes all readers of [`Users::changes`] start again.
    pub fn reset_cursors(&mut self) {
        self.history.reset();
    }

    /// Returns the users that are enabled and need no password.
    pub fn open(&self) -> impl Iterator<Item = &User> {
        self.open.iter().map(|id| &self.users[id])
    }

    pub fn get(&self, id: UserId) -> Option<&User> {
        self.users.get(&id)
    }

    /// Looks up a user by name.
    pub fn find(&self, name: &[u8]) -> Option<(UserId, &User)> {
        let id = *self.names.get(name)?;
        Some((id, self.users.get(&id)?))
    }

    /// Returns the `default` user.
    ///
    /// # Panics
    /// Never panics, because the default user cannot be removed.
    pub fn default_user(&self) -> &User {
        self.get(UserId::DEFAULT).expect("it is never removed")
    }

    /// Returns the users in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &User> {
        self.names.values().map(|id| &self.users[id])
    }

    /// Returns the user's id if the credentials are valid.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<UserId> {
        // Hash before the lookup, so that an unknown name does not fail faster.
        let password = PasswordHash::of(password);
        let (id, user) = self.find(name)?;
        user.accepts(&password).then_some(id)
    }

    /// Returns a filter for the keys to which the user has `flags` access, or `None` if the user is
    /// unrestricted.
    pub fn permitted_keys(&self, id: UserId, flags: Key) -> Option<KeyFilter> {
        if self.is_plain() {
            return None;
        }
        match self.get(id).cloned() {
            Some(user) if user.is_unrestricted() => None,
            Some(user) => Some(Box::new(move |key| user.permits_key(key, flags))),
            None => Some(Box::new(|_| false)),
        }
    }

    /// Checks whether the user may execute the request.
    ///
    /// # Errors
    /// Fails if the request is denied or the user has been deleted.
    #[inline]
    pub fn check(&self, id: UserId, request: &Request<'_>) -> Result<(), Refusal> {
        if self.is_plain() {
            return Ok(());
        }
        match self.get(id) {
            Some(user) => user.check(request),
            None => Err(Refusal {
                denied: Denied::Command,
                at: 0,
            }),
        }
    }

    /// Creates or modifies a user (`ACL SETUSER`). Applies either all of the rules or none.
    ///
    /// # Errors
    /// Returns the error message for the client.
    pub fn set(
        &mut self,
        commands: &impl Commands,
        name: &[u8],
        rules: &[&[u8]],
    ) -> Result<Consequences, Vec<u8>> {
        self.change(commands, name, rules, false)
    }

    /// Creates or replaces a user from the output of [`User::describe`].
    ///
    /// # Errors
    /// Returns the error message for an invalid rule.
    pub fn replace(
        &mut self,
        commands: &impl Commands,
        name: &[u8],
        description: &[u8],
    ) -> Result<Consequences, Vec<u8>> {
        let words = description.split(|c| *c == b' ');
        let rules = join_described(std::iter::once(&b"reset"[..]).chain(words));
        let rules: Vec<&[u8]> = rules.iter().map(Vec::as_slice).collect();
        self.set(commands, name, &rules)
    }

    /// Like [`Users::set`], for rules that were applied before. Skips those that are already in
    /// effect and would otherwise fail or add a selector twice.
    ///
    /// # Errors
    /// Returns the error message for the client.
    pub fn set_again(
        &mut self,
        commands: &impl Commands,
        name: &[u8],
        rules: &[&[u8]],
    ) -> Result<Consequences, Vec<u8>> {
        self.change(commands, name, rules, true)
    }

    fn change(
        &mut self,
        commands: &impl Commands,
        name: &[u8],
        rules: &[&[u8]],
        is_repeated: bool,
    ) -> Result<Consequences, Vec<u8>> {
        let rules = join_selectors(rules).map_err(|at| {
            let start = b"Unmatched parenthesis in acl selector starting at '";
            [start, rules[at], b"'."].concat()
        })?;
        let old = self.find(name).map(|(_, user)| user.clone());
        let mut user = old
            .clone()
            .unwrap_or_else(|| User::new(commands, name, self.all_channels));
        for rule in &rules {
            let set = match is_repeated {
                true => user.set_again(commands, rule, self.all_channels),
                false => user.set(commands, rule, self.all_channels),
            };
            set.map_err(|error| {
                let end = format!("': {}", error.text());
                [
                    b"Error in ACL SETUSER modifier '",
                    &rule[..],
                    end.as_bytes(),
                ]
                .concat()
            })?;
        }
        let narrowed = old.and_then(|old| narrowed(&old, &user));
        let user = self.add(user);
        Ok(Consequences {
            gone: Vec::new(),
            narrowed: narrowed
                .map(|channels| Reach { user, channels })
                .into_iter()
                .collect(),
        })
    }

    /// Makes `password` the default user's only password (`requirepass`). An empty password sets
    /// `nopass`.
    pub fn set_default_password(&mut self, commands: &impl Commands, password: &[u8]) {
        let password = Some(password).filter(|it| !it.is_empty());
        self.set_default_passwords(commands, password.as_slice());
    }

    /// Replaces the default user's passwords. An empty list sets `nopass`.
    pub fn set_default_passwords(
        &mut self,
        commands: &impl Commands,
        passwords: &[impl AsRef<[u8]>],
    ) {
        let mut user = self.default_user().clone();
        let added = passwords.iter().map(|it| [b">", it.as_ref()].concat());
        for rule in std::iter::once(b"nopass".to_vec()).chain(added) {
            let set = user.set(commands, &rule, self.all_channels);
            debug_assert_eq!(set, Ok(()));
        }
        self.add(user);
    }

    /// Deletes a user and returns its id. The default user cannot be deleted.
    pub fn delete(&mut self, name: &[u8]) -> Option<UserId> {
        let id = self.names.get(name).copied();
        let id = id.filter(|id| *id != UserId::DEFAULT)?;
        self.note_change(name);
        self.remove(name);
        Some(id)
    }

    /// Records identifiers for the past deletions of `name`. [`Users::describe`] passes them on, so
    /// that a copy of this table can tell a new user of that name from a changed one. 0 means none.
    pub fn set_deletions(&mut self, name: &[u8], deletions: Vec<u64>) {
        if self.deletions.len() > self.names.len() + DELETED_NAMES_MAX {
            self.deletions.retain(|it, _| self.names.contains_key(it));
        }
        if !deletions.is_empty() {
            self.note_change(name);
            self.deletions.insert(name.into(), deletions);
        }
    }

    /// Returns the identifier of the latest known deletion of `name`, or 0.
    pub fn last_deletion(&self, name: &[u8]) -> u64 {
        let deletions = self.deletions.get(name).into_iter().flatten();
        deletions.copied().max().unwrap_or(0)
    }

    /// Groups the words of a declaration into rules. A pattern that ends with `)` makes that
    /// ambiguous, so the reading for which [`User::describe`] gives these words comes first.
    fn read_rules(&self, commands: &impl Commands, words: &[&[u8]]) -> Result<Vec<Vec<u8>>, usize> {
        let (usual, described) = (join_selectors(words), join_described(words.iter().copied()));
        let is_exact = || {
            let mut user = User::new(commands, b"", self.all_channels);
            let mut rules = described.iter();
            rules.all(|rule| user.set(commands, rule, self.all_channels).is_ok())
                && without_keys(&user.describe()).eq(without_keys(&words.join(&b' ')))
        };
        match usual.as_ref() != Ok(&described) && is_exact() {
            true => Ok(described),
            false => usual,
        }
    }

    /// Adds a user from the arguments of a `user` configuration directive.
    ///
    /// # Errors
    /// Returns the error message and the offending argument.
    pub fn configure(
        &mut self,
        commands: &impl Commands,
        words: &[&[u8]],
    ) -> Result<(), (String, Vec<u8>)> {
        let wrong = |text: &str, word: &[u8]| Err((text.to_string(), word.to_vec()));
        let Some((name, rules)) = words.split_first() else {
            return wrong("a name is missing", b"user");
        };
        if !is_name(name) {
            return wrong("Spaces not allowed in ACL usernames", name);
        }
        if **name != *DEFAULT && self.names.contains_key(*name) {
            return wrong(RuleError::DuplicateUser.text(), name);
        }
        let rules = match self.read_rules(commands, rules) {
            Ok(rules) => rules,
            Err(at) => return wrong("Unmatched parenthesis in acl selector", rules[at]),
        };
        let mut user = User::new(commands, name, self.all_channels);
        for rule in &rules {
            if let Err(error) = user.set(commands, rule, self.all_channels) {
                return wrong(error.text(), rule);
            }
        }
        self.add(user);
        Ok(())
    }

    /// Replaces all users with those defined in the text of an ACL file. On error, nothing changes.
    ///
    /// # Errors
    /// Returns the errors found in the file.
    pub fn load(
        &mut self,
        commands: &impl Commands,
        file: &str,
        text: &[u8],
    ) -> Result<Consequences, FileError> {
        let mut read = self.parse(commands, file, text)?;
        read.entry(DEFAULT.into())
            .or_insert_with(|| (default_user(commands), Vec::new()));
        let absent = self.names.keys().filter(|name| !read.contains_key(*name));
        let absent = Vec::from_iter(absent.cloned());
        let mut all = self.adopt(read);
        all.gone
            .extend(absent.iter().filter_map(|name| self.delete(name)));
        Ok(all)
    }

    /// Like [`Users::load`], but keeps the users that the text does not define.
    ///
    /// # Errors
    /// Returns the errors found in the text.
    pub fn update(
        &mut self,
        commands: &impl Commands,
        file: &str,
        text: &[u8],
    ) -> Result<Consequences, FileError> {
        Ok(self.adopt(self.parse(commands, file, text)?))
    }

    fn parse(
        &self,
        commands: &impl Commands,
        file: &str,
        text: &[u8],
    ) -> Result<Parsed, FileError> {
        let mut errors = String::new();
        let mut read = Parsed::new();
        for (at, line) in text.split(|c| *c == b'\n').enumerate() {
            let (line, at) = (line.trim_ascii(), at + 1);
            if line.is_empty() || line.starts_with(b"#") {
                continue;
            }
            let words: Vec<&[u8]> = line.split(|c| *c == b' ').collect();
            let [b"user", name, rules @ ..] = &words[..] else {
                errors += &format!(
                    "{file}:{at} should start with user keyword followed by the username. "
                );
                continue;
            };
            let shown = without_password(name);
            if !is_name(name) {
                errors +=
                    &format!("'{file}:{at}: username '{shown}' contains invalid characters. ");
                continue;
            }
            if read.contains_key(*name) {
                errors += &format!("WARNING: Duplicate user '{shown}' found on line {at}. ");
                continue;
            }
            let (marks, rules) = split_deletions(rules);
            let Ok(rules) = self.read_rules(commands, rules) else {
                errors += &format!("{file}:{at}: Unmatched parenthesis in selector definition.");
                continue;
            };
            let mut user = User::new(commands, name, self.all_channels);
            let mut has_failed = false;
            for rule in &rules {
                match user.set(commands, rule.trim_ascii(), self.all_channels) {
                    Ok(()) => {}
                    Err(error @ RuleError::UnknownCommand) => {
                        let (rule, text) = (without_password(rule), error.text());
                        errors +=
                            &format!("{file}:{at}: Error in applying operation '{rule}': {text}. ");
                    }
                    Err(error) if !has_failed => {
                        has_failed = true;
                        errors += &format!("{file}:{at}: {}. ", error.text());
                    }
                    Err(_) => {}
                }
            }
            read.insert((*name).into(), (user, marks));
        }
        if !errors.is_empty() {
            errors += "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";
            return Err(FileError(errors));
        }
        Ok(read)
    }

    fn adopt(&mut self, read: Parsed) -> Consequences {
        let mut all = Consequences::default();
        for (name, (user, marks)) in read {
            let known = BTreeSet::from_iter(self.deletions.get(&name).into_iter().flatten());
            if marks.iter().any(|it| *it != 0 && !known.contains(it)) {
                all.gone.extend(self.delete(&name));
            }
            let channels = self.find(&name).and_then(|(_, old)| narrowed(old, &user));
            let user = self.add(user);
            self.set_deletions(&name, marks);
            all.narrowed
                .extend(channels.map(|channels| Reach { user, channels }));
        }
        all
    }

    /// Formats all users as an ACL file.
    pub fn to_file(&self) -> Vec<u8> {
        self.iter().flat_map(|user| line_of(user, &[])).collect()
    }

    /// Formats a user for a copy of this table. If it has been deleted and created again since its
    /// previous line, [`Users::update`] deletes and creates it too.
    pub fn describe(&self, name: &[u8]) -> Option<Vec<u8>> {
        let marks = self.deletions.get(name).map_or(Vec::new(), |marks| {
            let marks: Vec<String> = marks.iter().map(u64::to_string).collect();
            [DELETIONS, marks.join(",").as_bytes(), b" reset "].concat()
        });
        Some(line_of(self.find(name)?.1, &marks))
    }
}

fn line_of(user: &User, marks: &[u8]) -> Vec<u8> {
    [b"user ", user.name(), b" ", marks, &user.describe(), b"\n"].concat()
}

/// Formats a word of an ACL file for an error message. A tab or a parenthesis can join a password
/// to the word before it.
fn without_password(word: &[u8]) -> String {
    let word = String::from_utf8_lossy(word);
    match word.split_once(['>', '<', '#', '!']) {
        Some((start, _)) => format!("{start}(redacted)"),
        None => word.into_owned(),
    }
}

/// Separates the [`DELETIONS`] rule, if there is one, from the other words of a user's line.
fn split_deletions<'a>(words: &'a [&'a [u8]]) -> (Vec<u64>, &'a [&'a [u8]]) {
    if let [first, b"reset", rest @ ..] = words
        && let Some(marks) = first.strip_prefix(DELETIONS)
    {
        let marks = String::from_utf8_lossy(marks);
        let marks = marks.split(',').filter_map(|it| it.parse().ok());
        return (marks.collect(), rest);
    }
    (Vec::new(), words)
}

/// Groups the words of [`User::describe`] into rules. A pattern inside a selector may end with `)`,
/// but the selectors come last, and no other rule starts with `(`.
fn join_described<'a>(words: impl Iterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let mut rules: Vec<Vec<u8>> = Vec::new();
    for word in words {
        match rules.last_mut() {
            Some(open) if open.starts_with(b"(") && !word.starts_with(b"(") => {
                open.push(b' ');
                open.extend_from_slice(word);
            }
            _ => rules.push(word.to_vec()),
        }
    }
    rules
}

/// The words of a description without its key patterns, since reading `~*` drops those before it.
fn without_keys(description: &[u8]) -> impl Iterator<Item = &[u8]> {
    let words = description.split(|c| *c == b' ');
    words.filter(|it| !matches!(it, [b'~' | b'%', ..] | [b'(', b'~' | b'%', ..]))
}

fn default_user(commands: &impl Commands) -> User {
    let mut user = User::new(commands, DEFAULT, true);
    for rule in ["+@all", "~*", "&*", "on", "nopass", "alldbs"] {
        let set = user.set(commands, rule.as_bytes(), true);
        debug_assert_eq!(set, Ok(()));
    }
    user
}

/// Returns `true` if `name` is a valid user name or pattern, that is, contains no whitespace or
/// NUL bytes.
pub fn is_name(name: &[u8]) -> bool {
    !name
        .iter()
        .any(|c| matches!(c, b' ' | b'\t'..=b'\r' | b'\0'))
}

/// Returns the channel patterns of `new` if it lacks any that `old` had.
fn narrowed(old: &User, new: &User) -> Option<Vec<Box<[u8]>>> {
    let upcoming = new.channels()?;
    if let Some(before) = old.channels()
        && before.iter().all(|channel| upcoming.contains(channel))
    {
        return None;
    }
    Some(upcoming.into_iter().map(Box::from).collect())
}

/// Joins the arguments of each parenthesized selector into a single rule.
///
/// # Errors
/// Returns the index of the argument that opens an unterminated selector.
fn join_selectors(words: &[&[u8]]) -> Result<Vec<Vec<u8>>, usize> {
    let mut rules: Vec<Vec<u8>> = Vec::new();
    let mut open: Option<usize> = None;
    for (at, word) in words.iter().enumerate() {
        let ends = word.ends_with(b")");
        match (open, rules.last_mut()) {
            (Some(_), Some(rule)) => {
                rule.push(b' ');
                rule.extend_from_slice(word);
                open = open.filter(|_| !ends);
            }
            _ => {
                rules.push(word.to_vec());
                open = (word.starts_with(b"(") && !ends).then_some(at);
            }
        }
    }
    open.map_or(Ok(rules), Err)
}
