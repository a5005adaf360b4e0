//! Differential tests of the replacement functions against stock Lua, covering results, errors and
//! callback arguments.

use crate::api::set_function;
use crate::lua::{GLOBALS, Stack};
use crate::shared::{Shared, allocate};
use mlua_sys as sys;
use proptest::prelude::*;

/// A Lua state with the standard libraries and no sandbox.
struct Plain {
    lua: Stack,
    shared: *mut Shared,
}

impl Plain {
    fn new(has_ours: bool) -> Plain {
        let shared = Box::into_raw(Box::new(Shared::new(1 << 30, 1)));
        // SAFETY: `shared` is the user data that `allocate` expects, and the libraries are opened
        // on a fresh state.
        let lua = unsafe {
            let state = sys::lua_newstate(allocate, shared.cast());
            sys::luaL_openlibs(state);
            Stack(state)
        };
        if has_ours {
            lua.get(GLOBALS, "string");
            crate::strings::replace(lua);
            lua.get(GLOBALS, "table");
            set_function(lua, "sort", crate::sort::sort);
        }
        let plain = Plain { lua, shared };
        plain.run(SHOW);
        plain
    }

    fn run(&self, code: &str) -> String {
        let lua = self.lua;
        lua.set_top(0);
        let done = lua.compile(code.as_bytes(), c"@test");
        let done = done.and_then(|()| lua.call(0, 1, 0));
        let text = lua.text(-1).unwrap_or_default().escape_ascii();
        format!("{}{text}", if done.is_ok() { "" } else { "failed: " })
    }
}

impl Drop for Plain {
    fn drop(&mut self) {
        // SAFETY: there are no other users of the state or of `shared`.
        unsafe {
            sys::lua_close(self.lua.0);
            drop(Box::from_raw(self.shared));
        }
    }
}

/// Lua helpers that format all results of a call, or its error, as text.
const SHOW: &str = "
    local addressed = {table = '', ['function'] = ''}
    function show(...)
      local all = {select('#', ...)}
      for i = 1, select('#', ...) do
        local value = select(i, ...)
        all[i + 1] = type(value) .. ' ' .. (addressed[type(value)] or tostring(value))
      end
      return table.concat(all, '|')
    end
    function calls(f) return show(pcall(f)) end";

/// Asserts that `code` gives the same result with the replacements as with stock Lua.
fn compare(code: &str) -> Result<(), TestCaseError> {
    thread_local!(static STATES: [Plain; 2] = [Plain::new(true), Plain::new(false)]);
    STATES.with(|[ours, stock]| {
        prop_assert_eq!(ours.run(code), stock.run(code), "{}", code);
        Ok(())
    })
}

fn quoted(text: &[u8]) -> String {
    let bytes = text.iter().map(|byte| format!("\\{byte:03}"));
    format!("'{}'", bytes.collect::<String>())
}

fn subject() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        12 => prop::sample::select(&b"aaabbcA1 ()-%.]"[..]),
        1 => any::<u8>(),
    ];
    prop::collection::vec(byte, 0..14)
}

fn pattern() -> impl Strategy<Value = Vec<u8>> {
    const PARTS: &[&str] = &[
        "a", "b", "ab", "A", "1", " ", ".", "%a", "%d", "%s", "%w", "%S", "%l", "%u", "%p", "%x",
        "%c", "%z", "%Z", "%g", "%%", "%.", "%(", "[ab]", "[^ab]", "[a-c]", "[%a1]", "[]a]",
        "[^]a]", "[a-]", "[%-a]", "[a-%%]", "[+--]", "[%W]", "[", "]", "[^", "%", "^", "$", "(",
        ")", "(", ")", "()", "(a", "(.-)", "(%w+)", "%1", "%2", "%0", "%b()", "%bab", "%baa", "%b",
        "%f[%w]", "%f[^a]", "%f[%z]", "%f", "*", "+", "-", "?", "*", "+", "-", "?", "\0",
    ];
    let part = prop_oneof![
        30 => prop::sample::select(PARTS).prop_map(|part| part.as_bytes().to_vec()),
        1 => any::<u8>().prop_map(|byte| vec![byte]),
    ];
    prop::collection::vec(part, 0..7).prop_map(|parts| parts.concat())
}

/// Generates valid and invalid values for a numeric argument.
fn number() -> impl Strategy<Value = String> {
    prop_oneof![
        6 => (-16..17_i32).prop_map(|number| number.to_string()),
        2 => Just("nil".to_string()),
        1 => prop::sample::select(&["1.7", "'3'", "'x'", "{}", "-2^40", "2^31", "1e9", "true"][..]).prop_map(String::from),
    ]
}

fn replacement() -> impl Strategy<Value = String> {
    const OTHERS: &[&str] = &[
        "12",
        "nil",
        "true",
        "{}",
        "{a = 1, b = 'x', ab = false}",
        "setmetatable({}, {__index = function(_, k) return k .. k end})",
        "function(...) seen[#seen + 1] = show(...) end",
        "function(a, b) return b end",
        "function(a) return {a} end",
        "function(a) return #seen end",
        "function(a) error('x' .. tostring(a)) end",
        "function() error({}) end",
        "function(a) return (tostring(a):gsub('a', 'xx')) end",
    ];
    let part = prop::sample::select(&["x", "%0", "%1", "%2", "%9", "%%", "%a", "%", "\0", "-"][..]);
    prop_oneof![
        prop::collection::vec(part, 0..5).prop_map(|parts| quoted(parts.concat().as_bytes())),
        prop::sample::select(OTHERS).prop_map(String::from),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn searches(text in subject(), pattern in pattern(), at in number(), plain in any::<bool>(), method in any::<bool>()) {
        let (text, pattern) = (quoted(&text), quoted(&pattern));
        for (name, arguments) in [
            ("find", pattern.clone()),
            ("find", format!("{pattern}, {at}, {plain}")),
            ("match", format!("{pattern}, {at}")),
        ] {
            // Error messages number the arguments differently for method calls.
            let call = match method {
                true => format!("({text}):{name}({arguments})"),
                false => format!("string.{name}({text}, {arguments})"),
            };
            compare(&format!("return calls(function() return show({call}) end)"))?;
        }
        compare(&format!("
            local all = {{}}
            all[1] = calls(function()
              for a, b, c in string.gmatch({text}, {pattern}) do all[#all + 1] = show(a, b, c) end
            end)
            return table.concat(all, '; ')"))?;
    }

    #[test]
    fn substitutions(text in subject(), pattern in pattern(), new in replacement(), max in number()) {
        let (text, pattern) = (quoted(&text), quoted(&pattern));
        for arguments in [format!("{text}, {pattern}, {new}"), format!("{text}, {pattern}, {new}, {max}")] {
            compare(&format!("
                seen = {{}}
                local all = calls(function() return string.gsub({arguments}) end)
                return all .. table.concat(seen, '; ')"))?;
        }
    }
}

#[test]
fn arguments_and_long_texts() {
    for code in [
        "string.find()",
        "string.find('a')",
        "string.find({}, 'a')",
        "string.find('a', nil)",
        "('a'):find()",
        "('a'):find({})",
        "('a'):match()",
        "string.match(nil, 'a')",
        "string.gmatch('a')",
        "('a'):gmatch()",
        "string.gmatch()",
        "string.gsub('a', 'a')",
        "('a'):gsub('a')",
        "('a'):gsub('a', nil)",
        "('a'):gsub({}, '')",
        "string.gsub(12321, 2, 'x')",
        "string.find(12321, 3)",
        "string.rep()",
        "string.rep('a')",
        "('a'):rep()",
        "('a'):rep({})",
        "('a'):rep('3')",
        "('ab'):rep(-1)",
        "('ab'):rep(0)",
        "('ab'):rep(2.9)",
        "(''):rep(1e6)",
        "(12):rep(3)",
        "string.rep(12, 3)",
        "string.gfind('a b', '%a')()",
        "#('abc'):rep(1000) .. ('abc'):rep(1000):sub(-5)",
        "(('abc'):rep(1000):gsub('b', 'xyz'))",
        "(('abc'):rep(1000):gsub('b', ''))",
        "(('abc'):rep(1000):gsub('()b', '%1'))",
        "(('abc'):rep(400):gsub('', '-'))",
        "(('ab'):rep(300):gsub('b', function() return ('x'):rep(50) end))",
        "(('a'):rep(600):gsub('.', {a = ('y'):rep(99)}))",
        "('a'):rep(5000):find(('a'):rep(2000) .. 'b', 1, true)",
        "(('a'):rep(5000) .. 'b'):find(('a'):rep(2000) .. 'b', 1, true)",
        "(('ab'):rep(5000)):find('ba$')",
        "('a'):rep(40):match(('(a)'):rep(32))",
        "('a'):rep(40):match(('(a)'):rep(33))",
        "('a'):rep(40):gsub(('(a)'):rep(32), '%9%1')",
        "select('#', ('a'):rep(40):find(('()'):rep(32)))",
        "pcall(coroutine.wrap(function() return ('a'):gsub('a', coroutine.yield) end))",
        "table.sort()",
        "table.sort(1)",
        "table.sort({}, 1)",
        "table.sort({2, 1}, nil)",
        "table.sort({1, 'a'})",
        "table.sort({{}, {}})",
        "table.sort({3, 2, 1}, function() error('x') end)",
        "pcall(coroutine.wrap(function() table.sort({2, 1}, coroutine.yield) end))",
    ] {
        compare(&format!("return calls(function() return {code} end)")).expect(code);
        compare(&format!(
            "return calls(function() local x = {code} return x end)"
        ))
        .expect(code);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// `table.sort` must make the same sequence of comparisons as stock Lua, even for inconsistent
    /// or failing comparators.
    #[test]
    fn sorting(
        numbers in prop::collection::vec(0..60_u32, 0..70),
        order in prop::sample::select(&[
            "nil", "a < b", "a > b", "a % 7 < b % 7", "a <= b", "true", "false", "nil", "(a * 31 + b * 17) % 5 < 2",
            "#seen % 3 == 0", "#seen > 40 and error('enough') or a < b", "a < b and {}",
        ][..]),
        kind in prop::sample::select(&["v", "tostring(v)", "v > 57 and 'x' or v", "v > 58 and {} or v", "v / 7"][..]),
    ) {
        let list = numbers.iter().map(|number| format!("{number},")).collect::<String>();
        let order = match order {
            "nil" => "nil".to_string(),
            _ => format!("function(a, b) seen[#seen + 1] = tostring(a) .. ' ' .. tostring(b) return {order} end"),
        };
        let order = if kind.contains("{}") { "nil".to_string() } else { order };
        compare(&format!("
            seen = {{}}
            local t = {{{list}}}
            for i, v in ipairs(t) do t[i] = {kind} end
            local all = calls(function() table.sort(t, {order}) end)
            return all .. table.concat(seen, ';') .. show(unpack(t))"))?;
    }
}
