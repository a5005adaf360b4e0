//! Tests that run scripts against a fake server with a few commands.

use holdfast_resp::{Proto, write};
use holdfast_script::{Call, Called, Interpreter, Interrupt, LogLevel, Options, Progress, Server};

#[derive(Default)]
struct Fake {
    called: Vec<String>,
    logged: Vec<String>,
    /// The responses to interrupt checks, used from last to first.
    interrupts: Vec<Interrupt>,
    asked: usize,
    /// The debugger commands, used from last to first.
    commands: Vec<&'static str>,
}

impl Server for Fake {
    fn call(&mut self, argv: &[&[u8]], call: Call, out: &mut Vec<u8>) -> Result<Called, String> {
        let words: Vec<_> = argv
            .iter()
            .map(|word| String::from_utf8_lossy(word))
            .collect();
        self.called.push(words.join(" "));
        let proto = if call.resp3 {
            Proto::Resp3
        } else {
            Proto::Resp2
        };
        match &words[0].to_ascii_lowercase()[..] {
            "get" => write::bulk(out, b"value"),
            "large" => write::bulk(out, &vec![b'x'; 5 << 20]),
            "many" => {
                write::array(out, 50_000);
                (0..50_000).for_each(|_| write::ok(out));
            }
            "missing" => write::null(out, proto),
            "ok" => write::ok(out),
            "fail" => write::error(out, b"WRONGTYPE that is wrong"),
            "refused" => return Err("This Valkey command is not allowed from script".into()),
            "map" => {
                write::map(out, proto, 1);
                write::bulk(out, b"a");
                write::int(out, 1);
            }
            "double" => write::double(out, proto, 1.5),
            "list" => {
                write::array(out, 3);
                write::int(out, 1);
                write::null(out, proto);
                write::bulk(out, b"x");
            }
            _ => return Err("Unknown command called from script".into()),
        }
        Ok(Called::Answered)
    }

    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool> {
        (argv[0] != b"nothing").then(|| argv[0] == b"get")
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        self.logged.push(format!("{level:?} {text}"));
    }

    fn clock(&mut self) -> f64 {
        1.25
    }

    fn interrupt(&mut self) -> Interrupt {
        self.asked += 1;
        self.interrupts.pop().unwrap_or(Interrupt::Continue)
    }

    fn next_command(&mut self) -> Option<Vec<Vec<u8>>> {
        let words = self.commands.pop().unwrap_or_default().split_whitespace();
        Some(words.map(|word| word.as_bytes().to_vec()).collect())
    }
}

fn options(for_functions: bool) -> Options {
    Options {
        for_functions,
        allows_insecure: false,
        memory_bytes_max: 64 << 20,
        seed: 1,
        redis_version: "7.2.4".into(),
        valkey_version: "9.1.2".into(),
        server_name: "valkey".into(),
    }
}

struct Test {
    lua: Interpreter,
    server: Fake,
}

impl Test {
    fn new() -> Test {
        Test {
            lua: Interpreter::new(&options(false)),
            server: Fake::default(),
        }
    }

    /// Runs a script to completion with the keys `k1` and `k2` and the argument `a1`.
    fn raw(&mut self, code: &str) -> String {
        let script = match self.lua.compile(code.as_bytes()) {
            Ok(script) => script,
            Err(error) => return format!("! {error}"),
        };
        let keys: [&[u8]; 2] = [b"k1", b"k2"];
        let mut progress = self.lua.start(&script, &keys, &[b"a1"], &mut self.server);
        while progress == Progress::Suspended {
            progress = self.lua.resume(&mut self.server);
        }
        let mut out = Vec::new();
        self.lua.finish(Proto::Resp2, &mut (&mut out).into());
        self.lua.forget(script);
        String::from_utf8_lossy(&out).replace("\r\n", "|")
    }

    /// Runs a script and returns its result as text.
    fn text(&mut self, code: &str) -> String {
        let reply = self.raw(code);
        match reply.split_once('|') {
            Some((head, text)) if head.starts_with('$') => text.trim_end_matches('|').into(),
            _ => reply,
        }
    }
}

#[test]
fn values_become_replies_and_back() {
    let mut t = Test::new();
    for (code, reply) in [
        ("return 'a'", "$1|a|"),
        ("return 3.99", ":3|"),
        ("return true", ":1|"),
        ("return false", "$-1|"),
        ("return nil", "$-1|"),
        ("return {1, 'b', nil, 4}", "*2|:1|$1|b|"),
        ("return {ok = 'fine\\n'}", "+fine |"),
        ("return {err = 'MY error'}", "-MY error|"),
        ("return server.error_reply('MY error')", "-MY error|"),
        ("return server.error_reply('-MY error')", "-MY error|"),
        ("return server.status_reply('x')", "+x|"),
        ("return {double = 1.5}", "$3|1.5|"),
        ("return {map = {a = 1}}", "*2|$1|a|:1|"),
        (
            "return {KEYS[1], KEYS[2], ARGV[1], #KEYS}",
            "*4|$2|k1|$2|k2|$2|a1|:2|",
        ),
        ("return server.call('get', 'x')", "$5|value|"),
        ("return redis.call('missing') == false", ":1|"),
        ("return redis.call('ok').ok", "$2|OK|"),
        ("return redis.call('list')", "*3|:1|$-1|$1|x|"),
        ("server.setresp(3) return server.call('map').map.a", ":1|"),
        (
            "server.setresp(3) return server.call('double').double * 2",
            ":3|",
        ),
        (
            "return server.sha1hex('')",
            "$40|da39a3ee5e6b4b0d3255bfef95601890afd80709|",
        ),
        ("return server.VALKEY_VERSION_NUM", ":590082|"),
        ("return server.acl_check_cmd('set')", "$-1|"),
        ("return os.clock()", ":1|"),
    ] {
        assert_eq!(t.raw(code), reply, "{code}");
    }
    t.server.called.clear();
    t.raw("redis.call('get', 1, 1.5, -0.0, 1e100)");
    assert_eq!(t.server.called, ["get 1 1.5 0 1e+100"]);
    t.raw("server.log(server.LOG_WARNING, 'a', 'b')");
    assert_eq!(t.server.logged, ["Warning a b"]);
}

#[test]
fn errors_include_their_location() {
    let mut t = Test::new();
    for (code, reply) in [
        (
            "return x",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'x' script: on @user_script:1.|",
        ),
        (
            "\n\nerror('bad')",
            "-ERR user_script:3: bad script: on @user_script:3.|",
        ),
        (
            "return server.call('fail')",
            "-WRONGTYPE that is wrong script: on @user_script:1.|",
        ),
        ("return server.pcall('fail')", "-WRONGTYPE that is wrong|"),
        (
            "return server.pcall('fail').err",
            "$23|WRONGTYPE that is wrong|",
        ),
        (
            "server.call('refused')",
            "-ERR This Valkey command is not allowed from script script: on @user_script:1.|",
        ),
        (
            "server.call()",
            "-ERR Please specify at least one argument for this call script: on @user_script:1.|",
        ),
        (
            "server.call({})",
            "-ERR Command arguments must be strings or integers script: on @user_script:1.|",
        ),
        (
            "local ok, e = pcall(server.call, 'fail') return e",
            "$23|WRONGTYPE that is wrong|",
        ),
        (
            "return 1 +",
            "! user_script:1: unexpected symbol near '<eof>'",
        ),
        (
            "return ('x'):rep(1e9)",
            "-ERR Error running script, not enough memory|",
        ),
    ] {
        assert_eq!(t.raw(code), reply, "{code}");
    }
}

#[test]
fn nothing_can_be_changed_for_other_scripts() {
    let mut t = Test::new();
    for code in [
        "x = 1",
        "_G.x = 1",
        "server.call = nil",
        "string.format = nil",
        "getmetatable('').__index = nil",
        "getmetatable('').__index.len = nil",
        "getmetatable(_G).__index = nil",
        "setmetatable(_G, {})",
        "setmetatable(redis, nil)",
        "rawset(_G, 'x', 1)",
        "rawset(math, 'pi', 3)",
        "table.insert(server, 1)",
        "table.remove(server)",
        "table.sort(server)",
        "for _, t in pairs({_G = _G, s = string}) do t.x = 1 end",
        "local _, t = pairs(redis) t.call = nil",
        "local s = next({string}) string.x = s",
        "cjson.null = 1",
    ] {
        let reply = t.raw(code);
        assert!(
            reply.contains("Attempt to modify a readonly table"),
            "{code}: {reply}"
        );
    }
    for code in [
        "return debug",
        "return dofile",
        "return loadfile",
        "return print",
        "return newproxy",
        "return setfenv",
        "return getfenv",
        "return require",
        "return module",
        "return package",
        "return io",
    ] {
        assert!(
            t.raw(code).contains("nonexistent global variable"),
            "{code}"
        );
    }
    for (code, text) in [
        ("return tostring(os.execute)", "nil"),
        ("return tostring(redis.nothing)", "nil"),
        ("error(redis)", ""),
        (
            "return tostring(redis.source) .. tostring(redis.err)",
            "nilnil",
        ),
        ("return type(redis.call)", "function"),
        ("return tostring(next(redis) ~= nil)", "true"),
        (
            "local n = 0 for k in pairs(bit) do n = n + 1 end return tostring(n)",
            "12",
        ),
        ("return tostring(rawget(_G, 'nothing'))", "nil"),
        ("return type(rawget(string, 'len'))", "function"),
        ("return ('x'):upper() .. string.lower('Y')", "Xy"),
        ("KEYS[1] = 'mine' return KEYS[1]", "mine"),
        (
            "cjson.encode_number_precision(3) return cjson.encode(1.23456)",
            "1.23",
        ),
        ("return cjson.encode(1.23456)", "1.23456"),
    ] {
        let found = t.text(code);
        assert!(found == text || text.is_empty(), "{code}: {found}");
    }
}

#[test]
fn known_vulnerabilities_are_fixed() {
    let mut t = Test::new();
    // CVE-2025-49844: collect garbage while only the parser references the chunk name.
    let code = "
        local made = {}
        for i = 1, 200 do
          made[i % 7] = loadstring('local a = {} return function() return a end', ('n'):rep(100) .. i)
          collectgarbage('step')
        end
        return 'alive'";
    assert_eq!(t.text(code), "alive");
    assert!(
        t.raw("return loadstring('return 1', 'a\\0b')")
            .contains("zero")
    );
    // CVE-2025-46817
    for code in [
        "return unpack({}, 0, 2^31 - 1)",
        "return unpack({}, -2^31, 2^31 - 1)",
        "return unpack({}, 1, 1e8)",
    ] {
        assert!(t.raw(code).contains("too many results to unpack"), "{code}");
    }
    assert_eq!(t.raw("return {unpack({1, 2, 3}, 2)}"), "*2|:2|:3|");
    // CVE-2025-46818 is covered by the test of read-only tables. Bytecode must be parsed as source
    // text.
    assert_eq!(
        t.text("local f, e = loadstring(string.dump(function() end)) return tostring(f)"),
        "nil"
    );
    assert_eq!(
        t.text(
            "local n = 0 return load(function() n = n + 1 return ({'return ', \"'x'\"})[n] end)()"
        ),
        "x"
    );
    let deep = "local s = ('a?'):rep(100000) return (('a'):rep(100000)):match(s)";
    assert!(t.raw(deep).contains("pattern too complex"));
    let plain = "return (''):match(('a*'):rep(1e6), 1, true)";
    assert!(t.raw(plain).contains("pattern too complex"));
    assert_eq!(
        t.raw("return #((('a'):rep(4000)):match(('a?'):rep(4000)))"),
        ":4000|"
    );
    let handler =
        "for i = 1, 1e5 do __server__err__handler() end return type(__server__err__handler())";
    assert_eq!(t.text(handler), "table");
    assert_eq!(
        t.raw("return (('a-'):rep(9000)):find(('a-'):rep(8000), 1, true)"),
        ":1|"
    );
    let nested = "local f f = function(n) return (('x'):gsub('x', function() return f(n + 1) end)) end return f(1)";
    assert!(t.raw(nested).contains("stack overflow"));
    assert!(
        t.raw("local t = {} t[1] = t return t")
            .starts_with("*1|*1|")
    );
}

/// Interning many equal-length strings that differ in only a few bytes must not take quadratic
/// time.
#[test]
fn similar_strings_are_interned_quickly() {
    let mut t = Test::new();
    let code = "
        local x, y, all = ('x'):rep(500), ('y'):rep(500), {}
        for i = 1, 50000 do all[i] = x .. string.format('%06d', i) .. y end
        return #all";
    assert_eq!(t.raw(code), ":50000|");
}

/// Garbage left by one script must not make the next one run out of memory.
#[test]
fn garbage_is_collected_between_scripts() {
    let mut t = Test::new();
    let code = "
        local s, keep = ('x'):rep(1e7), {}
        for i = 1, 1e6 do
          if not pcall(function() keep[i] = s .. i end) then return i end
        end";
    t.raw(code);
    for _ in 0..20 {
        assert_eq!(t.raw("return {(('y'):rep(1e5)):len()}"), "*1|:100000|");
    }
}

#[test]
fn scripts_fail_before_they_exhaust_the_process() {
    const ROOM: usize = 4 << 20;
    let mut t = Test::new();
    for code in [
        "s:rep(100)",
        "for i = 1, 1e6 do t[i] = {} end",
        "cjson.encode(t)",
        "cjson.encode(('\\1'):rep(6e5))",
        "cmsgpack.pack(t)",
        "struct.pack(('s'):rep(#t), unpack(t))",
        "cjson.decode('[' .. ('[],'):rep(1e5) .. '1]')",
        "cmsgpack.unpack('\\221\\0\\2\\0\\0' .. ('\\144'):rep(2^17))",
        "redis.call('large')",
        "redis.call('many')",
        "redis.call('ok', unpack(t))",
        "redis.log(0, unpack(t))",
        "error(s:rep(8))",
        "for i = 1, 3e4 do t[i] = 0 end for i = 1, 3e4 do t[i] = redis.status_reply('a') end",
    ] {
        t.lua.lift_memory_limit();
        t.lua.limit_memory(ROOM as u64);
        let start = "local s, t = ('x'):rep(1e5), {} for i = 1, 100 do t[i] = s end";
        let reply = t.raw(&format!("{start} {code}"));
        assert!(reply.contains("not enough memory"), "{code}: {reply:.99}");
        assert!(t.lua.memory() < ROOM, "{code}");
        assert_eq!(t.raw("return 1"), ":1|");
    }
}

#[test]
fn decoding_a_long_json_string_needs_room_for_its_buffers() {
    for (len, expected) in [(300_000, ":300000"), (900_000, "not enough memory")] {
        let mut t = Test::new();
        t.lua.limit_memory(4 << 20);
        let script = t.lua.compile(b"return #cjson.decode(ARGV[1])").unwrap();
        let text = format!("\"{}\"", "x".repeat(len));
        let progress = t.lua.start(&script, &[], &[text.as_bytes()], &mut t.server);
        assert!(progress != Progress::Suspended);
        let mut out = Vec::new();
        t.lua.finish(Proto::Resp2, &mut (&mut out).into());
        let reply = String::from_utf8_lossy(&out);
        assert!(reply.contains(expected), "{len}: {reply}");
    }
}

#[test]
fn garbage_does_not_count_against_the_script_that_made_it() {
    let mut t = Test::new();
    t.lua.limit_memory(16 << 20);
    let code = "
        local s, kept = ('x'):rep(5e5), {}
        for i = 1, 2e4 do kept[i] = {} end
        for i = 1, 100 do local garbage = s .. i end
        return redis.call('ok')";
    assert_eq!(t.raw(code), "+OK|");
}

/// A failing finalizer must not affect later scripts. With `lua-enable-insecure-api`, the collector
/// can call script finalizers even while no script is running.
#[test]
fn failing_finalizers_are_harmless() {
    let mut t = Test::new();
    t.lua = Interpreter::new(&Options {
        allows_insecure: true,
        ..options(false)
    });
    let code = "
        for i = 1, 200 do
          getmetatable(newproxy(true)).__gc = function() server.call('get') error('x') end
        end
        return 1";
    for _ in 0..120 {
        t.raw(code);
    }
    assert_eq!(t.raw("return {1, 2}"), "*2|:1|:2|");
}

/// A script made of few but expensive instructions must still be suspendable and killable.
#[test]
fn expensive_native_calls_trigger_interrupt_checks() {
    let mut t = Test::new();
    t.server.interrupts = vec![Interrupt::Kill];
    for call in ["server.sha1hex(s)", "cjson.encode(s)", "cmsgpack.pack(s)"] {
        t.server.interrupts = vec![Interrupt::Suspend, Interrupt::Kill];
        let code = format!("local s = ('x'):rep(1e6) for i = 1, 100 do {call} end return 'done'");
        assert!(t.raw(&code).contains("Script killed by user"), "{call}");
    }
    assert_eq!(t.raw("return #(''):rep(2^31 - 1)"), ":0|");
    assert!(t.raw("return ('x'):rep(1e10)").contains("too large"));
}

#[test]
fn long_scripts_are_suspended_and_killed() {
    let mut t = Test::new();
    let long = "for i = 1, 1e6 do end server.call('get') return 'done'";
    t.server.interrupts = vec![Interrupt::Continue, Interrupt::Suspend, Interrupt::Suspend];
    assert_eq!(t.text(long), "done");
    assert!(t.server.asked > 5, "{}", t.server.asked);
    t.server.interrupts = vec![Interrupt::Kill];
    assert_eq!(
        t.raw("while true do pcall(function() while true do end end) end"),
        "-ERR Script killed by user with SCRIPT KILL. script: on @user_script:1.|"
    );
    t.server.interrupts = vec![Interrupt::Kill];
    let resumes = "
        local create, resume = coroutine.create, coroutine.resume
        local function a() while true do end end
        local function b() while true do resume(create(a)) end end
        while true do resume(create(b)) end";
    assert!(t.raw(resumes).contains("Script killed by user"));
    assert_eq!(t.text("return 'next'"), "next");

    // Drop the interpreter while a script is still suspended.
    t.server.interrupts = vec![Interrupt::Suspend];
    let script = t.lua.compile(b"while true do end").expect("good code");
    let progress = t.lua.start(&script, &[], &[], &mut t.server);
    assert_eq!(
        (progress, t.lua.is_suspended()),
        (Progress::Suspended, true)
    );
    drop(t);
}

#[test]
fn libraries_register_functions_and_no_more() {
    let mut lua = Interpreter::new(&options(true));
    let mut server = Fake::default();
    let good = b"
        local function add(keys, args) return #keys + args[1] end
        server.register_function('add', add)
        redis.register_function{function_name = 'ro', callback = function() return redis.call('get') end,
                                flags = {'no-writes'}, description = 'reads'}";
    let functions = lua
        .load_library(good, &mut || false)
        .expect("a good library");
    let names: Vec<_> = functions
        .iter()
        .map(|f| String::from_utf8_lossy(&f.name))
        .collect();
    assert_eq!(names, ["add", "ro"]);
    assert_eq!((functions[0].flags, functions[1].flags), (0, 1));
    let mut run = |function, args: &[&[u8]]| {
        let progress = lua.start_function(function, &[b"k"], args, &mut server);
        assert_eq!(progress, Progress::Done);
        let mut out = Vec::new();
        lua.finish(Proto::Resp2, &mut (&mut out).into());
        String::from_utf8_lossy(&out).replace("\r\n", "|")
    };
    assert_eq!(run(&functions[0], &[b"4"]), ":5|");
    assert_eq!(run(&functions[1], &[]), "$5|value|");
    for (code, error) in [
        ("x = 1", "Attempt to modify a readonly table"),
        ("return math.random()", "nonexistent global variable 'math'"),
        ("redis.call('get')", "nonexistent global variable 'call'"),
        (
            "redis.register_function('a')",
            "only applicable to Lua table",
        ),
        ("redis.register_function('a', 1)", "must be a function"),
        (
            "redis.register_function{function_name = 'a', callback = function() end, flags = {'x'}}",
            "unknown flag given",
        ),
        (
            "redis.register_function{callback = function() end}",
            "must get a function name argument",
        ),
        ("while true do end", "FUNCTION LOAD timeout"),
        ("return 1 +", "Error compiling function"),
    ] {
        let found = lua
            .load_library(code.as_bytes(), &mut || false)
            .expect_err(code);
        assert!(found.contains(error), "{code}: {found}");
    }
    // Few instructions, each of which copies a large string.
    let code = b"local s, t = ('x'):rep(1e6) for i = 1, 1e8 do t = s .. i end";
    let mut asked = 0;
    let mut is_late = || {
        asked += 1;
        asked > 3
    };
    let found = lua.load_library(code, &mut is_late).expect_err("late");
    assert!(found.contains("FUNCTION LOAD timeout"), "{found}");
}

/// A string search must be interruptible, because it is a single Lua instruction that could take
/// minutes or years.
#[test]
fn a_search_can_be_interrupted() {
    let mut t = Test::new();
    for code in [
        "return (('a'):rep(200)):find(('a-'):rep(20) .. 'b')",
        "return (('a'):rep(1e6)):find(('a*'):rep(9) .. 'b')",
        "return (('('):rep(1e6)):gsub('%b()', '')",
        "return (('a'):rep(4e6)):find(('a'):rep(2e6) .. 'b', 1, true)",
    ] {
        t.server.interrupts = vec![Interrupt::Kill, Interrupt::Suspend, Interrupt::Continue];
        let reply = t.raw(code);
        assert!(reply.contains("Script killed by user"), "{code}: {reply}");
    }
    assert_eq!(t.raw("return (('ab'):rep(1e5)):find('b$')"), ":200000|");
    let mut lua = Interpreter::new(&options(true));
    let code = b"local at = (('a'):rep(200)):find(('a-'):rep(20) .. 'b')";
    let found = lua.load_library(code, &mut || true).expect_err("late");
    assert!(found.contains("FUNCTION LOAD timeout"), "{found}");
}

/// `cmsgpack.pack` and `struct.pack` must reject oversized output. Many references to one long
/// string could otherwise exhaust the process's memory.
#[test]
fn oversized_pack_output_is_rejected() {
    let mut t = Test::new();
    for call in ["cmsgpack.pack(t)", "struct.pack(('s'):rep(80), unpack(t))"] {
        let long = "local s, t = ('x'):rep(1e4):rep(800), {} for i = 1, 80 do t[i] = s end";
        let reply = t.raw(&format!("{long} return #{call}"));
        assert!(reply.contains("too long"), "{call}: {reply}");
    }
}

/// Unsent replies of a slow, pipelining client must not count towards the reply size limit.
#[test]
fn unsent_output_does_not_count_towards_reply_limit() {
    let mut t = Test::new();
    let script = t.lua.compile(b"return {1, {2}}").expect("it is well");
    assert_eq!(
        t.lua.start(&script, &[], &[], &mut t.server),
        Progress::Done
    );
    let mut out = vec![0; (512 << 20) + 1];
    let before = out.len();
    t.lua.finish(Proto::Resp2, &mut (&mut out).into());
    assert_eq!(&out[before..], b"*2\r\n:1\r\n*1\r\n:2\r\n");
}

/// `table.sort` must be interruptible, because sorting long, equal strings is slow and is a single
/// Lua instruction.
#[test]
fn sorting_can_be_interrupted() {
    let mut t = Test::new();
    t.server.interrupts = vec![Interrupt::Kill, Interrupt::Suspend, Interrupt::Continue];
    let code = "local s, t = ('a'):rep(1e6), {} for i = 1, 200 do t[i] = s end table.sort(t)";
    let reply = t.raw(code);
    assert!(reply.contains("Script killed by user"), "{reply}");
    let code = "local t = {} for i = 1, 5000 do t[i] = -i end table.sort(t) return {t[1], t[5000]}";
    assert_eq!(t.raw(code), "*2|:-5000|:-1|");
}

/// A long native call must give the same result after being suspended and resumed.
#[test]
fn long_native_calls_resume_correctly() {
    let mut t = Test::new();
    for (code, reply) in [
        ("return {s:find('a-b')}", "*2|:3002|:3004|"),
        ("return s:match('(a-)b')", "$2|aa|"),
        (
            "local n for w in s:gmatch('a-b') do n = w end return n",
            "$3|aab|",
        ),
        ("return #s:gsub('a-b', '%0%0')", ":3007|"),
        (
            "local t = {} for i = 1, 3000 do t[i] = -i end table.sort(t) return t[1]",
            ":-3000|",
        ),
        (
            "local t = {} for i = 1, 3000 do t[i] = i end
             table.sort(t, function(a, b) return a > b end) return t[1]",
            ":3000|",
        ),
    ] {
        let code = format!("local s = ('a'):rep(3000) .. 'caab' {code}");
        t.server.asked = 0;
        t.server.interrupts = vec![Interrupt::Suspend; 1000];
        assert_eq!(t.raw(&code), reply, "{code}");
        assert!(t.server.asked > 20, "{code}");
        t.server.interrupts = vec![Interrupt::Kill, Interrupt::Suspend, Interrupt::Continue];
        let reply = t.raw(&code);
        assert!(reply.contains("Script killed by user"), "{code}: {reply}");
    }
}

/// A suspended call keeps its memory in Lua, so abandoning it causes no leak or double free.
#[test]
fn abandoned_suspended_script_does_not_leak() {
    for code in [
        "return s:gsub('a', function(a) if n > 5000 then s:find(('a*'):rep(9) .. 'b') end n = n + 1 return a .. a end)",
        "local t = {} for i = 1, 99 do t[i] = s end table.sort(t, function(a, b) return s:find(('a*'):rep(9) .. 'b') end)",
    ] {
        let mut t = Test::new();
        let code = format!("local s, n = ('a'):rep(1e4), 0 {code}");
        let script = t.lua.compile(code.as_bytes()).expect("good code");
        t.server.interrupts = vec![Interrupt::Suspend, Interrupt::Continue, Interrupt::Continue];
        let progress = t.lua.start(&script, &[], &[], &mut t.server);
        assert_eq!(progress, Progress::Suspended);
        t.lua.kill();
        assert_eq!(t.lua.resume(&mut t.server), Progress::Done);
        t.server.interrupts = vec![Interrupt::Suspend];
        let progress = t.lua.start(&script, &[], &[], &mut t.server);
        assert_eq!(progress, Progress::Suspended);
    }
}

/// Matching a deeply nested pattern must not overflow the stack while a library loads. Libraries
/// are loaded on the calling thread's stack, not on the larger script stack.
#[test]
fn deep_patterns_fit_on_the_loading_stack() {
    let mut lua = Interpreter::new(&options(true));
    let code = b"
        local s = ('a'):rep(4990)
        local found = {s:find('^' .. ('a?'):rep(4990) .. '$'), s:find(('(a-)'):rep(9) .. '$')}
        redis.register_function('f', function() return found end)";
    lua.load_library(code, &mut || false).expect("it is well");
    let code = b"local found = ('a'):rep(6000):find(('a?'):rep(6000))";
    let found = lua.load_library(code, &mut || false).expect_err("deep");
    assert!(found.contains("pattern too complex"), "{found}");
}

/// Code that runs under the debugger must be interruptible, although the debugger runs inside the
/// line hook, where Lua does not call other hooks.
#[test]
fn debugger_code_can_be_interrupted() {
    const SEARCH: &str = "return (('a'):rep(200)):find(('a-'):rep(20) .. 'b')";
    let mut t = Test::new();
    for (code, command) in [
        (SEARCH, "continue"),
        ("return 1", "eval while true do end"),
        (
            "return 1",
            "eval (('a'):rep(200)):find(('a-'):rep(20) .. 'b')",
        ),
    ] {
        t.lua.debug(code.as_bytes());
        t.server.commands = vec![command];
        t.server.interrupts = vec![Interrupt::Kill, Interrupt::Suspend, Interrupt::Continue];
        let reply = t.raw(code);
        assert!(
            reply.contains("Script killed by user"),
            "{command}: {reply}"
        );
        t.lua.end_debugging().expect("a session");
    }
}

/// Finalizers that run when the Lua state is closed must not call the server.
#[test]
fn finalizer_on_close_does_not_call_the_server() {
    let mut lua = Interpreter::new(&Options {
        allows_insecure: true,
        ..options(false)
    });
    let code = b"
        getmetatable(newproxy(true)).__gc = function()
          local found = (('a'):rep(100)):find(('a*'):rep(3) .. 'b')
        end
        while true do end";
    let script = lua.compile(code).expect("it is well");
    let mut server = Fake {
        interrupts: vec![Interrupt::Suspend],
        ..Fake::default()
    };
    let progress = lua.start(&script, &[], &[], &mut server);
    assert_eq!(progress, Progress::Suspended);
    let asked = server.asked;
    drop(lua);
    assert_eq!(server.asked, asked);
}

#[test]
fn valkey_libraries_are_available() {
    let mut t = Test::new();
    for (code, text) in [
        (
            "return cjson.encode({a = {1, 2, cjson.null}, })",
            r#"{"a":[1,2,null]}"#,
        ),
        (
            "return cjson.encode({['1'] = 'x/\"\\n'})",
            r#"{"1":"x\/\"\n"}"#,
        ),
        ("return cjson.encode({})", "{}"),
        (
            "return cjson.encode(cjson.decode('[1,2.5,\"\\\\u00e9\\\\ud83d\\\\ude00\",true,null,{\"a\":[]}]'))",
            "[1,2.5,\"é😀\",true,null,{\"a\":{}}]",
        ),
        (
            "local ok, e = pcall(cjson.decode, '{\"a\":}') return e",
            "Expected value but found T_OBJ_END at character 6",
        ),
        (
            "local ok, e = pcall(cjson.encode, {[1] = 1, [1000] = 2}) return e",
            "Cannot serialise table: excessively sparse array",
        ),
        (
            "return bit.tohex(bit.bor(0xF0, 0x0F), 4) .. bit.band(-1, 255) .. bit.rol(1, 31)",
            "00ff255-2147483648",
        ),
        (
            "return tostring(struct.unpack('>I2hd', struct.pack('>I2hd', 513, -2, 1.5)))",
            "513",
        ),
        (
            "return struct.pack('>I2', 513) == '\\2\\1' and 'yes' or 'no'",
            "yes",
        ),
        (
            "return struct.size('!8bd') .. struct.unpack('s', 'ab\\0c')",
            "16ab",
        ),
        (
            "local p = cmsgpack.pack({1, 'a', {x = true}}, -1) return cjson.encode({cmsgpack.unpack(p)})",
            r#"[[1,"a",{"x":true}],-1]"#,
        ),
        (
            "return tostring(select(1, cmsgpack.unpack_one('\\1\\2')))",
            "1",
        ),
        (
            "local ok, e = pcall(cmsgpack.unpack, '\\217\\255a') return e",
            "Missing bytes in input.",
        ),
    ] {
        assert_eq!(t.text(code), text, "{code}");
    }
}

/// C leaves these results to the compiler and the CPU.
#[test]
fn arithmetic_is_the_same_on_every_cpu() {
    let mut t = Test::new();
    for check in [
        "1 % 0.1 == 0",
        "('%x'):format(-1) == 'ffffffffffffffff'",
        "('%x'):format(2^63) == '8000000000000000'",
        "('%d'):format(1e30) == '-9223372036854775808'",
    ] {
        assert_eq!(t.raw(&format!("return {check}")), ":1|", "{check}");
    }
}
