//! The Lua debugger used by `valkey-cli --ldb`. It stops a script at source lines and executes
//! debugger commands.

use crate::api;
use crate::interpreter::{REAL_GLOBALS, may_continue, raise_kill};
use crate::libs::json::format_g;
use crate::lua::{REGISTRY, Raise, Returned, Stack, State, Type, enter, function};
use crate::reply::push_error;
use crate::shared::{Run, Shared};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::quoting::quote;
use mlua_sys as sys;
use std::ffi::CStr;

const BREAKPOINTS_MAX: usize = 64;
/// The default length at which displayed values are truncated (`maxlen`).
const VALUE_BYTES: usize = 256;
const VALUE_BYTES_MIN: usize = 60;
/// The maximum depth to which nested tables are displayed.
const LEVELS_MAX: u32 = 10;
/// The length at which values are truncated regardless of `maxlen`.
const TEXT_BYTES_MAX: usize = 256 << 10;
/// The size of the output between two stops, beyond which lines are dropped.
const OUTPUT_BYTES_MAX: usize = 2 << 20;
/// The number of source lines that can be listed. Each takes memory, even if it is empty.
const SOURCE_LINES_MAX: usize = 1 << 16;
/// The size that a line or a value counts in addition to its text.
const ITEM_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Debugger {
    source: Vec<Vec<u8>>,
    breakpoints: Vec<usize>,
    /// Whether single-stepping is on, which stops at the next line and logs commands.
    pub steps: bool,
    /// Whether the script called `server.breakpoint()` to stop at the next line.
    pub called: bool,
    /// The current line number.
    line: usize,
    /// Output lines not yet sent to the client.
    lines: Vec<Vec<u8>>,
    output_bytes: usize,
    value_bytes_max: usize,
    /// Whether the hint about truncated values has been shown.
    hinted: bool,
}

/// What to do after a debugger command.
enum Next {
    /// Resume the script.
    Run,
    Ask,
}

/// Returns the debugging session, if there is one.
pub(crate) fn session<'a>(lua: Stack) -> Option<&'a mut Debugger> {
    // SAFETY: the debugger lives as long as the script runs, and callers do not hold the reference
    // while Lua code executes.
    unsafe { (*Shared::of(lua.0)).debugger.as_mut() }
}

impl Debugger {
    /// Creates a debugger for the script `source` that stops at the first line.
    pub fn new(source: &[u8]) -> Debugger {
        let lines = source.trim_ascii_end().split(|c| *c == b'\n');
        Debugger {
            source: lines.take(SOURCE_LINES_MAX).map(<[u8]>::to_vec).collect(),
            steps: true,
            value_bytes_max: VALUE_BYTES,
            ..Debugger::default()
        }
    }

    /// Queues a line of output.
    pub fn say(&mut self, text: impl AsRef<[u8]>) {
        let blank = |c: &u8| if matches!(c, b'\r' | b'\n') { b' ' } else { *c };
        if self.output_bytes > OUTPUT_BYTES_MAX {
            return;
        }
        self.output_bytes += text.as_ref().len() + ITEM_BYTES;
        self.lines.push(match self.output_bytes > OUTPUT_BYTES_MAX {
            true => b"<hint> The output is too long. The rest was dropped.".to_vec(),
            false => text.as_ref().iter().map(blank).collect(),
        });
    }

    /// Queues a value for output, truncated to `maxlen`.
    fn say_value(&mut self, mut text: Vec<u8>) {
        let is_cut = self.value_bytes_max > 0 && text.len() > self.value_bytes_max;
        if is_cut {
            text.truncate(self.value_bytes_max);
            text.extend_from_slice(b" ...");
        }
        self.say(text);
        if is_cut && !std::mem::replace(&mut self.hinted, true) {
            self.say("<hint> The above reply was trimmed. Use 'maxlen 0' to disable trimming.");
        }
    }

    /// Logs a command that the script is about to call, if single-stepping.
    pub fn on_command(&mut self, argv: &[&[u8]]) {
        const SHOWN_MAX: usize = 10;
        if !self.steps {
            return;
        }
        let mut text = b"<command>".to_vec();
        for arg in argv.iter().take(SHOWN_MAX) {
            text.push(b' ');
            text.extend(shortened(arg, TEXT_BYTES_MAX));
        }
        if let Some(more @ 1..) = argv.len().checked_sub(SHOWN_MAX) {
            text.extend_from_slice(format!(" ... ({more} more)").as_bytes());
        }
        self.say(text);
    }

    /// Logs a command's reply, if single-stepping.
    pub fn on_reply(&mut self, reply: Result<&[u8], &str>) {
        match reply {
            _ if !self.steps => {}
            Ok(reply) => {
                let mut text = b"<reply> ".to_vec();
                readable(&shortened(reply, TEXT_BYTES_MAX), &mut text);
                self.say_value(text);
            }
            Err(error) => self.say(format!("<error> {error}")),
        }
    }

    /// Takes the queued output lines.
    pub fn take_lines(&mut self) -> Vec<Vec<u8>> {
        self.output_bytes = 0;
        std::mem::take(&mut self.lines)
    }

    fn say_line(&mut self, number: usize) {
        let line = number.checked_sub(1).and_then(|at| self.source.get(at));
        let line = line.map_or(&b"<out of range source code line>"[..], |line| line);
        let mark = match (self.line == number, self.breakpoints.contains(&number)) {
            (true, true) => "->#",
            (true, false) => "-> ",
            (false, true) => "  #",
            (false, false) => "   ",
        };
        let text = [
            format!("{mark}{number:<3} ").into_bytes(),
            shortened(line, TEXT_BYTES_MAX),
        ]
        .concat();
        self.say(text);
    }

    fn list(&mut self, around: usize, context: usize) {
        let first = around.saturating_sub(context).max(1);
        let last = around.saturating_add(context).min(self.source.len());
        (first..=last).for_each(|number| self.say_line(number));
    }

    fn set_breakpoints(&mut self, words: &[Vec<u8>]) {
        if words.is_empty() {
            match self.breakpoints.len() {
                0 => self.say("No breakpoints set. Use 'b <line>' to add one."),
                count => {
                    self.say(format!("{count} breakpoints set:"));
                    let all = self.breakpoints.clone();
                    all.into_iter().for_each(|number| self.say_line(number));
                }
            }
        }
        for word in words {
            let Some(number) = holdfast_resp::parse_i64(word) else {
                let word = excerpt(word).into_owned();
                self.say(format!("Invalid argument:'{word}'"));
                continue;
            };
            let line = usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX);
            if number == 0 {
                self.breakpoints.clear();
                self.say("All breakpoints removed.");
            } else if number < 0 {
                let before = self.breakpoints.len();
                self.breakpoints.retain(|other| *other != line);
                self.say(match self.breakpoints.len() < before {
                    true => "Breakpoint removed.",
                    false => "No breakpoint in the specified line.",
                });
            } else if self.breakpoints.len() == BREAKPOINTS_MAX {
                self.say("Too many breakpoints set.");
            } else if line > self.source.len() || self.breakpoints.contains(&line) {
                self.say("Wrong line number.");
            } else {
                self.breakpoints.push(line);
                self.list(line, 1);
            }
        }
    }

    fn set_value_bytes(&mut self, words: &[Vec<u8>]) {
        let Some(word) = words.first() else {
            let max = self.value_bytes_max;
            return self.say(format!("Current maxlen is {max}"));
        };
        let max = holdfast_resp::parse_i64(word).and_then(|n| usize::try_from(n).ok());
        match max {
            None => return self.say("<error> Invalid maxlen value."),
            Some(0) => self.value_bytes_max = 0,
            Some(max) => self.value_bytes_max = max.max(VALUE_BYTES_MIN),
        }
        self.hinted = true;
        let text = match self.value_bytes_max {
            0 => "<value> replies are not truncated.".to_string(),
            max => format!("<value> replies are truncated at {max} bytes."),
        };
        self.say(text);
    }
}

/// The Lua hook, called on each new line and after a fixed number of instructions.
pub(crate) unsafe extern "C-unwind" fn on_line(state: *mut State, event: *mut sys::lua_Debug) {
    // SAFETY: Lua calls this during a script, and nothing here needs dropping.
    unsafe {
        if (*event).event != sys::LUA_HOOKCOUNT {
            enter(state, stop);
        } else if !may_continue(state) {
            enter(state, |lua| Err(raise_kill(lua)));
        }
    }
}

fn stop(lua: Stack) -> Returned {
    let Some(info) = lua.info(0, c"Sl") else {
        return Ok(0);
    };
    // SAFETY: Lua returns a NUL-terminated string.
    let source = unsafe { CStr::from_ptr(info.source) }.to_bytes();
    let (Some(debugger), true) = (session(lua), source == b"@user_script") else {
        return Ok(0);
    };
    let line = usize::try_from(info.currentline).unwrap_or_default();
    debugger.line = line;
    let reason = match () {
        () if debugger.called => "server.breakpoint() called",
        () if debugger.breakpoints.contains(&line) => "break point",
        () if debugger.steps => "step over",
        () => return Ok(0),
    };
    (debugger.steps, debugger.called) = (false, false);
    debugger.say(format!("* Stopped at {line}, stop reason = {reason}"));
    debugger.say_line(line);
    loop {
        show(lua);
        let command = next_command(lua)?;
        if command.is_empty() {
            // The debugging client has gone, so let the script run to completion.
            if let Some(debugger) = session(lua) {
                debugger.breakpoints.clear();
            }
            return Ok(0);
        }
        if let Next::Run = execute(lua, &command)? {
            return Ok(0);
        }
    }
}

fn show(lua: Stack) {
    let lines = session(lua).map(Debugger::take_lines).unwrap_or_default();
    Shared::run(lua.0).server().show(lines);
}

/// Waits for the next debugger command. Returns an empty command if none can arrive.
fn next_command(lua: Stack) -> Result<Vec<Vec<u8>>, Raise> {
    loop {
        let run = Shared::run(lua.0);
        if run.killed {
            return Err(raise_kill(lua));
        }
        if let Some(command) = run.server().next_command() {
            return Ok(command);
        }
        // SAFETY: a script is running, and no borrow of its state is live.
        if !unsafe { Run::wait(Shared::run(lua.0)) } {
            return Ok(Vec::new());
        }
    }
}

fn execute(lua: Stack, command: &[Vec<u8>]) -> Result<Next, Raise> {
    let (name, words) = (command[0].to_ascii_lowercase(), &command[1..]);
    let Some(debugger) = session(lua) else {
        return Ok(Next::Run);
    };
    let number = |at: usize| {
        let word = words
            .get(at)
            .and_then(|word| holdfast_resp::parse_i64(word));
        word.and_then(|n| usize::try_from(n).ok())
    };
    match (&name[..], words.len()) {
        (b"s" | b"step" | b"n" | b"next", 0) => {
            debugger.steps = true;
            return Ok(Next::Run);
        }
        (b"c" | b"continue", 0) => return Ok(Next::Run),
        (b"a" | b"abort", 0) => {
            push_error(lua, b"script aborted for user request");
            return Err(Raise);
        }
        (b"l" | b"list", 0..=2) => {
            let around = number(0).filter(|n| *n > 0).unwrap_or(debugger.line);
            debugger.list(around, number(1).unwrap_or(5));
        }
        (b"w" | b"whole", 0) => debugger.list(1, usize::MAX),
        (b"p" | b"print", 0) => print_all(lua),
        (b"p" | b"print", 1) => print(lua, &words[0]),
        (b"b" | b"break", _) => debugger.set_breakpoints(words),
        (b"t" | b"trace", 0) => trace(lua),
        (b"e" | b"eval", 1..) => evaluate(lua, &words.join(&b' ')),
        (b"v" | b"valkey" | b"r" | b"redis" | b"server", 1..) => call(lua, words),
        (b"m" | b"max" | b"maxlen", 0..=1) => debugger.set_value_bytes(words),
        (b"h" | b"help", 0) => HELP.lines().for_each(|line| debugger.say(line)),
        _ => debugger.say("<error> Unknown debugger command or wrong number of arguments."),
    }
    Ok(Next::Ask)
}

const HELP: &str = "lua debugger help:
[h]elp               Show this help.
[max]len [len]       Trim logged replies to len. Specifying zero as <len>
                     means unlimited. If no <len> is specified, the
                     current value is shown. Usage: maxlen [len]
[s]tep               Run current line and stop again.
[n]ext               Alias for step.
[c]ontinue           Run till next breakpoint.
[l]ist [line] [ctx]  List source code around a specific line. If no line
                     is specified the list is printed around the
                     current line. [ctx] specifies how many lines to
                     show before/after [line].
[w]hole              List all source code. Alias for 'list 1 1000000'.
[p]rint [var]        Show the value of the specified variable [var]. Can
                     also show global vars KEYS and ARGV. If no [var] is
                     specified, shows the value of all local variables.
[b]reak [line|-line] Add/Remove a breakpoint to the specified line. If no
                     [line] is specified, it shows all breakpoints. When
                     line = 0, it removes all breakpoints.
[t]race              Show a backtrace.
[e]val <code>        Execute some Lua code (in a different callframe).
[v]alkey <cmd>       Execute a command.
[a]bort              Stop the execution of the script. In sync mode
                     dataset changes will be retained.";

/// Calls `f` with the name of each local variable in the frame at `level` (0 is the running
/// function), with its value on top of the stack. Returns `false` if there is no such frame.
fn each_local(lua: Stack, level: i32, mut f: impl FnMut(&[u8])) -> bool {
    // SAFETY: Lua initializes `frame`. The names are NUL-terminated and valid while the function is
    // running.
    unsafe {
        let mut frame: sys::lua_Debug = std::mem::zeroed();
        if sys::lua_getstack(lua.0, level, &mut frame) == 0 {
            return false;
        }
        for n in 1.. {
            let name = sys::lua_getlocal(lua.0, &frame, n);
            if name.is_null() {
                break;
            }
            f(CStr::from_ptr(name).to_bytes());
            lua.pop(1);
        }
    }
    true
}

fn print(lua: Stack, wanted: &[u8]) {
    let mut found = None;
    let mut level = 0;
    while found.is_none()
        && each_local(lua, level, |name| {
            if name == wanted && found.is_none() {
                found = Some(top_value(lua));
            }
        })
    {
        level += 1;
    }
    if found.is_none() && matches!(wanted, b"KEYS" | b"ARGV") {
        lua.get_element(REGISTRY, REAL_GLOBALS);
        lua.get(-1, if wanted == b"KEYS" { "KEYS" } else { "ARGV" });
        found = Some(top_value(lua));
        lua.pop(2);
    }
    let Some(debugger) = session(lua) else { return };
    match found {
        Some(text) => debugger.say_value([b"<value> ", &text[..]].concat()),
        None => debugger.say("No such variable."),
    }
}

fn print_all(lua: Stack) {
    let mut is_empty = true;
    each_local(lua, 0, |name| {
        if name != b"(*temporary)" {
            let text = [b"<value> ", name, b" = ", &top_value(lua)[..]].concat();
            let Some(debugger) = session(lua) else { return };
            debugger.say_value(text);
            is_empty = false;
        }
    });
    let Some(debugger) = session(lua) else { return };
    if is_empty {
        debugger.say("No local variables in the current context.");
    }
}

fn trace(lua: Stack) {
    for level in 0.. {
        let Some(info) = lua.info(level, c"Snl") else {
            return;
        };
        // SAFETY: Lua returns NUL-terminated strings, and `name` is checked for null.
        let (source, name) = unsafe {
            let name = (!info.name.is_null()).then(|| CStr::from_ptr(info.name).to_bytes());
            (CStr::from_ptr(info.source).to_bytes(), name)
        };
        let Some(debugger) = session(lua).filter(|_| source == b"@user_script") else {
            continue;
        };
        let begin = if level == 0 { &b"In "[..] } else { b"From " };
        debugger.say([begin, name.unwrap_or(b"top level"), b":"].concat());
        debugger.say_line(usize::try_from(info.currentline).unwrap_or_default());
    }
}

/// Evaluates `code` in a new Lua thread. This runs inside a hook, and Lua disables hooks for the
/// current thread meanwhile. In a separate thread, the code can be suspended and killed like the
/// script itself.
fn evaluate(lua: Stack, code: &[u8]) {
    let top = lua.top();
    let own = lua.push_thread();
    let expression = [b"return ", code].concat();
    let compiled = own.compile(&expression, c"@ldb_eval").or_else(|Raise| {
        own.set_top(0);
        own.compile(code, c"@ldb_eval")
    });
    let done = match compiled {
        Ok(()) => own.call(0, 1, 0).map_err(|Raise| "<error> "),
        Err(Raise) => Err("Error compiling code: "),
    };
    let text = top_value(own);
    lua.set_top(top);
    let Some(debugger) = session(lua) else { return };
    match done {
        Ok(()) => debugger.say_value([b"<retval> ", &text[..]].concat()),
        Err(what) => debugger.say([what.as_bytes(), &text[..]].concat()),
    }
}

fn call(lua: Stack, words: &[Vec<u8>]) {
    let watch = |on| {
        if let Some(debugger) = session(lua) {
            debugger.steps = on;
        }
    };
    if !lua.reserve(words.len() as i32 + 2) {
        return;
    }
    let top = lua.top();
    lua.push_function(function!(api::call));
    words.iter().for_each(|word| lua.push_bytes(word));
    watch(true);
    // The reply or error has already been logged.
    let _ = lua.call(words.len() as i32, 1, 0);
    watch(false);
    lua.set_top(top);
}

/// Implements `server.debug`, which logs its arguments to the debugger.
pub(crate) fn show_values(lua: Stack) -> Returned {
    if session(lua).is_none() {
        return Ok(0);
    }
    let mut room = TEXT_BYTES_MAX;
    let values = Vec::from_iter((1..=lua.top()).map(|at| value(lua, at, 0, &mut room)));
    if let Some(debugger) = session(lua) {
        let begin = format!("<debug> line {}: ", debugger.line).into_bytes();
        debugger.say([begin, values.join(&b", "[..])].concat());
    }
    Ok(0)
}

fn shortened(text: &[u8], len: usize) -> Vec<u8> {
    match text.len() > len {
        true => [&text[..len], b" ..."].concat(),
        false => text.to_vec(),
    }
}

/// Formats the value on top of the stack.
fn top_value(lua: Stack) -> Vec<u8> {
    let mut room = TEXT_BYTES_MAX;
    value(lua, -1, 0, &mut room)
}

/// Formats a Lua value for display in about `room` bytes, and deducts what it uses.
fn value(lua: Stack, at: i32, level: u32, room: &mut usize) -> Vec<u8> {
    *room = room.saturating_sub(ITEM_BYTES);
    if level == LEVELS_MAX || !lua.reserve(4) {
        return b"<max recursion level reached! Nested table?>".to_vec();
    }
    let at = lua.absolute(at);
    match lua.kind(at) {
        Type::String => {
            let text = shortened(lua.text(at).unwrap_or_default(), *room);
            *room = room.saturating_sub(text.len());
            text
        }
        Type::Boolean => lua.truth(at).to_string().into_bytes(),
        Type::Number => format_g(lua.number(at).unwrap_or_default(), 6).into_bytes(),
        Type::None | Type::Nil => b"nil".to_vec(),
        Type::Table => {
            let (mut elements, mut fields) = (Vec::<u8>::new(), Vec::<u8>::new());
            let mut count = 0;
            let mut is_array = true;
            lua.push_nil();
            while lua.next(at) {
                if *room == 0 {
                    elements.extend_from_slice(b"...");
                    fields.extend_from_slice(b"...");
                    lua.pop(2);
                    break;
                }
                count += 1;
                is_array &=
                    lua.kind(-2) == Type::Number && lua.number(-2) == Some(f64::from(count));
                let (key, value) = (
                    value(lua, -2, level + 1, room),
                    value(lua, -1, level + 1, room),
                );
                elements.extend([&value[..], b"; "].concat());
                fields.extend([b"[", &key[..], b"]=", &value[..], b"; "].concat());
                lua.pop(1);
            }
            let content = if is_array { elements } else { fields };
            [b"{", &content[..], b"}"].concat()
        }
        _ => {
            let (kind, identity) = (lua.kind_name(at), lua.identity(at));
            format!("\"{kind}@{identity:#x}\"").into_bytes()
        }
    }
}

/// Appends one reply in human-readable form and returns the remaining input.
fn readable<'a>(reply: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
    let Some(end) = reply.windows(2).position(|pair| pair == b"\r\n") else {
        return &[];
    };
    let (line, mut rest) = (&reply[..end], &reply[end + 2..]);
    let (kind, text) = (line.first().copied().unwrap_or_default(), &line[1..]);
    let count = holdfast_resp::parse_i64(text).unwrap_or_default();
    let mut parts = |open: &str, between: &[&str], close: &str, count: i64| {
        out.extend_from_slice(open.as_bytes());
        for i in 0..count {
            rest = readable(rest, out);
            if i + 1 < count && !rest.is_empty() {
                let at = usize::try_from(i).unwrap_or_default() % between.len();
                out.extend_from_slice(between[at].as_bytes());
            }
        }
        out.extend_from_slice(close.as_bytes());
        rest
    };
    match kind {
        b'*' | b'$' | b'_' if count < 0 || kind == b'_' => {
            out.extend_from_slice(if kind == b'_' { b"(null)" } else { b"NULL" });
        }
        b'$' => {
            let len = usize::try_from(count).unwrap_or_default();
            let (bytes, after) = rest.split_at(len.min(rest.len()));
            out.extend(quote(bytes).bytes());
            return after.get(2..).unwrap_or_default();
        }
        b'*' => return parts("[", &[","], "]", count),
        b'~' => return parts("~(", &[","], ")", count),
        b'%' => return parts("{", &[" => ", ","], "}", 2 * count),
        b'+' | b'-' => out.extend(quote(line).bytes()),
        b'#' => out.extend_from_slice(if text == b"t" { b"#true" } else { b"#false" }),
        b',' => out.extend_from_slice(&[b"(double) ", text].concat()),
        _ => out.extend_from_slice(text),
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers() {
        for (number, text) in [
            (1.0, "1"),
            (-1.5, "-1.5"),
            (12.3456789, "12.3457"),
            (100000.0, "100000"),
            (1234567.0, "1.23457e+06"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (0.0, "0"),
        ] {
            assert_eq!(format_g(number, 6), text);
        }
    }

    #[test]
    fn output_is_bounded() {
        let mut debugger = Debugger::new(b"");
        (0..40).for_each(|_| debugger.on_command(&[&vec![b'x'; 2 * TEXT_BYTES_MAX][..]]));
        let lines = debugger.take_lines();
        assert_eq!(lines.len(), OUTPUT_BYTES_MAX / TEXT_BYTES_MAX);
        assert!(lines[lines.len() - 1].starts_with(b"<hint>"));
        debugger.say("a");
        assert_eq!(debugger.take_lines(), [b"a"]);
    }

    #[test]
    fn replies() {
        let text = |reply: &str| {
            let mut out = Vec::new();
            assert_eq!(readable(reply.as_bytes(), &mut out), b"");
            String::from_utf8(out).expect("text")
        };
        assert_eq!(text("+OK\r\n"), "\"+OK\"");
        assert_eq!(text(":12\r\n"), "12");
        assert_eq!(text("$3\r\na\"b\r\n"), "\"a\\\"b\"");
        assert_eq!(text("*2\r\n$-1\r\n*1\r\n:1\r\n"), "[NULL,[1]]");
        assert_eq!(text("*2\r\n*1\r\n:1\r\n:2\r\n"), "[[1],2]");
        assert_eq!(
            text("%2\r\n:1\r\n_\r\n:2\r\n#t\r\n"),
            "{1 => (null),2 => #true}"
        );
    }
}
