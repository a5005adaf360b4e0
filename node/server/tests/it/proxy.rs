//! `holdfast proxy`.
