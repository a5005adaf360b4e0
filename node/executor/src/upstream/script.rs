//! State for scripts that are replicated verbatim rather than by their effects. `sources/script.rs`
//! executes them.

/// Name of the RDB auxiliary field that holds a script.
pub(crate) const SCRIPT_FIELD: &str = "lua";

/// State of a running replicated script, in addition to the state that every script has.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub db: u16,
    /// Whether the script has called a non-deterministic command, such as `TIME` or `SPOP`. It may
    /// not write after that.
    pub is_random: bool,
    /// The error for a call that this node could not execute.
    pub refused: Option<String>,
}
