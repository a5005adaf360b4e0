//! `FT.SEARCH`.

pub(crate) const COMMANDS: &[holdfast_engine::Command] = &[];
