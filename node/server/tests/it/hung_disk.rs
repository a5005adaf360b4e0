//! Tests for nodes whose disk does not complete its syncs.
