//! The sets of flags in a command's spec.

/// Splits `text` at its first space.
const fn first_word(text: &str) -> (&str, &str) {
    let mut len = 0;
    while len < text.len() && text.as_bytes()[len] != b' ' {
        len += 1;
    }
    let (word, rest) = text.split_at(len);
    (word, rest.trim_ascii_start())
}

const fn position(name: &str, known: &[&str]) -> usize {
    let mut at = 0;
    while at < known.len() {
        if known[at].eq_ignore_ascii_case(name) {
            return at;
        }
        at += 1;
    }
    panic!("unknown flag or ACL category")
}

macro_rules! bit_set {
    ($(#[$meta:meta])* $name:ident: $repr:ty { $($(#[$doc:meta])* $bit:ident = $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
        pub struct $name($repr);

        impl $name {
            pub const NONE: $name = $name(0);
            bit_set!(@bits $name, $repr, 0; $($(#[$doc])* $bit,)*);

            /// All members with their names, in declaration order.
            pub const ALL: &'static [($name, &'static str)] = &[$(($name::$bit, $text),)*];

            /// Parses names that are separated by spaces. Meant for constants, where the panic on
            /// an unknown name is a compile error.
            pub(crate) const fn parse(mut names: &str) -> $name {
                let mut set = $name::NONE;
                while !names.is_empty() {
                    let (name, rest) = first_word(names);
                    set.0 |= 1 << position(name, &[$($text),*]);
                    names = rest;
                }
                set
            }

            #[must_use]
            pub const fn and(self, other: $name) -> $name {
                $name(self.0 | other.0)
            }

            /// Returns this set with the members of `other` removed.
            #[must_use]
            pub const fn without(self, other: $name) -> $name {
                $name(self.0 & !other.0)
            }

            pub const fn is_empty(self) -> bool {
                self.0 == 0
            }

            /// Returns whether all members of `other` are set.
            #[inline]
            pub const fn has(self, other: $name) -> bool {
                self.0 & other.0 == other.0
            }

            /// Returns whether any member of `other` is set.
            #[inline]
            pub const fn has_any(self, other: $name) -> bool {
                self.0 & other.0 != 0
            }

            /// Returns the names of the members that are set.
            pub fn names(self) -> impl Iterator<Item = &'static str> {
                Self::ALL.iter().filter(move |(bit, _)| self.has(*bit)).map(|(_, name)| *name)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_set().entries(self.names()).finish()
            }
        }
    };
    (@bits $name:ident, $repr:ty, $n:expr; $(#[$doc:meta])* $bit:ident, $($rest:tt)*) => {
        $(#[$doc])*
        pub const $bit: $name = $name(1 << ($n));
        bit_set!(@bits $name, $repr, ($n) + 1; $($rest)*);
    };
    (@bits $name:ident, $repr:ty, $n:expr;) => {};
}

bit_set! {
    /// Command flags. Those that `COMMAND INFO` shows have Valkey's names and order.
    Flags: u64 {
        WRITE = "write",
        READONLY = "readonly",
        /// May increase memory usage, so it is rejected above `maxmemory`.
        DENYOOM = "denyoom",
        /// Belongs to a module.
        MODULE = "module",
        ADMIN = "admin",
        PUBSUB = "pubsub",
        NOSCRIPT = "noscript",
        /// May block the client.
        BLOCKING = "blocking",
        LOADING = "loading",
        /// Allowed on a replica whose link is down.
        STALE = "stale",
        /// Not fed to `MONITOR`.
        SKIP_MONITOR = "skip_monitor",
        /// Not logged in the command log.
        SKIP_COMMANDLOG = "skip_commandlog",
        /// Implies `ASKING`.
        ASKING = "asking",
        /// Constant or logarithmic time.
        FAST = "fast",
        NO_AUTH = "no_auth",
        /// May be replicated even though it is not a write command.
        MAY_REPLICATE = "may_replicate",
        /// Not allowed inside `MULTI`.
        NO_MULTI = "no_multi",
        /// The keys are not all covered by the legacy first/last/step range.
        MOVABLE_KEYS = "movablekeys",
        /// Allowed while a long-running script blocks the server.
        ALLOW_BUSY = "allow_busy",
        /// May access keys that are not named in its arguments, like `SCAN` and `RANDOMKEY`.
        TOUCHES_ARBITRARY_KEYS = "touches_arbitrary_keys",
        /// A protected command, which must be enabled in the configuration.
        PROTECTED = "protected",
        /// Available in Sentinel mode.
        SENTINEL = "sentinel",
        /// Available only in Sentinel mode.
        ONLY_SENTINEL = "only_sentinel",
        /// Has key arguments, but may be called without any.
        NO_MANDATORY_KEYS = "no_mandatory_keys",
        /// Not allowed during asynchronous loading.
        NO_ASYNC_LOADING = "no_async_loading",
        /// Accesses no data, like `PING`, so its reply never needs to be held.
        INTERNAL = "internal",
        /// Reads or writes all databases or all keys.
        ALL_DBS = "all_dbs",
        /// Deletes all keys of one or all databases.
        FLUSHES = "flushes",
        /// Its third argument is a value serialized by `DUMP`.
        RESTORES = "restores",
        /// Its result for each key does not depend on any stored value.
        BLIND_WRITE = "blind_write",
        /// As an effect, it is equivalent to one command per key.
        INDEPENDENT_KEYS = "independent_keys",
        /// Also accesses the keys to which a value links; see
        /// [`BoxedType::LINKS_KEYS`](crate::boxed::BoxedType::LINKS_KEYS).
        FOLLOWS_LINKS = "follows_links",
        /// May read the keys that match a `BY` or `GET` pattern.
        KEY_PATTERNS = "key_patterns",
        /// Would give a misleading reply for the change stream, which is not a key.
        NO_CHANGE_STREAM = "no_change_stream",
        /// May run in slices as a [`Resumable`](crate::task::Resumable).
        RESUMABLE = "resumable",
        /// Executed immediately even inside a transaction.
        NOT_QUEUED = "not_queued",
        /// Executes the queued commands of a transaction.
        EXECUTES_QUEUE = "executes_queue",
        /// Ends the client's transaction, if it has one, and with it the watches.
        ENDS_TRANSACTION = "ends_transaction",
        /// Resets the connection, including its watches.
        RESETS_CLIENT = "resets_client",
        /// Watches its keys.
        WATCHES = "watches",
        /// Allowed for a RESP2 client in subscriber mode.
        ALLOW_SUBSCRIBED = "allow_subscribed",
        /// Runs the script whose source is its first argument.
        SCRIPT_BODY = "script_body",
        /// Runs the script whose SHA-1 hash is its first argument.
        SCRIPT_SHA = "script_sha",
        /// Runs the function whose name is its first argument.
        FUNCTION = "function",
        /// Starts a debugging session, which cannot be forwarded.
        DEBUGS_SCRIPTS = "debugs_scripts",
        /// [`Flags::ALLOW_BUSY`] applies only once the script has exceeded `busy-reply-threshold`.
        AWAITS_BUSY = "awaits_busy",
        /// Uses the position of the effect stream, so pending effects are flushed first.
        USES_POSITION = "uses_position",
        /// Returns the slot map, which shows that the client understands clusters.
        SLOT_MAP = "slot_map",
        /// Changes this node's slots or config epoch.
        CHANGES_SLOTS = "changes_slots",
        /// Makes its argument the database of the connection's later commands.
        SELECTS_DB = "selects_db",
        /// Uses state of a key that can differ between nodes, such as its access time or a cursor.
        NODE_SPECIFIC = "node_specific",
        /// May return fields of a hash although its further arguments do not name them.
        ANY_FIELD = "any_field",
        /// Does not read the values of its keys, which may therefore stay [cold](crate::tier).
        NO_VALUE = "no_value",
        /// Reads its key's value only with the `GET` or comparison options of `SET`.
        VALUE_ON_REQUEST = "value_on_request",
    }
}

impl Flags {
    /// A command with any of these runs a script or function, whose flags then apply.
    pub const RUNS_SCRIPT: Flags = Flags::parse("script_body script_sha function");

    /// The flags that `COMMAND INFO` shows. All others are internal.
    pub(crate) const REPORTED: Flags = Flags::parse(
        "write readonly denyoom module admin pubsub noscript blocking loading stale skip_monitor \
         skip_commandlog asking fast no_auth no_multi movablekeys allow_busy no_mandatory_keys \
         no_async_loading",
    );
}

bit_set! {
    /// ACL categories, in Valkey's order.
    Acl: u32 {
        /// `@keyspace`
        KEYSPACE = "keyspace",
        /// `@read`
        READ = "read",
        /// `@write`
        WRITE = "write",
        /// `@set`
        SET = "set",
        /// `@sortedset`
        SORTEDSET = "sortedset",
        /// `@list`
        LIST = "list",
        /// `@hash`
        HASH = "hash",
        /// `@string`
        STRING = "string",
        /// `@bitmap`
        BITMAP = "bitmap",
        /// `@hyperloglog`
        HYPERLOGLOG = "hyperloglog",
        /// `@geo`
        GEO = "geo",
        /// `@stream`
        STREAM = "stream",
        /// `@pubsub`
        PUBSUB = "pubsub",
        /// `@admin`
        ADMIN = "admin",
        /// `@fast`
        FAST = "fast",
        /// `@slow`
        SLOW = "slow",
        /// `@blocking`
        BLOCKING = "blocking",
        /// `@dangerous`
        DANGEROUS = "dangerous",
        /// `@connection`
        CONNECTION = "connection",
        /// `@transaction`
        TRANSACTION = "transaction",
        /// `@scripting`
        SCRIPTING = "scripting",
    }
}

bit_set! {
    /// How a command accesses the keys of one key spec.
    Key: u16 {
        RO = "RO",
        RW = "RW",
        OW = "OW",
        RM = "RM",
        /// Returns or copies the value.
        ACCESS = "access",
        /// Updates the value, possibly based on its previous contents.
        UPDATE = "update",
        INSERT = "insert",
        DELETE = "delete",
        /// Not a key, but routed as one (a shard channel).
        NOT_KEY = "not_key",
        /// More keys may exist than these specs find.
        INCOMPLETE = "incomplete",
        /// The flags depend on the arguments.
        VARIABLE_FLAGS = "variable_flags",
    }
}

impl Acl {
    /// Returns the category with this bit index.
    pub(crate) const fn bit(number: usize) -> Acl {
        Acl(1 << number)
    }
}
