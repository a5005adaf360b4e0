//! State shared by all native functions of one Lua state. It is stored as the allocator's user
//! data, so it is reachable from any `lua_State`.

use crate::libs::json;
use crate::lua::State;
use crate::memory::Heap;
use crate::random::Random;
use crate::{Call, Called, Interrupt, LogLevel, Server};
use corosensei::Yielder;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error, realloc};
use std::ffi::c_void;
use std::ptr::{NonNull, null_mut};

/// The Rust-side state of an interpreter.
pub(crate) struct Shared {
    pub heap: Heap,
    /// The main thread of the Lua state.
    pub state: *mut State,
    /// Set while Rust code runs. Allocations then ignore the limit, because an out-of-memory error
    /// would longjmp over Rust frames.
    pub lenient: bool,
    pub random: Random,
    pub json: json::Configs,
    /// The allocator of registry indices for compiled functions.
    pub places: RegistryIndices,
    /// The reply buffer, kept here between scripts for reuse.
    pub spare_reply: Vec<u8>,
    /// The running script, if any.
    pub run: Option<Run>,
    /// A placeholder for `run`, used by finalizers that the collector calls while no script is
    /// running.
    idle: Run,
    /// Whether the reply being written has hit a limit, after which no more tables are expanded.
    pub reply_is_cut: bool,
    /// The debugger attached to the running script.
    pub debugger: Option<crate::debugger::Debugger>,
    /// The library that is being loaded, if any.
    pub loading: Option<crate::library::Loading>,
}

/// Allocates the integer keys under which functions are stored in the Lua registry.
#[derive(Debug)]
pub(crate) struct RegistryIndices {
    next: i32,
    free: Vec<i32>,
}

/// Lower registry indices are reserved for the interpreter.
pub(crate) const FIRST_REGISTRY_INDEX: i32 = 8;

impl Default for RegistryIndices {
    fn default() -> RegistryIndices {
        RegistryIndices {
            next: FIRST_REGISTRY_INDEX,
            free: Vec::new(),
        }
    }
}

impl RegistryIndices {
    pub fn take(&mut self) -> i32 {
        self.free.pop().unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        })
    }

    pub fn give_back(&mut self, place: i32) {
        self.free.push(place);
    }
}

/// The state of a running script.
pub(crate) struct Run {
    /// The server. Valid only while the script is not suspended.
    pub server: NonNull<dyn Server>,
    /// The handle for suspending the script's coroutine, if it can be suspended.
    pub yielder: Option<NonNull<Yielder<(), ()>>>,
    pub call: Call,
    pub reply: Vec<u8>,
    /// Whether a `server.call` is in progress. A nested call could only come from a hook.
    pub calling: bool,
    /// The number of commands that the script has called.
    pub calls: u32,
    pub killed: bool,
    pub kill_text: &'static str,
}

impl Run {
    pub fn server(&mut self) -> &mut dyn Server {
        // SAFETY: the pointer is refreshed on every resume and stays valid until the script ends or
        // is suspended. Native functions borrow it one at a time.
        unsafe { self.server.as_mut() }
    }

    /// Suspends the script once. Returns `false` if it cannot be suspended.
    ///
    /// # Safety
    /// See [`Run::interrupt`].
    pub unsafe fn wait(run: *mut Run) -> bool {
        // SAFETY: guaranteed by the caller.
        let yielder = unsafe { (*run).yielder };
        if let Some(yielder) = yielder {
            // SAFETY: the yielder lives as long as the script runs.
            unsafe { yielder.as_ref() }.suspend(());
        }
        yielder.is_some()
    }

    /// Asks the server whether the script may continue, suspending it for as long as requested.
    /// Returns `false` if it was killed.
    ///
    /// # Safety
    /// Must be called from the running script, with no borrow of `*run` live.
    pub unsafe fn interrupt(run: *mut Run) -> bool {
        // SAFETY: guaranteed by the caller. No reference is held across a suspension, during which
        // `*run` may change.
        unsafe {
            loop {
                let interrupt = (*run).server().interrupt();
                match (interrupt, (*run).yielder) {
                    (Interrupt::Kill, _) => {
                        (*run).killed = true;
                        return false;
                    }
                    // Suspend even a killed script, since it may take a long time to unwind.
                    (Interrupt::Suspend, Some(yielder)) => yielder.as_ref().suspend(()),
                    (Interrupt::Continue, _) | (Interrupt::Suspend, None) => return !(*run).killed,
                }
            }
        }
    }
}

impl Shared {
    pub fn new(limit: usize, seed: u64) -> Shared {
        Shared {
            heap: Heap::new(limit),
            state: null_mut(),
            lenient: true,
            random: Random::new(seed),
            json: json::Configs::default(),
            places: RegistryIndices::default(),
            spare_reply: Vec::new(),
            run: None,
            idle: Run {
                // The type is zero-sized, so a dangling pointer is valid.
                server: NonNull::<NoServer>::dangling(),
                yielder: None,
                call: Call::default(),
                reply: Vec::new(),
                calling: false,
                calls: 0,
                killed: false,
                kill_text: "",
            },
            reply_is_cut: false,
            debugger: None,
            loading: None,
        }
    }

    /// Returns the shared data of `state`. The pointer is valid as long as the state.
    #[inline]
    pub fn of(state: *mut State) -> *mut Shared {
        let mut shared: *mut c_void = null_mut();
        // SAFETY: this crate created the state, with a `Shared` as the allocator's user data.
        unsafe { mlua_sys::lua_getallocf(state, &raw mut shared) };
        shared.cast()
    }

    /// Returns the running script's state, or a placeholder if no script is running.
    pub fn run<'a>(state: *mut State) -> &'a mut Run {
        // SAFETY: native functions borrow the shared state one at a time, and never across a call
        // that runs Lua code.
        let shared = unsafe { &mut *Shared::of(state) };
        shared.run.as_mut().unwrap_or(&mut shared.idle)
    }
}

/// A stub server, used while no script is running.
struct NoServer;

impl Server for NoServer {
    fn call(&mut self, _: &[&[u8]], _: Call, _: &mut Vec<u8>) -> Result<Called, String> {
        Err("No script is running".into())
    }

    fn may_execute(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn clock(&mut self) -> f64 {
        0.0
    }

    fn interrupt(&mut self) -> Interrupt {
        Interrupt::Continue
    }
}

/// The `lua_Alloc` function, which tracks memory use and enforces the limit.
///
/// # Safety
/// `shared` must point to a [`Shared`]. `block` must be null or an allocation of `old` bytes made
/// by this function.
pub(crate) unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    const ALIGN: usize = 16;
    // The heap's size includes the allocator's rounding, which would otherwise count as data.
    let taken = |size: usize| match size.next_multiple_of(ALIGN) {
        small @ ..=1024 => small,
        large => holdfast_heap::block_bytes(large),
    };
    // SAFETY: sizes are limited to half of `isize::MAX`, so the layouts are valid. The caller
    // guarantees the rest.
    unsafe {
        let layout = |size| Layout::from_size_align_unchecked(size, ALIGN);
        let shared = shared.cast::<Shared>();
        let old = if block.is_null() { 0 } else { old };
        if new == 0 {
            if old > 0 {
                dealloc(block.cast(), layout(old));
                (*shared).heap.used -= taken(old);
            }
            return null_mut();
        }
        let more = new.saturating_sub(old);
        let lenient = (*shared).lenient;
        if new > isize::MAX as usize / 2
            || more > 0 && !lenient && (*shared).heap.used + more > (*shared).heap.limit
        {
            return null_mut();
        }
        let made = match old {
            0 => alloc(layout(new)),
            _ => realloc(block.cast(), layout(old), new),
        };
        if made.is_null() {
            if lenient {
                handle_alloc_error(layout(new));
            }
            return null_mut();
        }
        (*shared).heap.used = (*shared).heap.used - taken(old) + taken(new);
        if (*shared).heap.used > (*shared).heap.collect_above && (*shared).run.is_some() {
            crate::interpreter::interrupt_soon((*shared).state);
        }
        made.cast()
    }
}
