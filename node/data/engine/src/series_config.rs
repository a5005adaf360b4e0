//! Configuration of time series.

/// Default parameters for new time series (the `ts-…` directives).
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesConfig {
    /// Retention period in milliseconds; 0 keeps samples forever.
    pub retention_ms: u64,
    pub chunk_bytes: u32,
    /// Name of the policy for samples with a duplicate timestamp.
    pub duplicates: String,
    /// Samples within this time and value distance of the previous sample are ignored.
    pub ignore_ms: u64,
    pub ignore_difference: f64,
    /// Compaction rules, which define the downsampled series created along with each new series.
    pub compactions: String,
    /// Name of the sample encoding of those compacted series.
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
