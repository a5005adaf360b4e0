//! Integration tests of the control plane.

mod cluster_commands;
