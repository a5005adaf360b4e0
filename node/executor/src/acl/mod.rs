//! Access control. Every command is checked against the caller's ACL rules here before it is
//! executed.

pub(crate) mod login;
pub(crate) mod refusal;

pub(crate) use login::{login, open_login, replicates_settings, resume_login, wait_for_directory};

use crate::connection::directory::Directory;
use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;
use crate::core::describe::client_line;
use crate::core::host::Host;
use crate::core::logins::{Login, Logins, SharedLogins};
use crate::table::{Entry, Table};
use holdfast_acl::{
    Consequences, Context, Cursor, Denied, Event, Log, PasswordHash, Request, User, UserId, Users,
    Why,
};
use holdfast_config::{Config, invisible_character, is_sensitive, plain_text, quote};
use holdfast_engine::sha1::sha1;
use holdfast_engine::{Flags, Key};
use holdfast_resp::quoting::excerpt;
use std::cell::OnceCell;
use std::collections::BTreeMap;

/// The ACL users and the log of denials.
#[derive(Debug)]
pub struct Access {
    pub users: Users,
    /// The entries that `ACL LOG` reports.
    pub log: Log,
    /// The LDAP directory, if one is configured.
    pub(crate) directory: Option<Box<dyn Directory>>,
    /// The credentials that allow a node to join, shared with other threads.
    logins: SharedLogins,
    /// The hashes of the keys with which other nodes log in, by login name.
    node_keys: BTreeMap<Vec<u8>, PasswordHash>,
    /// Former passwords of the default user, and the monotonic time until which they are valid.
    grace: Option<(Vec<PasswordHash>, u64)>,
    /// Caches [`Access::user_digests`].
    digests: OnceCell<BTreeMap<String, String>>,
    /// Caches [`Access::permission_digests`].
    permissions: OnceCell<BTreeMap<String, String>>,
    /// How far `logins` and the caches have followed the users.
    published: Cursor,
    version: u64,
}

pub(crate) const USER_GONE: &str = "NOPERM The user of this connection no longer exists";
const NO_FILE: &str = "This instance is not configured to use an ACL file. You may want to specify users via the ACL \
                       SETUSER command and then issue a CONFIG REWRITE (assuming you have a configuration file set) \
                       in order to store users in the configuration.";

impl Access {
    /// Creates the users defined in the configuration.
    ///
    /// # Errors
    /// Returns the error text for an invalid user declaration.
    pub(crate) fn of(config: &Config, table: &Table) -> Result<Access, String> {
        let mut users = Users::new(table, config.get("acl-pubsub-default") == "allchannels");
        users.set_default_passwords(table, &config.default_passwords());
        for words in config.users() {
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            users
                .configure(table, &words)
                .map_err(|(text, word)| declaration_error(&text, &word, &words))?;
        }
        for user in users.iter().filter(|user| !user.is_enabled()) {
            tracing::info!(
                "The user '{}' is disabled (there is no 'on' modifier in the user description). Make sure this is not a \
                 configuration error.",
                excerpt(user.name())
            );
        }
        Ok(Access {
            users,
            log: Log::default(),
            directory: None,
            logins: SharedLogins::default(),
            node_keys: BTreeMap::new(),
            grace: None,
            digests: OnceCell::new(),
            permissions: OnceCell::new(),
            published: Cursor::default(),
            version: 0,
        })
    }

    /// Applies changed directives that affect users.
    pub(crate) fn take_settings(&mut self, core: &Core, changed: &[&'static str]) {
        let (table, users) = (core.table, &mut self.users);
        users.set_all_channels(core.config.get("acl-pubsub-default") == "allchannels");
        if changed.contains(&"requirepass") {
            users.set_default_password(table, core.config.get("requirepass").as_bytes());
            self.publish_logins(core);
        }
    }

    /// Returns the user for valid credentials. A node that presents its key acts as `primaryuser`.
    pub(crate) fn authenticate(&self, core: &Core, name: &[u8], password: &[u8]) -> Option<UserId> {
        if let Some(user) = self.users.authenticate(name, password) {
            return Some(user);
        }
        let hash = PasswordHash::of(password);
        if self
            .node_keys
            .get(name)
            .is_some_and(|key| key.matches(&hash))
        {
            let user = self.users.find(core.config.get("primaryuser").as_bytes());
            return Some(user.map_or(UserId::DEFAULT, |(id, _)| id));
        }
        let (former, until_ms) = self.grace.as_ref()?;
        let is_valid = name == b"default"
            && self.users.default_user().is_enabled()
            && core.now.mono_ms() < *until_ms
            && former.iter().any(|it| it.matches(&hash));
        is_valid.then_some(UserId::DEFAULT)
    }

    /// Returns the user `name` if it may log in through the LDAP directory. The users with which
    /// nodes log in may not, so that their passwords are never sent there.
    pub(crate) fn directory_user(&self, core: &Core, name: &[u8]) -> Option<UserId> {
        self.directory.as_ref()?;
        let (id, user) = self.users.find(name)?;
        let is_for_nodes =
            id == UserId::DEFAULT || name == core.config.get("primaryuser").as_bytes();
        (user.is_enabled() && !is_for_nodes).then_some(id)
    }

    /// Sets the LDAP directory for future logins.
    pub fn set_directory(&mut self, directory: Option<Box<dyn Directory>>) {
        self.directory = directory;
    }

    /// Returns the lines of `INFO ldap`, or `None` if LDAP is disabled.
    pub fn directory_info(&self) -> Option<String> {
        self.directory.as_ref().map(|it| it.info())
    }

    /// Accepts a `CONFIG SET` that contains the default user's password in place of `AUTH`, shortly
    /// after another node has set the first password. A script that sets it on each node in turn
    /// does not expect to need it yet.
    #[cold]
    pub(crate) fn log_in_by_config_set(
        &self,
        core: &mut Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
    ) -> bool {
        let grace = self.grace.as_ref();
        let was_open = grace
            .is_some_and(|(former, until_ms)| former.is_empty() && core.now.mono_ms() < *until_ms);
        let has_password = |pair: &[&[u8]; 2]| {
            is_sensitive(pair[0]) && self.users.authenticate(b"default", pair[1]).is_some()
        };
        let is_valid = was_open
            && entry.full_name == "config|set"
            && argv.as_chunks::<2>().0.iter().any(has_password);
        if is_valid {
            core.conns[id].auth.log_in(UserId::DEFAULT);
        }
        is_valid
    }

    pub(crate) fn set_node_keys(&mut self, core: &Core, keys: BTreeMap<Vec<u8>, PasswordHash>) {
        if self.node_keys != keys {
            self.node_keys = keys;
            // The logins include the keys, and the vouchers of all users depend on them.
            self.users.reset_cursors();
            self.publish_logins(core);
        }
    }

    /// Keeps accepting former passwords of the default user until the monotonic time `until_ms`.
    pub(crate) fn begin_grace(&mut self, passwords: Vec<PasswordHash>, until_ms: u64) {
        self.grace = Some((passwords, until_ms));
    }

    pub(crate) fn end_grace(&mut self) {
        self.grace = None;
    }

    /// Returns whether clients are authenticated as the default user automatically.
    pub(crate) fn needs_no_login(&self) -> bool {
        is_open(self.users.default_user())
    }

    /// Returns whether the default user needs no password, regardless of whether it is enabled.
    pub(crate) fn has_no_password(&self) -> bool {
        self.users.default_user().needs_no_password()
    }

    /// Checks a command against the client's ACL rules. Returns the error if it is denied, and
    /// records rule violations in the ACL log.
    #[cold]
    pub(crate) fn forbids(
        &mut self,
        core: &mut Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        context: Context,
    ) -> Option<Forbidden> {
        let c = core.conns.get(id)?;
        let user = c.auth.user();
        let request = request(core, entry, argv, c.next_db());
        let Err(refusal) = self.users.check(user, &request) else {
            let text = self.forbids_patterns(user, entry, &request)?;
            return Some(Forbidden { denied: None, text });
        };
        let Some(user) = self.users.get(user) else {
            return Some(Forbidden {
                denied: Some(refusal.denied),
                text: USER_GONE.into(),
            });
        };
        let text = refusal.message(user, &entry.full_name);
        let text = format!("NOPERM {}", excerpt(&text));
        let object = match refusal.at {
            0 => entry.full_name.as_bytes(),
            at => argv.get(at).copied().unwrap_or_default(),
        };
        let (name, object) = (Box::from(user.name()), Box::from(object));
        self.log_refusal(
            core,
            id,
            Why::Command(refusal.denied),
            context,
            name,
            object,
        );
        Some(Forbidden {
            denied: Some(refusal.denied),
            text,
        })
    }

    /// Denies `SORT` patterns unless the user may read all keys, since patterns can refer to any
    /// key.
    fn forbids_patterns(&self, id: UserId, entry: &Entry, request: &Request<'_>) -> Option<String> {
        if !entry.spec.flags.has(Flags::KEY_PATTERNS) {
            return None;
        }
        let user = self.users.get(id)?;
        let mut words = request.argv.iter().skip(2);
        let option = loop {
            let word = words.next()?;
            if word.eq_ignore_ascii_case(b"by") {
                if words.next()?.contains(&b'*') {
                    break "BY";
                }
            } else if word.eq_ignore_ascii_case(b"get") {
                words.next()?;
                break "GET";
            } else if word.eq_ignore_ascii_case(b"limit") {
                words.nth(1)?;
            } else if word.eq_ignore_ascii_case(b"store") {
                words.next()?;
            }
        };
        let permitted = user.permits_with_all_keys(request, Key::ACCESS);
        (!permitted).then(|| {
            format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
        })
    }

    /// Authenticates a TLS client from its certificate, if `tls-auth-clients-user` is set. Called
    /// before the client's first command.
    pub(crate) fn log_in_by_certificate(&mut self, core: &mut Core, id: ConnId) {
        let names = core.conns.get_mut(id).and_then(|c| c.info.names.take());
        let Some(names) = names.as_ref().and_then(|names| names.get()) else {
            return;
        };
        let names = match core.config.get("tls-auth-clients-user") {
            "CN" => names.common.as_slice(),
            "URI" => &names.uris[..],
            _ => return,
        };
        let user = |name: &Vec<u8>| {
            let (user, rules) = self.users.find(name)?;
            rules.is_enabled().then_some(user)
        };
        match (names.iter().find_map(user), names.first()) {
            (Some(user), _) => {
                if let Some(c) = core.conns.get_mut(id) {
                    c.auth.log_in(user);
                }
            }
            (None, Some(name)) => {
                let name = Box::from(&name[..]);
                let context = Context::TopLevel;
                self.log_refusal(core, id, Why::Certificate, context, name, Box::default());
            }
            (None, None) => {}
        }
    }

    /// Returns whether a client's user may execute a command, without logging.
    pub(crate) fn would_permit(
        &self,
        core: &Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
    ) -> bool {
        (core.conns.get(id))
            .is_some_and(|c| self.permits_in(core, c.auth.user(), c.db, entry, argv))
    }

    /// Like [`Self::would_permit`], for a given user and database.
    pub(crate) fn permits_in(
        &self,
        core: &Core,
        user: UserId,
        db: u16,
        entry: &Entry,
        argv: &[&[u8]],
    ) -> bool {
        let request = request(core, entry, argv, db);
        self.users.check(user, &request).is_ok()
    }

    /// Records a denial in the ACL log and the statistics.
    pub(crate) fn log_refusal(
        &mut self,
        core: &mut Core,
        id: ConnId,
        why: Why,
        context: Context,
        user: Box<[u8]>,
        object: Box<[u8]>,
    ) {
        let client = client_line(core, &self.users, core.client_behind(id));
        let event = Event {
            why,
            context,
            object,
            user,
            client,
        };
        self.record_denial(core, event);
    }

    pub(crate) fn record_denial(&mut self, core: &mut Core, event: Event) {
        let denied = &mut core.stats.denied;
        *match event.why {
            Why::Command(Denied::Database) => &mut denied.database,
            Why::Command(Denied::Command) => &mut denied.command,
            Why::Command(Denied::Key) => &mut denied.key,
            Why::Command(Denied::Channel) => &mut denied.channel,
            Why::Password => &mut denied.password,
            Why::Certificate => &mut denied.certificate,
        } += 1;
        let entries_max = core.config.size("acllog-max-len");
        self.log.add(event, core.now.unix_ms(), entries_max);
    }

    /// Applies the consequences of an ACL change. Closes clients whose user was deleted or lost
    /// access to a subscribed channel, and updates the credentials for joining nodes. `me`, the
    /// client that made the change, gets its reply before it is closed.
    pub(crate) fn after_users_change(
        &mut self,
        core: &mut Core,
        me: Option<ConnId>,
        consequences: &Consequences,
    ) {
        // An uncommitted change affects only its author.
        let is_draft = self.users.has_overlay();
        self.close_affected(core, me, consequences, |id| is_draft && me != Some(id));
    }

    /// Like [`Access::after_users_change`], with exceptions.
    pub(crate) fn close_affected(
        &mut self,
        core: &mut Core,
        me: Option<ConnId>,
        consequences: &Consequences,
        is_exempt: impl Fn(ConnId) -> bool,
    ) {
        if *consequences == Consequences::default() {
            return self.publish_logins(core);
        }
        let must_go = |c: &Connection| {
            consequences.gone.contains(&c.auth.user())
                || consequences.narrowed.iter().any(|reach| {
                    let Some(subs) = c.subs.as_ref().filter(|_| reach.user == c.auth.user()) else {
                        return false;
                    };
                    let plain = subs.channels.iter().chain(&subs.shard_channels);
                    !(plain
                        .into_iter()
                        .all(|channel| reach.covers(channel, false))
                        && subs
                            .patterns
                            .iter()
                            .all(|pattern| reach.covers(pattern, true)))
                })
        };
        let closing: Vec<ConnId> = core
            .conns
            .iter()
            .filter(|c| !is_exempt(c.conn) && must_go(c))
            .map(|c| c.conn)
            .collect();
        for id in closing {
            if let Some(c) = core.conns.get_mut(id)
                && consequences.gone.contains(&c.auth.user())
            {
                c.auth.reset(false);
            }
            // A proxy can learn of a change before it has received, or written, the reply to the
            // command that made it.
            let c = &core.conns[id];
            let has_reply = core.settings.is_proxy && !c.awaits_primary() && !c.out.is_empty();
            let may_be_author = (has_reply || c.awaits_administration()) && !c.is_subscriber();
            let when = match me == Some(id) || may_be_author {
                true => Close::AfterReplies,
                false => Close::Now,
            };
            core.close_client(id, when);
        }
        self.publish_logins(core);
    }

    /// Publishes the credentials for joining nodes to the control thread.
    pub(crate) fn publish_logins(&mut self, core: &Core) {
        if self.users.has_overlay() {
            return;
        }
        self.version += 1;
        let changes = self.users.changes(&mut self.published);
        let logins = self.logins(core, changes.names.iter().copied());
        if changes.is_reset {
            self.digests.take();
            self.permissions.take();
            let users = logins
                .into_iter()
                .filter_map(|(name, it)| Some((name, it?)));
            let nodes = (self.node_keys.iter())
                .map(|(name, key)| (name.clone(), Login::Passwords(vec![*key.as_bytes()])));
            return self.logins.replace(Logins(users.chain(nodes).collect()));
        }
        self.logins.update(logins);
        for name in changes.names {
            let user = self.users.find(name).map(|it| it.1);
            if let Some(digests) = self.digests.get_mut() {
                set_digest(digests, name, user.map(User::describe));
            }
            if let Some(digests) = self.permissions.get_mut() {
                set_digest(digests, name, user.map(|it| it.permissions(core.table)));
            }
        }
    }

    /// Returns a number that changes whenever the users do.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns a digest of each user's rules and password hashes, under the key `user NAME`.
    pub(crate) fn user_digests(&self) -> &BTreeMap<String, String> {
        self.digests
            .get_or_init(|| self.digest_users(User::describe))
    }

    /// Like [`Access::user_digests`], but equivalent rules have the same digest.
    pub(crate) fn permission_digests(&self, core: &Core) -> &BTreeMap<String, String> {
        self.permissions
            .get_or_init(|| self.digest_users(|it| it.permissions(core.table)))
    }

    fn digest_users(&self, encode: impl Fn(&User) -> Vec<u8>) -> BTreeMap<String, String> {
        let mut digests = BTreeMap::new();
        for user in self.users.iter() {
            set_digest(&mut digests, user.name(), Some(encode(user)));
        }
        digests
    }

    /// Returns a handle to the current credentials for joining nodes.
    pub(crate) fn shared_logins(&self) -> SharedLogins {
        self.logins.clone()
    }

    /// Returns how a joining node can log in under each of these names.
    fn logins<'a>(
        &self,
        core: &Core,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Vec<(Vec<u8>, Option<Login>)> {
        let argv: [&[u8]; 3] = [b"PSYNC", b"?", b"-1"];
        // Use the original command table, because `rename-command` does not affect other nodes.
        let Some(psync) = core.own_table.find(&argv) else {
            return Vec::new();
        };
        let mut requests = vec![request(core, psync, &argv, 0)];
        // Without Raft, a joining node also needs permission for `CLUSTER SYNCSLOTS`, which stands
        // for write access. `+psync` alone is meant to grant only read access, but a node that has
        // joined the cluster can delete search documents.
        let writing: [&[u8]; 3] = [b"CLUSTER", b"SYNCSLOTS", b"ACK"];
        let syncslots =
            (core.own_table.find(&writing)).filter(|_| !core.settings.mode.is_durable());
        requests.extend(syncslots.map(|entry| request(core, entry, &writing, 0)));
        let may =
            |user: &&User| user.is_enabled() && requests.iter().all(|it| user.check(it).is_ok());
        let login = |user: &User| match user.needs_no_password() {
            true => Login::Free,
            false => Login::Passwords(user.passwords().iter().map(|p| *p.as_bytes()).collect()),
        };
        let user = |name| self.users.find(name).map(|it| it.1).filter(may);
        names
            .map(|name| (name.into(), user(name).map(login)))
            .collect()
    }

    /// Loads the users from `aclfile`. See [`read_users`].
    ///
    /// # Errors
    /// Fails if no ACL file is configured, or it is unreadable or invalid.
    pub(crate) fn load_users(&mut self, core: &Core) -> Result<Consequences, String> {
        let text = read_acl_file(&*core.host, &core.config)?;
        read_users(core, &core.config, &text, &mut self.users).map(|it| it.consequences)
    }

    /// Returns whether a client that logs in as `name` must present a password, and may use this
    /// one.
    pub(crate) fn enforces(&self, name: &[u8], password: &str) -> bool {
        self.users.find(name).is_some_and(|(_, user)| {
            !user.needs_no_password() && user.accepts(&PasswordHash::of(password.as_bytes()))
        })
    }

    /// Logs a warning for each password in the configuration that is not in effect.
    pub(crate) fn warn_of_unused_passwords(&self, config: &Config) {
        let passwords = config.default_passwords();
        if passwords.iter().any(|it| !self.enforces(b"default", it)) {
            let (name, effect) = (
                directive_for(config, "requirepass"),
                match self.needs_no_login() {
                    true => "clients need no password",
                    false => "it does not admit clients",
                },
            );
            tracing::warn!(
                "The password in '{name}' is not in effect, and {effect}. A 'user default' line or \
                 a command has changed the default user"
            );
        } else if !passwords.is_empty()
            && self.users.default_user().passwords().len() > passwords.len()
        {
            tracing::warn!(
                "The default user accepts a password that is not in '{}'. A 'user default' line or \
                 a command has added it",
                directive_for(config, "requirepass")
            );
        }
    }

    /// Returns the users as configuration file lines, or nothing if `aclfile` is set. The default
    /// user is omitted if `requirepass` fully describes it.
    pub(crate) fn user_lines(&self, core: &Core, config: &Config) -> Vec<String> {
        if !config.get("aclfile").is_empty() {
            return Vec::new();
        }
        let mut plain = Users::new(core.table, false);
        plain.set_default_passwords(core.table, &config.default_passwords());
        let users = self.users.iter();
        let users = users.filter(|user| *user != plain.default_user());
        let is_special = |c: char| "\"'\\".contains(c) || c.is_whitespace() || c.is_control();
        let word = |word: &[u8]| match std::str::from_utf8(word) {
            Ok(text) if !text.is_empty() && !text.contains(is_special) => text.to_string(),
            _ => quote(word),
        };
        let line = |user: &User| {
            let text = [b"user ", user.name(), b" ", &user.describe()].concat();
            let words: Vec<String> = text.split(|c| *c == b' ').map(word).collect();
            words.join(" ")
        };
        users.map(line).collect()
    }
}

fn set_digest(digests: &mut BTreeMap<String, String>, name: &[u8], rules: Option<Vec<u8>>) {
    let key = format!("user {}", excerpt(name));
    match rules.map(|it| sha1(&it)) {
        Some([a, b, c, ..]) => digests.insert(key, format!("{a:02x}{b:02x}{c:02x}")),
        None => digests.remove(&key),
    };
}

/// The result of [`read_users`].
pub(crate) struct Loaded {
    pub consequences: Consequences,
    /// Whether the file has a line for the default user.
    pub has_default: bool,
}

/// Returns the contents of `aclfile`, or the error text for the client.
pub(crate) fn read_acl_file(host: &dyn Host, config: &Config) -> Result<Vec<u8>, String> {
    let name = acl_file(config)?;
    (host.read_file(&config.home_path(&name)))
        .map_err(|e| format!("Error loading ACLs, opening file '{name}': {e}"))
}

/// Replaces `users` with those in `text`. If `config` names a password, a file without a line
/// for the default user leaves that user as it is, instead of making it open.
///
/// # Errors
/// Fails if no ACL file is configured, or it is invalid.
pub(crate) fn read_users(
    core: &Core,
    config: &Config,
    text: &[u8],
    users: &mut Users,
) -> Result<Loaded, String> {
    let name = acl_file(&core.config)?;
    let mut text =
        plain_text(text).map_err(|e| format!("Error loading ACLs from '{name}': {e}"))?;
    let has_default = text.split(|c| *c == b'\n').any(|line| {
        let words = line.trim_ascii().split(|c| *c == b' ');
        words.take(2).eq([&b"user"[..], b"default"])
    });
    if !has_default && !config.default_passwords().is_empty() {
        text.extend_from_slice(b"\nuser default ");
        text.extend(users.default_user().describe());
    }
    let consequences = users
        .load(core.table, &name, &text)
        .map_err(|error| error.0 + &invisible_characters(&text))?;
    Ok(Loaded {
        consequences,
        has_default,
    })
}

/// Returns sentences that name the first few invisible characters of an ACL file, outside comments.
fn invisible_characters(text: &[u8]) -> String {
    let lines = text.split(|c| *c == b'\n').enumerate();
    let rules = lines.filter(|(_, line)| !line.trim_ascii().starts_with(b"#"));
    let notes = rules.filter_map(|(at, line)| {
        let found = invisible_character(line)?;
        Some(format!(". Line {} contains {found}", at + 1))
    });
    notes.take(5).collect()
}

/// Returns `name`, or `name-file` if the password comes from there.
pub(crate) fn directive_for(config: &Config, name: &str) -> String {
    let file = format!("{name}-file");
    match config.get(&file) {
        "" => name.into(),
        _ => file,
    }
}

/// Formats the error for the invalid `word` of a `user` line whose arguments are `words`. A word
/// that may contain a password, or a part of one, is identified by its position.
pub(crate) fn declaration_error(text: &str, word: &[u8], words: &[&[u8]]) -> String {
    // A selector can span several words.
    let opens = |it: &&[u8]| it.starts_with(b"(") && word.starts_with(it);
    let position = words.iter().position(|it| *it == word || opens(it));
    let is_permission = word.first().is_some_and(|it| b"+-~%&(".contains(it));
    let has_password = word.iter().any(|it| b"><#!".contains(it));
    match position.unwrap_or(0) {
        at if (at == 0 || is_permission) && !has_password => {
            let word = excerpt(word);
            format!("Error in user declaration '{word}': {text}")
        }
        0 => format!("Error in user declaration: {text}"),
        at => format!("Error in user declaration, in word {at} after the name: {text}"),
    }
}

/// Returns whether the user is enabled and needs no password.
fn is_open(user: &User) -> bool {
    user.is_enabled() && user.needs_no_password()
}

/// The reason why access control rejected a command.
#[derive(Debug)]
pub(crate) struct Forbidden {
    /// What the ACL rules deny, or `None` for an indirect access such as a `SORT` pattern.
    pub denied: Option<Denied>,
    /// The error text, including its prefix.
    pub text: String,
}

pub(crate) fn request<'a>(
    core: &Core,
    entry: &'a Entry,
    argv: &'a [&'a [u8]],
    db: u16,
) -> Request<'a> {
    Request {
        id: entry.id,
        is_subcommand: entry.parent.is_some(),
        spec: entry.spec,
        argv,
        db,
        databases: core.settings.databases,
    }
}

/// Implements `ACL DRYRUN`. Returns the denial message, or `None` if the user may run the command.
pub(crate) fn would_forbid(
    core: &Core,
    user: &User,
    entry: &Entry,
    argv: &[&[u8]],
    db: u16,
) -> Option<Vec<u8>> {
    let refusal = user.check(&request(core, entry, argv, db)).err()?;
    Some(refusal.message_in_full(user, &entry.full_name, argv))
}

pub(crate) fn acl_file(config: &Config) -> Result<String, String> {
    match config.get("aclfile") {
        "" => Err(NO_FILE.into()),
        name => Ok(name.into()),
    }
}

/// Returns whether a user's rules allow a command, by its original name.
pub(crate) fn may_run(core: &Core, user: &User, db: u16, argv: &[&[u8]]) -> bool {
    let entry = core.own_table.find(argv);
    entry.is_some_and(|it| user.check(&request(core, it, argv, db)).is_ok())
}
