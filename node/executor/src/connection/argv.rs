//! Commands that are kept to be executed later. They share the buffers of their large arguments.

use holdfast_engine::Engine;
use std::ops::Deref;
use std::sync::Arc;

/// An argument of this size is sent on from the buffer that it was read into. Copying a smaller one
/// saves system calls, and lets the client's connection reuse the buffer.
pub(crate) const SHARED_BYTES_MIN: usize = 1 << 20;

/// A command kept to be executed later.
pub type OwnedArgv = Vec<Argument>;

/// An argument of a kept command.
#[derive(Clone, Debug)]
pub enum Argument {
    Own(Box<[u8]>),
    /// Shares the buffer that the argument was read into.
    Shared(Arc<Vec<u8>>),
}

impl Argument {
    /// Keeps an argument of the current command. It is copied unless it is on
    /// [offer](Engine::offer).
    #[inline]
    pub(crate) fn keep(engine: &Engine, bytes: &[u8]) -> Argument {
        if bytes.len() >= Engine::OFFER_BYTES_MIN
            && let Some(shared) = engine.offered_at(bytes)
        {
            return Argument::Shared(shared);
        }
        Argument::from(bytes)
    }
}

impl From<&[u8]> for Argument {
    fn from(bytes: &[u8]) -> Argument {
        Argument::Own(bytes.into())
    }
}

impl Deref for Argument {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Argument::Own(bytes) => bytes,
            Argument::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for Argument {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Keeps the current command.
pub(crate) fn keep_argv(engine: &Engine, argv: &[&[u8]]) -> OwnedArgv {
    argv.iter().map(|it| Argument::keep(engine, it)).collect()
}

/// Returns the memory of a kept command beyond the length of its arguments.
pub(crate) fn overhead_of(argv: &[Argument]) -> usize {
    let padding = |it: &Argument| holdfast_heap::block_bytes(it.len()) - it.len();
    size_of_val(argv) + argv.iter().map(padding).sum::<usize>()
}

/// Returns the buffers to [offer](Engine::offer) when a kept command is executed.
pub(crate) fn shared_buffers(argv: &[Argument]) -> impl Iterator<Item = Arc<Vec<u8>>> {
    argv.iter().filter_map(|it| match it {
        Argument::Shared(bytes) => Some(bytes.clone()),
        Argument::Own(_) => None,
    })
}
