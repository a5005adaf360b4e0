//! Function libraries. A library's code runs once at load time and registers functions with
//! `server.register_function`.

use crate::lua::{REGISTRY, Raise, Returned, Stack, Type};
use crate::reply::push_error;
use crate::shared::Shared;
use std::ptr::NonNull;

/// The number of instructions between timeout checks while a library loads. It is small because
/// single instructions can be slow, for example when they build large strings.
pub(crate) const LOADING_STEP: i32 = 1000;
/// The maximum number of steps, of `LOADING_STEP` instructions each, for loading a library. The
/// limit is a count instead of a time so that all replicas reach the same result.
pub(crate) const LOADING_STEPS_MAX: u32 = 100_000;

/// The names of the flags for functions and scripts.
pub const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

/// A function registered by a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: Vec<u8>,
    /// The description given at registration.
    pub description: Option<Vec<u8>>,
    /// A bit set of indices into [`FLAGS`].
    pub flags: u8,
    /// The function's index in the Lua registry.
    pub(crate) place: i32,
}

impl Function {
    /// Returns an estimate of the memory for the function's metadata and for finding it by name.
    pub fn memory(&self) -> usize {
        384 + 3 * self.name.len() + self.description.as_ref().map_or(0, Vec::len)
    }
}

/// The state of a library that is being loaded.
#[derive(Debug, Default)]
pub(crate) struct Loading {
    pub functions: Vec<Function>,
    /// The memory that `functions` will take outside Lua's heap.
    pub bytes: usize,
    pub steps: u32,
    /// A callback that reports whether loading has timed out. The pointer is valid only during the
    /// load.
    pub is_late: Option<NonNull<dyn FnMut() -> bool>>,
}

/// Implements `server.register_function`.
pub(crate) fn register(lua: Stack) -> Returned {
    let refuse = |text: &str| {
        push_error(lua, text.as_bytes());
        Raise
    };
    // SAFETY: no other borrow of the shared state is live.
    let shared = unsafe { &mut *Shared::of(lua.0) };
    if shared.loading.is_none() {
        return Err(refuse(
            "server.register_function can only be called on FUNCTION LOAD command",
        ));
    }
    let mut function = match lua.top() {
        1 => read_named(lua),
        2 => read_positional(lua),
        _ => Err("wrong number of arguments to server.register_function"),
    }
    .map_err(refuse)?;
    // The callback is on top of the stack.
    function.place = shared.places.take();
    lua.set_element(REGISTRY, function.place);
    if let Some(loading) = &mut shared.loading {
        loading.bytes += function.memory();
        let bytes = loading.bytes;
        loading.functions.push(function);
        lua.require(lua.has_room(bytes))?;
    }
    Ok(0)
}

fn read_positional(lua: Stack) -> Result<Function, &'static str> {
    let name = lua
        .text(1)
        .ok_or("first argument to server.register_function must be a string")?;
    let name = name.to_vec();
    if lua.kind(2) != Type::Function {
        return Err("second argument to server.register_function must be a function");
    }
    Ok(Function {
        name,
        description: None,
        flags: 0,
        place: 0,
    })
}

fn read_named(lua: Stack) -> Result<Function, &'static str> {
    if lua.kind(1) != Type::Table {
        return Err(
            "calling server.register_function with a single argument is only applicable to Lua table (representing named arguments).",
        );
    }
    let (mut name, mut description, mut flags, mut has_callback) = (None, None, 0, false);
    // Reserve stack index 2 for the callback, below the iteration key and value.
    lua.push_nil();
    lua.push_nil();
    while lua.next(1) {
        let key = match lua.kind(-2) {
            Type::String => lua.text(-2).unwrap_or_default().to_ascii_lowercase(),
            Type::Number => Vec::new(),
            _ => {
                return Err("named argument key given to server.register_function is not a string");
            }
        };
        match &key[..] {
            b"function_name" => {
                let text = lua.text(-1);
                let text = text.ok_or(
                    "function_name argument given to server.register_function must be a string",
                )?;
                name = Some(text.to_vec());
            }
            b"description" => {
                let text = lua.text(-1);
                let text = text.ok_or(
                    "description argument given to server.register_function must be a string",
                )?;
                description = Some(text.to_vec());
            }
            b"callback" => {
                if lua.kind(-1) != Type::Function {
                    return Err(
                        "callback argument given to server.register_function must be a function",
                    );
                }
                has_callback = true;
                lua.copy(-1);
                lua.replace(2);
            }
            b"flags" => {
                if lua.kind(-1) != Type::Table {
                    return Err(
                        "flags argument to server.register_function must be a table representing function flags",
                    );
                }
                flags = read_flags(lua).ok_or("unknown flag given")?;
            }
            _ => return Err("unknown argument given to server.register_function"),
        }
        lua.pop(1);
    }
    let name = name.ok_or("server.register_function must get a function name argument")?;
    if !has_callback {
        return Err("server.register_function must get a callback argument");
    }
    Ok(Function {
        name,
        description,
        flags,
        place: 0,
    })
}

/// Parses the flag names in the table on top of the stack.
fn read_flags(lua: Stack) -> Option<u8> {
    let mut flags = 0;
    for i in 1.. {
        lua.get_element(-1, i);
        if lua.kind(-1) == Type::Nil {
            lua.pop(1);
            break;
        }
        let text = lua.text(-1)?;
        flags |= flag(text)?;
        lua.pop(1);
    }
    Some(flags)
}

/// Returns the bit for the flag `name`.
pub fn flag(name: &[u8]) -> Option<u8> {
    let at = FLAGS
        .iter()
        .position(|known| known.as_bytes().eq_ignore_ascii_case(name));
    at.map(|at| 1 << at)
}
