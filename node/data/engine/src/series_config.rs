//! The directives of time series.

/// What time series are like whose commands do not say it (`ts-…`).
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesConfig {
    /// Milliseconds; 0 for ever.
    pub retention_ms: u64,
    pub chunk_bytes: u32,
    /// What becomes of a sample whose time another one has, by name.
    pub duplicates: String,
    /// Samples so close to the last one are ignored.
    pub ignore_ms: u64,
    pub ignore_difference: f64,
    /// Which other series are made beside a new one.
    pub compactions: String,
    /// How samples lie in these, by name.
    pub encoding: String,
}

impl Default for SeriesConfig {
    fn default() -> Self {
        SeriesConfig {
            retention_ms: 0,
            chunk_bytes: 4096,
            duplicates: "block".into(),
            ignore_ms: 0,
            ignore_difference: 0.0,
            compactions: String::new(),
            encoding: "compressed".into(),
        }
    }
}
