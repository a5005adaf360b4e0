//! Integration tests of the script runtime.

mod any_script;
mod scripts;
