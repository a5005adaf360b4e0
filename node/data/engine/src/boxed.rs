//! Value types that live in crates of their own, with their commands.
//!
//! Such a crate implements [`Content`] and [`BoxedType`] for its type, and registers a [`Module`] with
//! [`register_module!`](crate::register_module). Then every program that links the crate has the type and the commands,
//! from its first instruction on: `use holdfast_example_type as _;` does that. To the keyspace, files, copies and tests they are
//! like those of the engine. `node/testing/example-type` is a small example, which only tests link.
//!
//! Names that users see are those of Valkey's and Redis' modules: of the type in `TYPE` and in files, of the module in
//! `MODULE LIST`. [`CommandSpec::module_category`](crate::CommandSpec::module_category) is what rules of users call the commands.

use std::any::Any;
use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::OnceLock;

pub use crate::boxed_value::{BoxedValue, SaveItems};
use crate::call::Call;
use crate::engine::Engine;
use crate::spec::Command;
use crate::value::{Content, DataType, Type, Value, ValueMut, ValueRef};

/// A type of values that lives elsewhere. Copies are made with `clone`.
pub trait BoxedType: Content + Clone + Debug + Send + Sync + 'static {
    /// The name of the type, as the module's has it that others use for such values: nine letters, digits, `-` or `_`.
    const NAME: &'static str;

    /// The version of the form that [`save`](Self::save) gives, below 1024.
    const VERSION: u16;

    /// Gives the items of the value's form in files from a place on: 0, or what the part before returned. `None` when that
    /// was the last part. Between two parts the value is the same, and others are served. So a part should take some ten µs.
    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize>;

    /// Makes the value of all items of such a form, which may come from a module, and from anybody.
    ///
    /// # Errors
    /// What is wrong with them.
    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String>;

    /// What keys with such a value are found by, beside their names ([`Engine::each_with`]). It changes only in
    /// [`Engine::write_indexed`].
    fn terms(&self, _each: &mut dyn FnMut(&[u8])) {}

    /// The value as `COPY` and `DUMP` give it to other keys, if something in it ties it to its own.
    fn detached(&self) -> Option<Self> {
        None
    }

    /// Such a value has come to this key by `RENAME`, `MOVE`, `COPY` or `RESTORE`.
    fn placed(_engine: &mut Engine, _call: &mut Call<'_>, _key: &[u8]) {}
}

/// An item of a value in a file.
#[derive(Clone, Debug, PartialEq)]
pub enum Item<'a> {
    Integer(u64),
    Float(f32),
    Double(f64),
    String(Cow<'a, [u8]>),
}

/// Gives the items of a value in a file.
pub trait LoadItems {
    /// The next item; `None` behind the last one.
    ///
    /// # Errors
    /// It cannot be unpacked.
    fn next(&mut self) -> Result<Option<Item<'_>>, String>;

    /// # Errors
    /// What comes is no integer.
    fn integer(&mut self) -> Result<u64, String> {
        match self.next()? {
            Some(Item::Integer(value)) => Ok(value),
            other => Err(unexpected("an integer", other)),
        }
    }

    /// # Errors
    /// What comes is no double.
    fn double(&mut self) -> Result<f64, String> {
        match self.next()? {
            Some(Item::Double(value)) => Ok(value),
            other => Err(unexpected("a double", other)),
        }
    }

    /// # Errors
    /// What comes is no string.
    fn string(&mut self) -> Result<Cow<'_, [u8]>, String> {
        match self.next()? {
            Some(Item::String(bytes)) => Ok(bytes),
            other => Err(unexpected("a string", other)),
        }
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

/// [`BoxedType::placed`]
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

    fn save_part(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        self.save(from, out)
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

/// A [`BoxedType`], to be found by its name.
#[derive(Debug)]
pub struct TypeRow {
    pub name: &'static str,
    /// [`BoxedType::load`]
    pub load: fn(u16, &mut dyn LoadItems) -> Result<Value, String>,
    pub placed: Option<OnPlace>,
}

/// Letters of a type's name in files, where each takes six bits.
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
    /// The type of that name, in any case.
    pub fn named(name: &[u8]) -> Option<Type> {
        let of_modules = types().map(|row| Type::Boxed(row.name));
        let mut all = Type::BUILT_IN.iter().copied().chain(of_modules);
        all.find(|t| t.name().as_bytes().eq_ignore_ascii_case(name))
    }
}

/// A title, and what gives the lines below it.
pub type InfoSection = (&'static str, fn() -> String);

/// Types and commands that belong together.
#[derive(Debug)]
pub struct Module {
    /// What clients look for in `MODULE LIST`: the names of the modules whose place it takes, and their versions.
    pub names: &'static [(&'static str, u32)],
    /// A section of `INFO`: its title, and what gives its lines.
    pub info: Option<InfoSection>,
    pub types: &'static [TypeRow],
    pub commands: &'static [&'static [Command]],
}

/// What [`register_module!`](crate::register_module) has registered, in the linker's order.
#[linkme::distributed_slice]
pub static REGISTERED: [&'static Module];

/// A directive of a module, and what judges its values where their kind does not say all.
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

/// All modules, by name.
pub fn modules() -> &'static [&'static Module] {
    static MODULES: OnceLock<Vec<&'static Module>> = OnceLock::new();
    MODULES.get_or_init(|| {
        let mut all = REGISTERED.to_vec();
        all.sort_unstable_by_key(|module| module.names);
        all
    })
}

/// The module that others load from this file, such as `/usr/lib/valkey/libjson.so`. Some are called by the ACL category of
/// their commands: `libvalkey_bloom.so`, `redisbloom.so`.
pub fn module_in(path: &str) -> Option<&'static Module> {
    let file = path.rsplit('/').next()?.strip_suffix(".so")?;
    let wanted = match file.strip_prefix("lib").unwrap_or(file) {
        // Its maker and its category share a letter.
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

/// The types of all modules.
pub fn types() -> impl Iterator<Item = &'static TypeRow> {
    modules().iter().flat_map(|module| module.types)
}
