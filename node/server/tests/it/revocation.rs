//! Tests that revoked access stays revoked.
