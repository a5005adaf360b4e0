//! Keeps copies of the data in step: files, followers, and the targets of slots.
//!
//! The parts have the state and the rules ([`crate::persist`], [`crate::followers`],
//! [`crate::migrate`], [`crate::durable`]). Here is only what needs several of them, or lets
//! clients go on.

mod effects;
mod followers;
mod keys;
mod log;
mod questions;
mod rdb;
mod slots;
