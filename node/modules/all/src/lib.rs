//! Links the value types that are implemented in separate crates. Adding a line here makes a type
//! available to the server, the simulator and all randomized command tests. See
//! `holdfast_engine::boxed` for how to implement one.

#![forbid(unsafe_code)]

use holdfast_json_commands as _;
use holdfast_search as _;
use holdfast_series as _;
use holdfast_sketches as _;
use holdfast_vector_sets as _;
