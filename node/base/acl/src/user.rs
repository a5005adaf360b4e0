//! An ACL user: credentials and selectors.

use std::collections::BTreeSet;

use holdfast_engine::Key;

use crate::selector::{Request, Selector};
use crate::{Commands, PasswordHash, Refusal};

/// An error in an ACL rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// No command or category has this name.
    UnknownCommand,
    /// The rule is malformed.
    Syntax,
    /// A key pattern was added after all keys had been allowed.
    KeysAfterAll,
    /// A channel pattern was added after all channels had been allowed.
    ChannelsAfterAll,
    /// The password to remove does not exist.
    NoSuchPassword,
    /// The password hash is malformed.
    BadHash,
    /// The rule allows a first argument of a subcommand, as in `+config|get|x`.
    FirstArgOfSubcommand,
    /// The database number is out of range.
    DatabaseOutOfRange,
    /// The configuration defines the user twice.
    DuplicateUser,
}

impl RuleError {
    pub fn text(self) -> &'static str {
        match self {
            RuleError::UnknownCommand => "Unknown command or category name in ACL",
            RuleError::Syntax => "Syntax error",
            RuleError::KeysAfterAll => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any \
                 effect. Try 'resetkeys' to start with an empty list of patterns"
            }
            RuleError::ChannelsAfterAll => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any \
                 effect. Try 'resetchannels' to start with an empty list of channels"
            }
            RuleError::NoSuchPassword => {
                "The password you are trying to remove from the user does not exist"
            }
            RuleError::BadHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            }
            RuleError::FirstArgOfSubcommand => {
                "Allowing first-arg of a subcommand is not supported"
            }
            RuleError::DatabaseOutOfRange => "The provided database ID is out of range",
            RuleError::DuplicateUser => {
                "Duplicate user found. A user can only be defined once in config files"
            }
        }
    }
}

/// An ACL user with its credentials and selectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    name: Box<[u8]>,
    enabled: bool,
    no_password: bool,
    passwords: Vec<PasswordHash>,
    root: Selector,
    selectors: Vec<Selector>,
    unrestricted: bool,
}

impl User {
    /// Creates a disabled user that may not execute any command.
    pub(crate) fn new(commands: &impl Commands, name: &[u8], all_channels: bool) -> User {
        User {
            name: name.into(),
            enabled: false,
            no_password: false,
            passwords: Vec::new(),
            root: Selector::new(commands, all_channels),
            selectors: Vec::new(),
            unrestricted: false,
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns `true` if the user may log in.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns `true` if the user has the `nopass` flag, so that any password is accepted.
    pub fn needs_no_password(&self) -> bool {
        self.no_password
    }

    pub fn passwords(&self) -> &[PasswordHash] {
        &self.passwords
    }

    /// Returns the root selector, to which rules outside parentheses apply.
    pub fn root(&self) -> &Selector {
        &self.root
    }

    pub fn selectors(&self) -> &[Selector] {
        &self.selectors
    }

    /// Returns `true` if one of the user's selectors allows everything.
    #[inline]
    pub fn is_unrestricted(&self) -> bool {
        self.unrestricted
    }

    /// Returns `true` if the user is enabled and either has this password or needs none.
    pub fn accepts(&self, password: &PasswordHash) -> bool {
        // Compare against every password, so that timing does not reveal which one matched.
        let known = self
            .passwords
            .iter()
            .filter(|known| known.matches(password));
        self.enabled & (self.no_password | (known.count() > 0))
    }

    fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.selectors)
    }

    /// Checks whether the user may execute the request.
    ///
    /// # Errors
    /// If every selector denies the request, returns the greatest of their refusals.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Refusal> {
        if self.unrestricted {
            return Ok(());
        }
        let mut worst = None;
        for selector in self.all_selectors() {
            match selector.check(request) {
                Ok(()) => return Ok(()),
                Err(refusal) => worst = worst.max(Some(refusal)),
            }
        }
        worst.map_or(Ok(()), Err)
    }

    /// Returns `true` if a single selector allows both the request and `flags` access to every key.
    pub fn permits_with_all_keys(&self, request: &Request<'_>, flags: Key) -> bool {
        self.unrestricted
            || self
                .all_selectors()
                .any(|s| s.check(request).is_ok() && s.permits_all_keys(flags))
    }

    /// Returns `true` if any selector allows `flags` access to `key`.
    pub fn permits_key(&self, key: &[u8], flags: Key) -> bool {
        self.all_selectors().any(|s| s.permits_key(key, flags))
    }

    /// Returns the user's channel patterns, or `None` if all channels are allowed.
    pub(crate) fn channels(&self) -> Option<Vec<&[u8]>> {
        let mut all = Vec::new();
        for selector in self.all_selectors() {
            all.extend(selector.channels()?.iter().map(|c| &c[..]));
        }
        Some(all)
    }

    /// Applies one rule.
    ///
    /// # Errors
    /// Fails if the rule is invalid. The user may have been partially modified.
    pub(crate) fn set(
        &mut self,
        commands: &impl Commands,
        rule: &[u8],
        all_channels: bool,
    ) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word.as_bytes());
        let hash = |sign: u8, text: &[u8]| match sign {
            b'>' | b'<' => Ok(PasswordHash::of(text)),
            _ => PasswordHash::from_hex(text).ok_or(RuleError::BadHash),
        };
        match rule {
            [] => {}
            _ if is("on") => self.enabled = true,
            _ if is("off") => self.enabled = false,
            // Ignored: payloads are always validated, for every user.
            _ if is("skip-sanitize-payload") || is("sanitize-payload") => {}
            _ if is("nopass") => {
                self.no_password = true;
                self.passwords.clear();
            }
            _ if is("resetpass") => {
                self.no_password = false;
                self.passwords.clear();
            }
            [sign @ (b'>' | b'#'), text @ ..] => {
                let hash = hash(*sign, text)?;
                if !self.passwords.contains(&hash) {
                    self.passwords.push(hash);
                }
                self.no_password = false;
            }
            [sign @ (b'<' | b'!'), text @ ..] => {
                let hash = hash(*sign, text)?;
                let at = self.passwords.iter().position(|known| *known == hash);
                self.passwords.remove(at.ok_or(RuleError::NoSuchPassword)?);
            }
            [b'(', rules @ .., b')'] => {
                let selector = Selector::parse(commands, rules, all_channels)?;
                self.selectors.push(selector);
            }
            _ if is("clearselectors") => self.selectors.clear(),
            _ if is("reset") => *self = User::new(commands, &self.name, all_channels),
            _ => self.root.set(commands, rule)?,
        }
        let unrestricted = self.all_selectors().any(Selector::permits_everything);
        self.unrestricted = unrestricted;
        Ok(())
    }

    /// Applies one rule, unless it is already in effect.
    pub(crate) fn set_again(
        &mut self,
        commands: &impl Commands,
        rule: &[u8],
        all_channels: bool,
    ) -> Result<(), RuleError> {
        use RuleError::{ChannelsAfterAll, KeysAfterAll, NoSuchPassword};
        let before = self.selectors.len();
        let set = self.set(commands, rule, all_channels);
        if let Some((old, [added])) = self.selectors.split_at_checked(before)
            && old.contains(added)
        {
            self.selectors.pop();
        }
        match set {
            Err(NoSuchPassword | KeysAfterAll | ChannelsAfterAll) => Ok(()),
            set => set,
        }
    }

    /// Encodes the credentials and permissions, regardless of the order of the rules that granted
    /// them. The result contains command ids, so it is specific to one table of `commands`.
    pub fn permissions(&self, commands: &impl Commands) -> Vec<u8> {
        let passwords: BTreeSet<_> = self.passwords.iter().map(|it| it.to_hex()).collect();
        let selectors: BTreeSet<_> = self.all_selectors().map(Selector::permissions).collect();
        let header = (commands.count(), self.enabled, self.no_password, passwords);
        let mut out = format!("{header:?}").into_bytes();
        for selector in selectors {
            out.extend((selector.len() as u64).to_le_bytes());
            out.extend(selector);
        }
        out
    }

    /// Formats the user as a list of rules that recreates it.
    pub fn describe(&self) -> Vec<u8> {
        let mut text = if self.enabled {
            b"on ".to_vec()
        } else {
            b"off ".to_vec()
        };
        if self.no_password {
            text.extend_from_slice(b"nopass ");
        }
        for password in &self.passwords {
            text.extend_from_slice(format!("#{} ", password.to_hex()).as_bytes());
        }
        self.root.describe(&mut text);
        for selector in &self.selectors {
            text.extend_from_slice(b" (");
            selector.describe(&mut text);
            text.push(b')');
        }
        text
    }
}
