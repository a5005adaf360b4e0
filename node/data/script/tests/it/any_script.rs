//! Tests that no script can crash the process or change the environment of the next script.

use holdfast_resp::Proto;
use holdfast_script::{Call, Called, Interpreter, Interrupt, LogLevel, Options, Progress, Server};
use proptest::prelude::*;

/// A server that echoes every command and kills long-running scripts.
struct Echo(u32);

impl Server for Echo {
    fn call(&mut self, argv: &[&[u8]], _: Call, out: &mut Vec<u8>) -> Result<Called, String> {
        holdfast_resp::write::array(out, argv.len());
        argv.iter()
            .for_each(|word| holdfast_resp::write::bulk(out, word));
        Ok(Called::Answered)
    }

    fn may_execute(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn clock(&mut self) -> f64 {
        0.0
    }

    fn interrupt(&mut self) -> Interrupt {
        self.0 += 1;
        if self.0 > 20 {
            Interrupt::Kill
        } else {
            Interrupt::Continue
        }
    }
}

/// Generates Lua tokens, which form valid scripts more often than random characters do.
fn part() -> impl Strategy<Value = String> {
    const WORDS: &[&str] = &[
        "local a",
        "a",
        "=",
        "{}",
        "{1, 'x', a}",
        "(",
        ")",
        ",",
        ";",
        "\\n",
        "return",
        "function(...)",
        "end",
        "if a then",
        "while true do",
        "for k, v in pairs(a) do",
        "for i = 1, 10 do",
        "_G",
        "server",
        "string",
        "table",
        "math",
        "cjson",
        "cmsgpack",
        "struct",
        "bit",
        "coroutine.wrap",
        "coroutine.yield",
        "pcall",
        "xpcall",
        "error",
        "setmetatable",
        "getmetatable",
        "rawset",
        "rawget",
        "next",
        "unpack",
        "select",
        "loadstring",
        "load",
        "tostring",
        "tonumber",
        "collectgarbage",
        ".call",
        ".pcall",
        ".encode",
        ".decode",
        ".pack",
        ".unpack",
        ".format",
        ".rep",
        ".gsub",
        ".find",
        ".insert",
        ".sort",
        ".concat",
        ".__index",
        ".__newindex",
        "'%s%d%q'",
        "'(.-)%1'",
        "'!8>I4s'",
        "-1",
        "2^53",
        "1e308",
        "0/0",
        "nil",
        "true",
        "#a",
        "..",
        "+",
        "[1]",
        "['x']",
        "'\\0'",
        "KEYS",
        "ARGV",
        "...",
    ];
    prop_oneof![
        8 => prop::sample::select(WORDS).prop_map(String::from),
        1 => "[ -~]{1,4}",
    ]
}

fn run(lua: &mut Interpreter, code: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let Ok(script) = lua.compile(code) else {
        return out;
    };
    let progress = lua.start(&script, &[b"k"], &[b"a"], &mut Echo(0));
    assert_eq!(progress, Progress::Done);
    lua.finish(Proto::Resp3, &mut (&mut out).into());
    lua.forget(script);
    out
}

/// A script that lists every name in the shared environment with its value.
const CHECK: &[u8] = b"
    local names = {}
    local strings = getmetatable('')
    for place, t in pairs({
      _G = _G, server = server, redis = redis, string = string, table = table, math = math, os = os, bit = bit,
      coroutine = coroutine, cjson = cjson, cmsgpack = cmsgpack, struct = struct, strings = strings,
    }) do
      for name, value in pairs(t) do
        -- These two are made for each script.
        if name ~= 'KEYS' and name ~= 'ARGV' then
          names[#names + 1] = place .. '.' .. tostring(name) .. '=' .. tostring(value)
        end
      end
      names[#names + 1] = place .. tostring(getmetatable(t))
    end
    table.sort(names)
    local kept = {#KEYS, #ARGV, KEYS[1], ARGV[1], server.call('x')[1]}
    return cjson.encode({names, kept, 1.23456789}) .. ('x'):upper()";

fn interpreter() -> Interpreter {
    Interpreter::new(&Options {
        for_functions: false,
        allows_insecure: false,
        memory_bytes_max: 32 << 20,
        seed: 1,
        redis_version: "7.2.4".into(),
        valkey_version: "9.1.2".into(),
        server_name: "valkey".into(),
    })
}

/// Runs [`CHECK`], asserts that it completed, and returns its output split at commas.
fn found(lua: &mut Interpreter) -> Vec<String> {
    let found = String::from_utf8(run(lua, CHECK)).expect("text");
    let end = r#",[1,1,"k","a","x"],1.23456789]X"#;
    assert!(found.trim_end().ends_with(end), "{found}");
    assert!(found.matches("=function: ").count() > 100, "{found}");
    found.split(',').map(String::from).collect()
}

/// Returns the entries that were added or removed since `before`.
fn changed(lua: &mut Interpreter, before: &[String]) -> Vec<String> {
    let now = found(lua);
    if now == before {
        return Vec::new();
    }
    let gone = before.iter().filter(|part| !now.contains(part));
    let new = now.iter().filter(|part| !before.contains(part));
    gone.chain(new).cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn random_scripts_leave_the_environment_unchanged(parts in prop::collection::vec(part(), 1..40)) {
        thread_local!(static LUA: std::cell::RefCell<(Interpreter, Vec<String>)> = std::cell::RefCell::new({
            let mut lua = interpreter();
            let before = found(&mut lua);
            (lua, before)
        }));
        LUA.with_borrow_mut(|(lua, before)| {
            run(lua, parts.join(" ").as_bytes());
            prop_assert_eq!(changed(lua, before), Vec::<String>::new());
            Ok(())
        })?;
    }
}

/// No script's write to a shared table may persist. Random scripts rarely get this far, so this
/// test tries every kind of write on every shared table.
#[test]
fn writes_to_shared_tables_do_not_persist() {
    const TABLES: &[&str] = &[
        "_G",
        "server",
        "redis",
        "string",
        "table",
        "math",
        "os",
        "bit",
        "coroutine",
        "cjson",
        "cmsgpack",
        "struct",
        "getmetatable('')",
        "getmetatable('').__index",
        "getmetatable(_G)",
        "getmetatable(server)",
        "KEYS",
        "ARGV",
    ];
    const ATTEMPTS: &[&str] = &[
        "T.new = 1",
        "T[1] = 1",
        "rawset(T, 'new', 1)",
        "setmetatable(T, nil)",
        "setmetatable(T, {__index = function() return 1 end})",
        "getmetatable(T).__index = nil",
        "getmetatable(T).__newindex = nil",
        "table.insert(T, 1)",
        "table.remove(T)",
        "table.sort(T, function() return true end)",
        "for name in pairs(T) do T[name] = nil end",
        "for name in pairs(T) do rawset(T, name, nil) end",
        "for name, value in pairs(T) do T[name] = function() return value end end",
        "local name = next(T) T[name] = 1",
    ];
    const SETTINGS: &str = "
        server.setresp(3)
        server.set_repl(server.REPL_NONE)
        cjson.encode_number_precision(3)
        cjson.encode_keep_buffer(false)
        cjson.encode_max_depth(1)
        cjson.decode_max_depth(1)
        cjson.encode_sparse_array(true, 1, 1)
        cjson.encode_invalid_numbers(true)
        cjson.decode_invalid_numbers(true)
        KEYS[1], ARGV[1] = nil, nil
        return 'done'";
    let mut lua = interpreter();
    let before = found(&mut lua);
    for table in TABLES {
        for attempt in ATTEMPTS {
            // Run each attempt as its own script, so that a rejected one does not prevent the
            // others.
            let code = attempt.replace('T', "t");
            let code = format!("local t = {table} pcall(function() {code} end) return 'done'");
            let reply = run(&mut lua, code.as_bytes());
            assert!(reply.ends_with(b"done\r\n"), "{code}");
            assert!(changed(&mut lua, &before).is_empty(), "{code}");
        }
    }
    for line in SETTINGS.lines() {
        let reply = run(&mut lua, line.as_bytes());
        assert!(!reply.starts_with(b"-"), "{line}");
        assert!(changed(&mut lua, &before).is_empty(), "{line}");
    }
}
