//! Support for value types that are defined, with their commands, in separate crates.
//!
//! Such a crate implements [`Content`], [`Relocate`] and [`BoxedType`], and registers a [`Module`]
//! with [`register_module!`](crate::register_module). Registration happens at link time, so
//! `use holdfast_example_type as _;` is enough to make the type and its commands available from
//! startup. The keyspace, persistence, replication and tests treat them like built-in types.
//! `node/testing/example-type` is a small example that only tests link.
//!
//! User-visible names match those of the Valkey and Redis modules: the type name in `TYPE` and in
//! RDB files, and the module name in `MODULE LIST`.
//! [`CommandSpec::module_category`](crate::CommandSpec::module_category) is the ACL category of the
//! commands.

use std::any::Any;
use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::OnceLock;

pub use crate::boxed_value::{BoxedValue, SaveItems};
use crate::call::Call;
use crate::engine::Engine;
use crate::spec::Command;
use crate::value::{Content, DataType, Type, Value, ValueMut, ValueRef};
use holdfast_heap::{Mover, Relocate};

/// A value type defined outside the engine. Values are copied with `clone`.
pub trait BoxedType: Content + Relocate + Clone + Debug + Send + Sync + 'static {
    /// The type name, matching that of the equivalent Valkey or Redis module type. Exactly nine
    /// letters, digits, `-` or `_`.
    const NAME: &'static str;

    /// The version of the encoding that [`save`](Self::save) produces. Must be below 1024.
    const VERSION: u16;

    /// Whether values refer to other keys by name, so that renaming one key can modify another.
    const LINKS_KEYS: bool = false;

    /// Whether [`freeze`](Self::freeze) is quick, because the copies share their parts until these
    /// change. Writes to a large value then continue while a snapshot saves such a copy.
    const SHARES_PARTS: bool = false;

    /// Returns a copy for snapshots. It only has to support [`Content`] and serialization.
    fn freeze(&mut self) -> Self {
        self.clone()
    }

    /// Undoes what `freeze` has done to this value, in steps, once the copy has been dropped.
    fn thaw(&mut self, _mover: &mut Mover) {}

    /// Returns the other keys to which this value refers. A command that adds the first such
    /// reference to a stored value must call [`Engine::note_link`].
    fn links(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    /// Returns into how many other values [`placed`](Self::placed) may copy the key's name.
    fn name_copies(&self) -> usize {
        0
    }

    /// Serializes one part of the value. `from` is 0 or the position returned by the previous call.
    /// Returns `None` after the last part.
    ///
    /// The value does not change between calls. Clients are served between parts, so each part
    /// should take only tens of microseconds.
    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize>;

    /// Deserializes a value from its items. The input is untrusted and may have been written by a
    /// Valkey or Redis module.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the items are invalid.
    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String>;

    /// Calls the closure with each secondary index term under which the key can be found
    /// ([`Engine::each_with`]). The terms may change only inside [`Engine::write_indexed`].
    fn terms(&self, _each: &mut dyn FnMut(&[u8])) {}

    /// Returns the value for `COPY` and `DUMP` to use, stripped of anything that ties it to its
    /// current key. `None` means that the value can be used as is.
    fn detached(&self) -> Option<Self> {
        None
    }

    /// Returns whether the value holds state that Redis 8 introduced, which older members of a
    /// shard do not support. It may scan the whole value.
    fn has_redis8_state(&self) -> bool {
        false
    }

    /// Called after a value of this type is stored at a key by `RENAME`, `MOVE`, `COPY` or
    /// `RESTORE`.
    fn placed(_engine: &mut Engine, _call: &mut Call<'_>, _key: &[u8]) {}
}

/// One item of a serialized module value.
#[derive(Clone, Debug, PartialEq)]
pub enum Item<'a> {
    Integer(u64),
    Float(f32),
    Double(f64),
    String(Cow<'a, [u8]>),
}

/// A source of the items of a serialized value.
pub trait LoadItems {
    /// Returns the next item, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// Fails if the item cannot be decoded.
    fn next(&mut self) -> Result<Option<Item<'_>>, String>;

    /// # Errors
    ///
    /// Fails if the next item is not an integer.
    fn integer(&mut self) -> Result<u64, String> {
        match self.next()? {
            Some(Item::Integer(value)) => Ok(value),
            other => Err(unexpected("an integer", other)),
        }
    }

    /// # Errors
    ///
    /// Fails if the next item is not a double.
    fn double(&mut self) -> Result<f64, String> {
        match self.next()? {
            Some(Item::Double(value)) => Ok(value),
            other => Err(unexpected("a double", other)),
        }
    }

    /// # Errors
    ///
    /// Fails if the next item is not a string.
    fn string(&mut self) -> Result<Cow<'_, [u8]>, String> {
        match self.next()? {
            Some(Item::String(bytes)) => Ok(bytes),
            other => Err(unexpected("a string", other)),
        }
    }

    /// Calls `each` with consecutive pieces of a string. Unlike [`string`](Self::string), this does
    /// not need a contiguous copy of a long string.
    ///
    /// # Errors
    ///
    /// Fails if the next item is not a valid string, possibly after some pieces.
    fn pieces(&mut self, each: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        self.string().map(|bytes| each(&bytes))
    }
}

fn unexpected(wanted: &str, found: Option<Item<'_>>) -> String {
    let found = match found {
        Some(Item::Integer(_)) => "an integer",
        Some(Item::Float(_)) => "a float",
        Some(Item::Double(_)) => "a double",
        Some(Item::String(_)) => "a string",
        None => "the end",
    };
    format!("{found} where {wanted} is expected")
}

/// The signature of [`BoxedType::placed`].
pub type OnPlace = fn(&mut Engine, &mut Call<'_>, &[u8]);

impl<T: BoxedType> BoxedValue for T {
    fn name(&self) -> &'static str {
        T::NAME
    }

    fn version(&self) -> u16 {
        T::VERSION
    }

    fn copy(&self) -> Box<dyn BoxedValue> {
        Box::new(self.clone())
    }

    fn frozen_copy(&mut self) -> Box<dyn BoxedValue> {
        Box::new(self.freeze())
    }

    fn thaw_parts(&mut self, mover: &mut Mover) {
        self.thaw(mover);
    }

    fn relocated(mut self: Box<Self>, mover: &mut Mover) -> Box<dyn BoxedValue> {
        Relocate::relocate(&mut self, mover);
        self
    }

    fn save_part(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        self.save(from, out)
    }

    fn needs_redis8(&self) -> bool {
        self.has_redis8_state()
    }

    fn shares_parts(&self) -> bool {
        T::SHARES_PARTS
    }

    fn links_keys(&self) -> bool {
        T::LINKS_KEYS
    }

    fn copies_of_name(&self) -> usize {
        self.name_copies()
    }

    fn linked_keys(&self) -> Vec<&[u8]> {
        self.links()
    }

    fn each_term(&self, each: &mut dyn FnMut(&[u8])) {
        self.terms(each);
    }

    fn for_others(&self) -> Option<Box<dyn BoxedValue>> {
        Some(Box::new(self.detached()?))
    }
}

impl<T: BoxedType> DataType for T {
    const TYPE: Type = Type::Boxed(T::NAME);

    fn from_ref(value: ValueRef<'_>) -> Option<&Self> {
        match value {
            ValueRef::Boxed(value) => (value as &dyn Any).downcast_ref(),
            _ => None,
        }
    }

    fn from_mut(value: ValueMut<'_>) -> Option<&mut Self> {
        match value {
            ValueMut::Boxed(value) => (value as &mut dyn Any).downcast_mut(),
            _ => None,
        }
    }

    fn into_value(self) -> Value {
        Value::Boxed(Box::new(self))
    }
}

/// Registry entry for looking up a [`BoxedType`] by name.
#[derive(Debug)]
pub struct TypeRow {
    pub name: &'static str,
    /// See [`BoxedType::load`].
    pub load: fn(u16, &mut dyn LoadItems) -> Result<Value, String>,
    pub placed: Option<OnPlace>,
}

/// The alphabet of type names in RDB files, where each character is encoded in six bits.
pub const NAME_LETTERS: &[u8; 64] =
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

const fn is_name(name: &str) -> bool {
    let name = name.as_bytes();
    let mut at = 0;
    while at < name.len() {
        if !name[at].is_ascii_alphanumeric() && name[at] != b'-' && name[at] != b'_' {
            return false;
        }
        at += 1;
    }
    name.len() == 9
}

impl TypeRow {
    pub const fn of<T: BoxedType>() -> TypeRow {
        const { assert!(is_name(T::NAME) && T::VERSION < 1024) }
        TypeRow {
            name: T::NAME,
            load: |version, items| Ok(T::load(version, items)?.into_value()),
            placed: Some(T::placed),
        }
    }
}

impl Type {
    /// Looks up a type by name, ignoring case.
    pub fn named(name: &[u8]) -> Option<Type> {
        let of_modules = types().map(|row| Type::Boxed(row.name));
        let mut all = Type::BUILT_IN.iter().copied().chain(of_modules);
        all.find(|t| t.name().as_bytes().eq_ignore_ascii_case(name))
    }
}

/// The title of an `INFO` section and the function that generates its lines.
pub type InfoSection = (&'static str, fn() -> String);

/// A set of related types and commands.
#[derive(Debug)]
pub struct Module {
    /// Names and versions of the Valkey or Redis modules that this module replaces, as reported by
    /// `MODULE LIST`.
    pub names: &'static [(&'static str, u32)],
    /// The module's `INFO` section, if any.
    pub info: Option<InfoSection>,
    /// Returns the memory of the module's caches, if it has any. It does not count as data.
    pub cache_bytes: Option<fn() -> usize>,
    pub types: &'static [TypeRow],
    pub commands: &'static [&'static [Command]],
}

/// The modules registered with [`register_module!`](crate::register_module), in link order.
#[linkme::distributed_slice]
pub static REGISTERED: [&'static Module];

/// The name of a module's directive and a validator for constraints that the directive's kind does
/// not express.
pub type Check = (&'static str, fn(&str) -> Result<(), String>);

#[linkme::distributed_slice]
pub static CHECKS: [Check];

/// Registers a [`Module`] in each program that links this crate.
#[macro_export]
macro_rules! register_module {
    ($module:expr) => {
        const _: () = {
            #[$crate::linkme::distributed_slice($crate::boxed::REGISTERED)]
            #[linkme(crate = $crate::linkme)]
            static MODULE: &$crate::boxed::Module = &$module;
        };
    };
}

/// Returns all modules, sorted by name.
pub fn modules() -> &'static [&'static Module] {
    static MODULES: OnceLock<Vec<&'static Module>> = OnceLock::new();
    MODULES.get_or_init(|| {
        let mut all = REGISTERED.to_vec();
        all.sort_unstable_by_key(|module| module.names);
        all
    })
}

/// Returns the sum of [`Module::cache_bytes`].
pub fn cache_bytes() -> usize {
    let caches = REGISTERED.iter().filter_map(|module| module.cache_bytes);
    caches.map(|bytes| bytes()).sum()
}

/// Returns the built-in module that replaces the shared library at `path`, such as
/// `/usr/lib/valkey/libjson.so`. Some libraries are named after the ACL category of their commands:
/// `libvalkey_bloom.so`, `redisbloom.so`.
pub fn module_in(path: &str) -> Option<&'static Module> {
    let file = path.rsplit('/').next()?.strip_suffix(".so")?;
    let wanted = match file.strip_prefix("lib").unwrap_or(file) {
        // The vendor prefix `redis` and the category `search` share the `s`.
        "redisearch" => "search",
        other => other,
    };
    let mut makers = ["valkey_", "valkey-", "redis"].iter();
    let category = makers.find_map(|maker| wanted.strip_prefix(maker));
    let is_it = |module: &&Module| {
        let mut commands = module.commands.iter().copied().flatten();
        let mut names = module.names.iter();
        names.any(|(name, _)| name.eq_ignore_ascii_case(wanted))
            || category.is_some() && commands.any(|it| it.spec.module_category == category)
    };
    modules().iter().copied().find(is_it)
}

/// Returns the types of all modules.
pub fn types() -> impl Iterator<Item = &'static TypeRow> {
    modules().iter().flat_map(|module| module.types)
}
