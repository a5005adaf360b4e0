//! The libraries that Valkey adds to Lua's own.

pub(crate) mod bit;
pub(crate) mod json;
pub(crate) mod msgpack;
pub(crate) mod packed;

use crate::lua::Stack;

/// Adds them to the table of globals, which is on top.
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
