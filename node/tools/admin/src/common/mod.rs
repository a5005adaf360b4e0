//! Code that several commands share. A command imports from here, and never from another command.

pub mod age;
pub mod archive;
mod catch_up;
pub mod command_line;
pub mod damage;
pub mod data_files;
pub mod driver;
mod evictions;
pub mod facts;
pub mod hook;
pub mod inspection;
pub mod lease;
pub mod log_client;
pub mod memory;
pub mod observer;
pub mod peer;
pub mod process;
pub mod reconciler;
pub mod reply;
pub mod screen;
pub mod selectors;
pub mod settings;
pub mod shape_file;
pub mod unsupported;
pub mod waits;
