//! `HOLDFAST LOG`: reading committed changes and snapshots.
