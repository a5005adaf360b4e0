"""A soak test of real processes. See docs/internals/soak.md."""
