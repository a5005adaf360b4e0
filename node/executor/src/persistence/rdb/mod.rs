//! Saves and loads RDB files.

pub mod aux_fields;
pub(crate) mod collections;
pub mod load;
pub mod save;
