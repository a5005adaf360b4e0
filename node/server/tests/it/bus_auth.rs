//! Tests for the authentication of the cluster bus and slot migration.
