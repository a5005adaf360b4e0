//! Builds Lua 5.1 from the sources in the `lua-src` crate, with the patches below.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Source patches as `(file, old text, new text)`. The old text must occur exactly once.
const CHANGES: [(&str, &str, &str); 6] = [
    // A collector step of bounded length. `LUA_GCSTEP` also pays all debt that large allocations
    // have left, which can take a whole cycle. See `src/memory.rs`.
    (
        "lgc.c",
        "void luaC_fullgc (lua_State *L) {",
        "int holdfast_gc_step (lua_State *L) {
  global_State *g = G(L);
  g->gcdept = 0;
  g->GCthreshold = g->totalbytes;
  luaC_step(L);
  return g->gcstate == GCSpause;
}

void luaC_fullgc (lua_State *L) {",
    ),
    // Stock Lua hashes at most 31 bytes of a long string. Strings that differ only in other bytes
    // would share one hash chain, making each insertion linear. See `src/hash.rs`.
    (
        "lstring.c",
        "size_t step = (l>>5)+1;",
        "extern unsigned int holdfast_hash (const char *, size_t);
  size_t step = l < 32 ? 1 : (h = holdfast_hash(str, l), l + 1);",
    ),
    // Do not propagate an error in a finalizer to whichever code happened to trigger the
    // collection.
    (
        "lgc.c",
        "luaD_call(L, L->top - 2, 0);",
        "if (lua_pcall(L, 1, 0, 0) != 0) lua_pop(L, 1);",
    ),
    // C leaves the conversion of an out-of-range number undefined. Give every CPU the results of
    // x86-64: on arm64, `string.format("%x", -1)` would return "0".
    (
        "luaconf.h",
        "((i)=(lua_Integer)(d))",
        "((i) = (d) >= -0x1p63 && (d) < 0x1p63 ? (lua_Integer)(d) : LONG_MIN)",
    ),
    (
        "lstrlib.c",
        "(LUA_INTFRM_T)luaL_checknumber(L, arg)",
        "(LUA_INTFRM_T)luaL_checkinteger(L, arg)",
    ),
    (
        "lstrlib.c",
        "sprintf(buff, form, (unsigned LUA_INTFRM_T)luaL_checknumber(L, arg));",
        "lua_Number n = luaL_checknumber(L, arg);
  sprintf(buff, form, n >= 0x1p64 ? 0 : n >= 0 ? (unsigned long)n : lua_tointeger(L, arg));",
    ),
];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let out = env::var_os("OUT_DIR").expect("Cargo sets it");
    let sources = copy_sources(Path::new(&out));
    for (file, from, to) in CHANGES {
        let path = sources.join(file);
        let text = fs::read_to_string(&path).expect("a source of Lua");
        let count = text.matches(from).count();
        assert!(
            count == 1,
            "Lua source file {file} contains `{from}` {count} times, expected once"
        );
        fs::write(&path, text.replace(from, to)).expect("room for the sources of Lua");
    }
    let files = fs::read_dir(&sources).expect("the sources of Lua");
    let mut files: Vec<_> = files.flatten().map(|file| file.path()).collect();
    files.retain(|file| file.extension().is_some_and(|kind| kind == "c"));
    files.sort();
    cc::Build::new()
        .define("LUA_USE_LINUX", None)
        // With a fused multiply-add, as on arm64, `1 % 0.1` would be negative.
        .flag("-ffp-contract=off")
        .flags(env::var_os("CARGO_CFG_ASAN").map(|_| "-fsanitize=address"))
        .include(&sources)
        .warnings(false)
        .files(files)
        .compile("lua5.1");
}

/// Copies the Lua sources into `out` and returns their directory.
///
/// `lua-src` does not expose its source path, but for Emscripten it copies the sources before
/// compiling. The target named here is invalid, so only the copy succeeds.
fn copy_sources(out: &Path) -> PathBuf {
    let built = lua_src::Build::new()
        .out_dir(out)
        .target("emscripten")
        .try_build(lua_src::Lua51);
    let copy = out.join("cpp_source");
    assert!(
        copy.join("lua.h").exists(),
        "Lua sources not found: {built:?}"
    );
    // Remove the `extern "C"` wrappers that `lua-src` added for C++.
    for header in ["lauxlib.h", "lua.h", "lualib.h"] {
        let path = copy.join(header);
        let text = fs::read_to_string(&path).expect("a header of Lua");
        let text = text.strip_prefix("extern \"C\" {\n");
        let text = text.and_then(|text| text.strip_suffix("\n}"));
        fs::write(&path, text.expect("a header for C++")).expect("room for the sources of Lua");
    }
    copy
}
