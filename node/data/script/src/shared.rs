//! What all functions of one Lua state share. Lua's allocator keeps a pointer to it, so it is found from anywhere.

use crate::libs::json;
use crate::lua::State;
use crate::random::Random;
use crate::{Call, Called, Interrupt, LogLevel, Server};
use corosensei::Yielder;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error, realloc};
use std::ffi::c_void;
use std::ptr::{NonNull, null_mut};

/// See the module's description.
pub(crate) struct Shared {
    /// Bytes that Lua has.
    pub used: usize,
    /// With more it is told that there is no memory.
    pub limit: usize,
    /// With more, the next script begins with a full collection.
    pub crowded: usize,
    /// Code of ours is running: what it allocates does not fail, or an error would leap over its frames.
    pub lenient: bool,
    pub random: Random,
    pub json: json::Configs,
    /// Places in the registry for functions.
    pub places: Places,
    /// The buffer for replies, between two scripts.
    pub spare_reply: Vec<u8>,
    /// The script that is running.
    pub run: Option<Run>,
    /// What functions of scripts have instead that the collector calls while none runs.
    idle: Run,
    /// Tables in its reply went too deep, and no more are written.
    pub reply_is_cut: bool,
    /// What watches the script that runs.
    pub debugger: Option<crate::debugger::Debugger>,
    /// A library that is being loaded.
    pub loading: Option<crate::library::Loading>,
}

/// The registry has functions at whole numbers.
#[derive(Debug)]
pub(crate) struct Places {
    next: i32,
    free: Vec<i32>,
}

/// The places below are for what all scripts need.
pub(crate) const FIRST_PLACE: i32 = 8;

impl Default for Places {
    fn default() -> Places {
        Places {
            next: FIRST_PLACE,
            free: Vec::new(),
        }
    }
}

impl Places {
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

/// A script that is running.
pub(crate) struct Run {
    /// The server, as long as the script is not suspended.
    pub server: NonNull<dyn Server>,
    /// Where it runs, if it can be suspended.
    pub yielder: Option<NonNull<Yielder<(), ()>>>,
    pub call: Call,
    pub reply: Vec<u8>,
    /// Inside of a call: another one would come from a hook.
    pub calling: bool,
    /// How many commands it has called.
    pub calls: u32,
    pub killed: bool,
    pub kill_text: &'static str,
}

impl Run {
    pub fn server(&mut self) -> &mut dyn Server {
        // SAFETY: it is given anew whenever the script goes on, and lives until the script ends or is suspended. Functions of
        // ours borrow it one at a time.
        unsafe { self.server.as_mut() }
    }

    /// Suspends the script once. `false`: it cannot be.
    ///
    /// # Safety
    /// As [`Run::interrupt`].
    pub unsafe fn wait(run: *mut Run) -> bool {
        // SAFETY: the caller's.
        let yielder = unsafe { (*run).yielder };
        if let Some(yielder) = yielder {
            // SAFETY: it lives as long as the script runs.
            unsafe { yielder.as_ref() }.suspend(());
        }
        yielder.is_some()
    }

    /// Asks whether to go on, and waits if not yet. `false`: the script is to end.
    ///
    /// # Safety
    /// To be called by the running script, without any borrow of this.
    pub unsafe fn interrupt(run: *mut Run) -> bool {
        // SAFETY: the caller's. What lies behind the pointer may change while the script is suspended.
        unsafe {
            loop {
                let interrupt = (*run).server().interrupt();
                match (interrupt, (*run).yielder) {
                    (Interrupt::Kill, _) => {
                        (*run).killed = true;
                        return false;
                    }
                    // Also one that is to end: it may have much to do before it has.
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
            used: 0,
            limit,
            crowded: limit / 2,
            lenient: true,
            random: Random::new(seed),
            json: json::Configs::default(),
            places: Places::default(),
            spare_reply: Vec::new(),
            run: None,
            idle: Run {
                // Without a size, it is anywhere.
                server: NonNull::<Nobody>::dangling(),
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

    /// Of a state. The pointer is valid as long as the state.
    #[inline]
    pub fn of(state: *mut State) -> *mut Shared {
        let mut shared: *mut c_void = null_mut();
        // SAFETY: the state is one of ours, whose allocator has this pointer.
        unsafe { mlua_sys::lua_getallocf(state, &raw mut shared) };
        shared.cast()
    }

    /// The script that is running, for a function that it has called.
    pub fn run<'a>(state: *mut State) -> &'a mut Run {
        // SAFETY: functions of ours borrow it one at a time, and not across anything that runs Lua code.
        let shared = unsafe { &mut *Shared::of(state) };
        shared.run.as_mut().unwrap_or(&mut shared.idle)
    }
}

/// The server while no script runs.
struct Nobody;

impl Server for Nobody {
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

/// Lua's allocator.
///
/// # Safety
/// `shared` is a [`Shared`]; the rest is as Lua has it: a block with its size, or none, and the new size.
pub(crate) unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    const ALIGN: usize = 16;
    // SAFETY: no block is larger than half of all memory, so that sizes are good; the rest is the caller's.
    unsafe {
        let layout = |size| Layout::from_size_align_unchecked(size, ALIGN);
        let shared = shared.cast::<Shared>();
        let old = if block.is_null() { 0 } else { old };
        if new == 0 {
            if old > 0 {
                dealloc(block.cast(), layout(old));
                (*shared).used -= old;
            }
            return null_mut();
        }
        let more = new.saturating_sub(old);
        let lenient = (*shared).lenient;
        if new > isize::MAX as usize / 2
            || more > 0 && !lenient && (*shared).used + more > (*shared).limit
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
        (*shared).used = (*shared).used - old + new;
        made.cast()
    }
}
