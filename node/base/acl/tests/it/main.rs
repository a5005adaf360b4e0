//! Integration tests of users and permissions.

mod accounts;
mod common;
mod permissions;
mod rules;
