//! Forwarded commands take effect exactly once across failovers.
