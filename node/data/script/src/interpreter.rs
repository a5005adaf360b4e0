//! The interpreter: one Lua state and the scripts or functions that run in it.

use crate::api;
use crate::debugger::{Debugger, on_line};
use crate::library::{Function, LOADING_STEP, LOADING_STEPS_MAX, Loading, register};
use crate::libs;
use crate::lua::{GLOBALS, REGISTRY, Raise, Returned, Stack, State, Type, enter, function};
use crate::memory::{Collection, ELEMENT_BYTES, NO_MEMORY, collect_some};
use crate::reply::{ErrorInfo, push_error, write_reply};
use crate::sandbox::{self, protect, refuse_missing};
use crate::shared::{Run, Shared, allocate};
use crate::{Call, Server};
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, ReplyWriter};
use mlua_sys as sys;
use std::ffi::{CStr, c_int};
use std::ptr::NonNull;

/// The number of Lua instructions between checks of whether the script may continue.
const STEP_INSTRUCTIONS: c_int = 1000;
/// A native function that processes at least this many bytes triggers an immediate check of whether
/// the script may continue. Counting instructions would not be enough, because a script may call
/// such a function in a loop.
const HEAVY_BYTES: usize = 64 << 10;
/// The size of the script's native stack. Lua allows 200 nested C calls, and some have 8 KiB
/// buffers.
const STACK_BYTES: usize = 8 << 20;
/// The number of script runs between explicit garbage collection steps.
const COLLECT_EVERY: u32 = 50;

// Indices in the Lua registry.
pub(crate) const REAL_GLOBALS: c_int = 1;
const HANDLER: c_int = 2;
/// The table through which globals are looked up.
const LOOKUP: c_int = 3;
/// The globals visible to a library while it is loading.
const LIBRARY_GLOBALS: c_int = 4;

/// Options for creating an interpreter.
#[derive(Clone, Debug)]
pub struct Options {
    /// Whether the interpreter runs functions instead of scripts.
    pub for_functions: bool,
    /// Whether to expose `getfenv`, `setfenv` and `newproxy`, which let scripts interfere with each
    /// other.
    pub allows_insecure: bool,
    /// The memory limit of the Lua state, in bytes.
    pub memory_bytes_max: usize,
    /// The seed for `math.random`.
    pub seed: u64,
    /// The value of `server.REDIS_VERSION`.
    pub redis_version: String,
    /// The value of `server.VALKEY_VERSION`.
    pub valkey_version: String,
    /// The value of `server.SERVER_NAME`.
    pub server_name: String,
}

/// A handle to a compiled script. It must not be started after the script has been removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Script(c_int);

/// The execution state of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The script has ended. Call [`Interpreter::finish`] for its result.
    Done,
    /// The script is suspended. Call [`Interpreter::resume`] to continue it.
    Suspended,
}

/// The outcome of a finished script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Whether the reply is an error that has not yet been counted in the error statistics.
    pub has_new_error: bool,
}

/// A Lua state that runs one script or function at a time.
pub struct Interpreter {
    lua: Stack,
    shared: NonNull<Shared>,
    for_functions: bool,
    stack: Option<DefaultStack>,
    suspended: Option<Coroutine<(), (), bool, DefaultStack>>,
    /// Whether the script ended successfully, leaving its result on top of the stack.
    succeeded: bool,
    runs: u32,
    /// The collection between scripts, if one is in progress.
    collection: Option<Collection>,
}

// SAFETY: the interpreter exclusively owns the Lua state and the coroutine stack, and neither
// contains anything thread-specific.
unsafe impl Send for Interpreter {}

impl std::fmt::Debug for Interpreter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Interpreter").finish_non_exhaustive()
    }
}

impl Drop for Interpreter {
    fn drop(&mut self) {
        if let Some(mut coroutine) = self.suspended.take() {
            // SAFETY: no Rust value on the coroutine's stack needs dropping, and Lua's memory is
            // freed with the state.
            unsafe { coroutine.force_reset() };
        }
        // Finalizers that run during `lua_close` must not reach the server.
        self.shared().run = None;
        // SAFETY: there are no other users of the state or of `shared`.
        unsafe {
            sys::lua_close(self.lua.0);
            drop(Box::from_raw(self.shared.as_ptr()));
        }
    }
}

impl Interpreter {
    /// Creates a Lua state with all libraries loaded.
    ///
    /// # Panics
    /// Panics if Lua cannot be initialized, which indicates a bug.
    pub fn new(options: &Options) -> Interpreter {
        let shared = Shared::new(options.memory_bytes_max, options.seed);
        let shared = Box::into_raw(Box::new(shared));
        // SAFETY: `shared` is the user data that `allocate` expects.
        let state = unsafe { sys::lua_newstate(allocate, shared.cast()) };
        assert!(!state.is_null(), "enough memory to create the Lua state");
        // SAFETY: no Lua code is running.
        unsafe { (*shared).state = state };
        let lua = Stack(state);
        type Open = unsafe extern "C-unwind" fn(*mut State) -> c_int;
        let libraries: [(Open, &str); 4] = [
            (sys::luaopen_base, ""),
            (sys::luaopen_table, "table"),
            (sys::luaopen_string, "string"),
            (sys::luaopen_math, "math"),
        ];
        for (open, name) in libraries {
            lua.push_function(open);
            lua.push_bytes(name.as_bytes());
            assert!(lua.call(1, 0, 0).is_ok(), "the library {name:?}");
        }
        lua.copy(GLOBALS);
        sandbox::prepare_globals(lua, options.allows_insecure);
        lua.push_table(0, 1);
        api::set_function(lua, "clock", function!(api::clock));
        lua.set(-2, "os");
        libs::add(lua);
        lua.push_table(0, 24);
        api::set_all(lua, options);
        if !options.for_functions {
            api::set_for_scripts(lua);
        }
        lua.set(-2, "server");
        lua.push_function(function!(api::handle_error));
        lua.copy(-1);
        lua.set_element(REGISTRY, HANDLER);
        if !options.for_functions {
            lua.copy(-1);
            lua.set(-3, "__server__err__handler");
            lua.copy(-1);
            lua.set(-3, "__redis__err__handler");
        }
        lua.pop(1);
        lock(lua);
        if options.for_functions {
            add_library_globals(lua, options);
        }
        lua.set_top(0);
        lua.heap().live = lua.heap().used;
        Interpreter {
            lua,
            // SAFETY: the pointer came from `Box::into_raw`, so it is not null.
            shared: unsafe { NonNull::new_unchecked(shared) },
            for_functions: options.for_functions,
            stack: None,
            suspended: None,
            succeeded: false,
            runs: 0,
            collection: None,
        }
    }

    fn shared(&mut self) -> &mut Shared {
        // SAFETY: `shared` lives as long as `self`, and no Lua code runs during the borrow.
        unsafe { self.shared.as_mut() }
    }

    /// Returns the number of bytes allocated by Lua.
    pub fn memory(&self) -> usize {
        // SAFETY: as in `shared`.
        unsafe { self.shared.as_ref().heap.used }
    }

    /// Returns the part of [`Interpreter::memory`] that no collection has shown to outlive the
    /// scripts that allocated it.
    pub fn garbage(&self) -> usize {
        // SAFETY: as in `shared`.
        let heap = unsafe { &self.shared.as_ref().heap };
        heap.used.saturating_sub(heap.live)
    }

    /// Makes scripts fail before they exhaust the `room` bytes that the process can still allocate.
    pub fn limit_memory(&mut self, room: u64) {
        self.shared()
            .heap
            .fit_into(usize::try_from(room).unwrap_or(usize::MAX));
    }

    /// Reverts [`Interpreter::limit_memory`].
    pub fn lift_memory_limit(&mut self) {
        self.shared().heap.lift_limits();
    }

    /// Returns whether [`Interpreter::collect_step`] has work left.
    pub fn is_collecting(&self) -> bool {
        self.collection.is_some()
    }

    /// Starts or continues a collection of all garbage, for about 200 µs. No script may be
    /// suspended, but scripts may run between the steps.
    pub fn collect_step(&mut self) {
        debug_assert!(self.suspended.is_none());
        let lua = self.lua;
        // The last script's arguments are garbage too.
        lua.get_element(REGISTRY, REAL_GLOBALS);
        for name in ["KEYS", "ARGV"] {
            lua.push_nil();
            lua.set(-2, name);
        }
        lua.pop(1);
        let mut collection = self.collection.take().unwrap_or_default();
        if !collection.step(lua) {
            self.collection = Some(collection);
        } else if !collection.is_interrupted {
            lua.heap().live = lua.heap().used;
        }
    }

    /// Seeds `math.random`, like `math.randomseed`.
    pub fn seed_random(&mut self, seed: i32) {
        self.shared().random.seed(seed);
    }

    /// Returns `true` if a script is suspended.
    pub fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Compiles a script.
    ///
    /// # Errors
    /// Returns the compiler's error message.
    pub fn compile(&mut self, code: &[u8]) -> Result<Script, String> {
        self.compile_as(code, c"@user_script").map(|()| {
            let place = self.shared().places.take();
            self.lua.set_element(REGISTRY, place);
            Script(place)
        })
    }

    fn compile_as(&mut self, code: &[u8], name: &CStr) -> Result<(), String> {
        self.collect_if_needed();
        let lua = self.lua;
        lua.compile(code, name).map_err(|Raise| {
            let text = lua.text(-1).unwrap_or_default();
            let text = excerpt(text).into_owned();
            lua.pop(1);
            text
        })
    }

    pub fn forget(&mut self, script: Script) {
        self.forget_place(script.0);
    }

    fn forget_place(&mut self, place: c_int) {
        self.lua.push_nil();
        self.lua.set_element(REGISTRY, place);
        self.shared().places.give_back(place);
    }

    /// Removes a library's functions from the Lua registry.
    pub fn forget_functions(&mut self, functions: &[Function]) {
        functions
            .iter()
            .for_each(|function| self.forget_place(function.place));
    }

    /// Runs a library's code and returns the functions that it registered.
    ///
    /// `is_late` is polled periodically and aborts the load by returning `true`. When loading a
    /// library that another node has already accepted, it must always return `false`, or replicas
    /// could diverge.
    ///
    /// # Errors
    /// Returns the error message. None of the library's functions stay registered.
    pub fn load_library(
        &mut self,
        code: &[u8],
        is_late: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<Function>, String> {
        let lua = self.lua;
        self.compile_as(code, c"@user_function")
            .map_err(|text| format!("Error compiling function: {text}"))?;
        look_globals_up_in(lua, LIBRARY_GLOBALS);
        type IsLate<'a> = NonNull<dyn FnMut() -> bool + 'a>;
        // SAFETY: the callback is only invoked before this function returns.
        let is_late = unsafe { std::mem::transmute::<IsLate<'_>, IsLate<'static>>(is_late.into()) };
        self.shared().loading = Some(Loading {
            is_late: Some(is_late),
            ..Loading::default()
        });
        // SAFETY: the state is valid; see the rules in `lua.rs`.
        unsafe { sys::lua_sethook(lua.0, Some(on_loading), sys::LUA_MASKCOUNT, LOADING_STEP) };
        let loaded = lua.call(0, 0, 0);
        set_hook(lua.0, None, 0);
        look_globals_up_in(lua, REAL_GLOBALS);
        let loading = self.shared().loading.take().unwrap_or_default();
        if let Err(Raise) = loaded {
            let error = ErrorInfo::of_top(lua);
            lua.set_top(0);
            self.forget_functions(&loading.functions);
            let text = excerpt(&error.text).into_owned();
            return Err(format!("Error registering functions: {text}"));
        }
        Ok(loading.functions)
    }

    pub fn start(
        &mut self,
        script: &Script,
        keys: &[&[u8]],
        args: &[&[u8]],
        server: &mut dyn Server,
    ) -> Progress {
        debug_assert!(!self.for_functions);
        self.begin(script.0, server, "Script killed by user with SCRIPT KILL.");
        if !self.has_room_for(keys, args) {
            return self.fail_for_memory();
        }
        let lua = self.lua;
        lua.get_element(REGISTRY, REAL_GLOBALS);
        push_texts(lua, keys);
        lua.set(-2, "KEYS");
        push_texts(lua, args);
        lua.set(-2, "ARGV");
        lua.pop(1);
        self.execute(0)
    }

    /// Starts a function from a library.
    pub fn start_function(
        &mut self,
        function: &Function,
        keys: &[&[u8]],
        args: &[&[u8]],
        server: &mut dyn Server,
    ) -> Progress {
        debug_assert!(self.for_functions);
        let kill_text = "Script killed by user with FUNCTION KILL.";
        self.begin(function.place, server, kill_text);
        if !self.has_room_for(keys, args) {
            return self.fail_for_memory();
        }
        push_texts(self.lua, keys);
        push_texts(self.lua, args);
        self.execute(2)
    }

    fn has_room_for(&self, keys: &[&[u8]], args: &[&[u8]]) -> bool {
        let sizes = keys
            .iter()
            .chain(args)
            .map(|it| it.len() + 4 * ELEMENT_BYTES);
        self.lua.has_room(sizes.sum())
    }

    /// Ends a run before its first instruction.
    fn fail_for_memory(&mut self) -> Progress {
        self.lua.push_bytes(NO_MEMORY.as_bytes());
        self.succeeded = false;
        Progress::Done
    }

    /// Prepares a run and pushes the error handler and the function.
    fn begin(&mut self, place: c_int, server: &mut dyn Server, kill_text: &'static str) {
        assert!(self.suspended.is_none(), "one script at a time");
        self.lua.set_top(0);
        self.collect_if_needed();
        if let Some(collection) = &mut self.collection {
            collection.is_interrupted = true;
        }
        self.lua.get_element(REGISTRY, HANDLER);
        self.lua.get_element(REGISTRY, place);
        let shared = self.shared();
        shared.json = libs::json::Configs::default();
        let reply = std::mem::take(&mut shared.spare_reply);
        shared.run = Some(Run {
            server: erase_lifetime(server),
            yielder: None,
            call: Call::default(),
            reply,
            calls: 0,
            calling: false,
            killed: false,
            kill_text,
        });
        match self.shared().debugger {
            Some(_) => set_hook(
                self.lua.0,
                Some(on_line),
                sys::LUA_MASKLINE | sys::LUA_MASKCOUNT,
            ),
            None => set_hook(self.lua.0, Some(on_step), sys::LUA_MASKCOUNT),
        }
    }

    /// Runs a full garbage collection if memory use is high. Lua fails an allocation without
    /// collecting first, so garbage from earlier scripts could otherwise make the next one fail.
    fn collect_if_needed(&mut self) {
        let heap = &mut self.shared().heap;
        heap.plan_collection(0);
        if heap.used <= heap.collect_above {
            return;
        }
        self.collection = Some(Collection::default());
        while self.is_collecting() {
            self.collect_step();
        }
        self.shared().heap.plan_collection(0);
    }

    /// Enables the debugger for the next script. `source` is the script text that the client sent.
    pub fn debug(&mut self, source: &[u8]) {
        self.shared().debugger = Some(Debugger::new(source));
    }

    /// Ends the debugging session and returns its remaining output, or `None` if there was no
    /// session.
    pub fn end_debugging(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut debugger = self.shared().debugger.take()?;
        debugger.say("<endsession>");
        Some(debugger.take_lines())
    }

    fn execute(&mut self, arguments: c_int) -> Progress {
        let Some(stack) = self
            .stack
            .take()
            .or_else(|| DefaultStack::new(STACK_BYTES).ok())
        else {
            return self.fail_for_memory();
        };
        let lua = self.lua;
        let body = move |yielder: &Yielder<(), ()>, ()| {
            // SAFETY: no other borrow of the shared state is live.
            unsafe {
                if let Some(run) = &mut (*Shared::of(lua.0)).run {
                    run.yielder = Some(NonNull::from(yielder));
                }
            }
            lua.call(arguments, 1, 1).is_ok()
        };
        let coroutine = Coroutine::with_stack(stack, body);
        self.go_on(coroutine)
    }

    fn go_on(&mut self, mut coroutine: Coroutine<(), (), bool, DefaultStack>) -> Progress {
        match coroutine.resume(()) {
            CoroutineResult::Yield(()) => {
                self.suspended = Some(coroutine);
                Progress::Suspended
            }
            CoroutineResult::Return(succeeded) => {
                self.stack = Some(coroutine.into_stack());
                self.succeeded = succeeded;
                Progress::Done
            }
        }
    }

    /// Resumes the suspended script.
    ///
    /// # Panics
    /// Panics if no script is suspended.
    pub fn resume(&mut self, server: &mut dyn Server) -> Progress {
        let coroutine = self.suspended.take().expect("a script is suspended");
        if let Some(run) = &mut self.shared().run {
            run.server = erase_lifetime(server);
        }
        self.go_on(coroutine)
    }

    /// Makes the script fail with an error as soon as it resumes.
    pub fn kill(&mut self) {
        if let Some(run) = &mut self.shared().run {
            run.killed = true;
        }
    }

    /// Appends the reply of a finished script to `out`.
    pub fn finish(&mut self, proto: Proto, out: &mut ReplyWriter<'_>) -> Outcome {
        let lua = self.lua;
        set_hook(lua.0, None, 0);
        let run = self.shared().run.take();
        let resp3 = run.as_ref().is_some_and(|run| run.call.resp3);
        let has_new_error = match self.succeeded {
            true => write_reply(lua, resp3, proto, out),
            false => write_failure(lua, out),
        };
        lua.set_top(0);
        self.shared().spare_reply = run.map(|run| run.reply).unwrap_or_default();
        self.runs += 1;
        if self.runs.is_multiple_of(COLLECT_EVERY) {
            collect_some(lua, COLLECT_EVERY as usize);
        }
        Outcome { has_new_error }
    }
}

/// Writes the error on top of the stack as a reply. Returns `true` if the error statistics do not
/// include it yet.
fn write_failure(lua: Stack, out: &mut ReplyWriter<'_>) -> bool {
    /// The length at which an error message is truncated if it is not an error table.
    const TEXT_BYTES_MAX: usize = 100;
    if lua.kind(-1) != Type::Table {
        let text = lua.text(-1).unwrap_or(b"execution failure");
        let text = &text[..text.len().min(TEXT_BYTES_MAX)];
        out.error(&[b"ERR Error running script, ", text].concat());
        return true;
    }
    let error = ErrorInfo::of_top(lua);
    match error.place {
        None => out.error(&error.text),
        Some((source, line)) => {
            let text = [
                &error.text,
                &b" script: on "[..],
                &source,
                b":",
                &line,
                b".",
            ]
            .concat();
            out.error(&text);
        }
    }
    !error.counted
}

/// Erases the lifetime of `server`.
fn erase_lifetime(server: &mut dyn Server) -> NonNull<dyn Server> {
    // SAFETY: the pointer is only used until `start` or `resume` returns.
    unsafe { std::mem::transmute(NonNull::from(server)) }
}

fn push_texts(lua: Stack, texts: &[&[u8]]) {
    lua.push_table(texts.len(), 0);
    for (i, text) in texts.iter().enumerate() {
        lua.push_bytes(text);
        lua.set_element(-2, i as c_int + 1);
    }
}

/// Makes all libraries and the globals table (on top of the stack) read-only by replacing them with
/// proxies.
fn lock(lua: Stack) {
    for name in [
        "string",
        "table",
        "math",
        "coroutine",
        "os",
        "cjson",
        "cmsgpack",
        "struct",
        "bit",
        "server",
    ] {
        lua.get(-1, name);
        protect(lua, None);
        lua.set(-2, name);
    }
    lua.get(-1, "server");
    lua.set(-2, "redis");
    // Protect the string metatable as well.
    lua.push_bytes(b"");
    lua.get_metatable(-1);
    lua.push_table(0, 1);
    lua.get(-4, "string");
    lua.set(-2, "__index");
    protect(lua, None);
    lua.set(-2, "__metatable");
    lua.pop(2);
    refuse_missing(lua);
    lua.copy(-1);
    lua.set_element(REGISTRY, REAL_GLOBALS);
    // The table that `getmetatable(_G)` returns.
    lua.push_table(0, 1);
    lua.push_function(function!(sandbox::missing));
    lua.set(-2, "__index");
    protect(lua, None);
    lua.insert(-2);
    protect(lua, Some(-2));
    lua.remove(-2);
    lua.get_element(REGISTRY, REAL_GLOBALS);
    lua.copy(-2);
    lua.set(-2, "_G");
    lua.pop(1);
    keep_lookup(lua);
    lua.replace_globals();
}

/// Stores the metatable of the globals proxy (on top of the stack) in the registry.
fn keep_lookup(lua: Stack) {
    lua.get_metatable(-1);
    lua.set_element(REGISTRY, LOOKUP);
}

/// Redirects global lookups to the table at registry index `place`.
fn look_globals_up_in(lua: Stack, place: c_int) {
    lua.get_element(REGISTRY, LOOKUP);
    lua.get_element(REGISTRY, place);
    lua.set(-2, "__index");
    lua.pop(1);
}

/// Creates the globals that a library sees while loading: only a reduced `server` table.
fn add_library_globals(lua: Stack, options: &Options) {
    lua.push_table(0, 2);
    lua.push_table(0, 12);
    api::set_common(lua, options);
    api::set_function(lua, "register_function", function!(register));
    refuse_missing(lua);
    protect(lua, None);
    lua.copy(-1);
    lua.set(-3, "redis");
    lua.set(-2, "server");
    refuse_missing(lua);
    lua.set_element(REGISTRY, LIBRARY_GLOBALS);
}

fn set_hook(state: *mut State, hook: Option<sys::lua_Hook>, mask: c_int) {
    // SAFETY: the state is valid; see the rules in `lua.rs`.
    unsafe { sys::lua_sethook(state, hook, mask, STEP_INSTRUCTIONS) };
}

/// Accounts for a native function processing `bytes` bytes. If that is a lot, schedules an
/// interrupt check for the next instruction.
pub(crate) fn weigh(lua: Stack, bytes: usize) {
    if bytes < HEAVY_BYTES {
        return;
    }
    // Library loading uses a different hook, which must stay in place.
    //
    // SAFETY: no other borrow of the shared state is live.
    if unsafe { (*Shared::of(lua.0)).run.is_some() } {
        interrupt_soon(lua.0);
    }
}

/// Schedules the running script's count hook for its next instruction.
#[cold]
pub(crate) fn interrupt_soon(state: *mut State) {
    // SAFETY: the state is valid, and Lua allows these calls at any time, even in a signal handler.
    unsafe {
        if sys::lua_gethookmask(state) == sys::LUA_MASKCOUNT {
            sys::lua_sethook(state, Some(on_step), sys::LUA_MASKCOUNT, 1);
        }
    }
}

/// Collects the running script's garbage, within its time slices.
fn collect_while_running(lua: Stack) -> Returned {
    let mut collection = Collection::default();
    while !collection.step(lua) {
        worked(lua)?;
    }
    let heap = lua.heap();
    heap.plan_collection(heap.used);
    Ok(0)
}

/// The count hook, which periodically checks whether the script may continue.
unsafe extern "C-unwind" fn on_step(state: *mut State, _: *mut sys::lua_Debug) {
    // SAFETY: Lua calls this during a script, and nothing here needs dropping.
    unsafe {
        if sys::lua_gethookcount(state) == 1 && sys::lua_gethookmask(state) == sys::LUA_MASKCOUNT {
            set_hook(state, Some(on_step), sys::LUA_MASKCOUNT);
        }
        if !may_continue(state) {
            enter(state, |lua| Err(raise_kill(lua)));
        }
        let heap = Stack(state).heap();
        if heap.used > heap.collect_above {
            enter(state, collect_while_running);
        }
    }
}

/// Asks the server whether the script may continue, suspending it if requested. Returns `false` if
/// it was killed.
///
/// # Safety
/// Must be called from within Lua, with no borrow of the shared state live.
pub(crate) unsafe fn may_continue(state: *mut State) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let run = (*Shared::of(state)).run.as_mut().map(|run| run as *mut Run);
        run.is_none_or(|run| Run::interrupt(run))
    }
}

/// Pushes the error for a killed script.
pub(crate) fn raise_kill(lua: Stack) -> Raise {
    // The script may catch the error, so raise it again on every line.
    set_hook(lua.0, Some(on_step), sys::LUA_MASKLINE);
    push_error(lua, Shared::run(lua.0).kill_text.as_bytes());
    Raise
}

/// Checks for interruption from within a long-running native function.
pub(crate) fn worked(lua: Stack) -> Result<(), Raise> {
    // SAFETY: no other borrow of the shared state is live.
    if unsafe { (*Shared::of(lua.0)).loading.is_some() } {
        return may_continue_loading(lua);
    }
    // SAFETY: no borrow of the shared state is live.
    match unsafe { may_continue(lua.0) } {
        true => Ok(()),
        false => Err(raise_kill(lua)),
    }
}

/// The count hook used while a library is loading.
unsafe extern "C-unwind" fn on_loading(state: *mut State, _: *mut sys::lua_Debug) {
    // SAFETY: Lua calls this, and nothing here needs dropping.
    unsafe {
        enter(state, |lua| may_continue_loading(lua).map(|()| 0));
    }
}

fn may_continue_loading(lua: Stack) -> Result<(), Raise> {
    // SAFETY: no other borrow of the shared state is live, and the `is_late` callback outlives the
    // load.
    let is_late = unsafe {
        let Some(loading) = &mut (*Shared::of(lua.0)).loading else {
            return Ok(());
        };
        loading.steps += 1;
        loading.is_late.is_some_and(|mut it| it.as_mut()()) || loading.steps > LOADING_STEPS_MAX
    };
    if is_late {
        set_hook(lua.0, Some(on_loading), sys::LUA_MASKLINE);
        push_error(lua, b"FUNCTION LOAD timeout");
        return Err(Raise);
    }
    Ok(())
}
