//! `holdfast restore` from an archive, and `holdfast log find`.
