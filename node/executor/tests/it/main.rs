//! Integration tests of the executor. Most of its tests are unit tests, in `src/tests`.

mod soak;
