//! The libraries that Valkey provides in addition to Lua's standard ones.

pub(crate) mod bit;
pub(crate) mod json;
pub(crate) mod msgpack;
pub(crate) mod packed;

use crate::lua::Stack;

/// Adds the libraries to the globals table, which must be on top of the stack.
pub(crate) fn add(lua: Stack) {
    bit::push(lua);
    lua.set(-2, "bit");
    json::push(lua, 0);
    lua.set(-2, "cjson");
    msgpack::push(lua);
    lua.set(-2, "cmsgpack");
    packed::push(lua);
    lua.set(-2, "struct");
}
