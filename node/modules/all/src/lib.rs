//! The value types that live in crates of their own. A line here links one. So the server, the simulator and all tests that
//! call commands at random have it. `holdfast_engine::boxed` says how to write one.

#![forbid(unsafe_code)]

use holdfast_json_commands as _;
use holdfast_search as _;
use holdfast_series as _;
use holdfast_sketches as _;
use holdfast_vector_sets as _;
