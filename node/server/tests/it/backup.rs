//! `holdfast backup`.
