//! Tests for archives whose times are disordered.
