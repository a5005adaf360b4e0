//! What is kept of scripts that a stream has as such. `sources/script.rs` executes them.

/// What an RDB file calls a script.
pub(crate) const SCRIPT_FIELD: &str = "lua";

/// What is known of such a script beside what is known of every one.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub db: u16,
    /// It has called one of [`RANDOM`].
    pub is_random: bool,
    /// What this node cannot do.
    pub refused: Option<String>,
}
