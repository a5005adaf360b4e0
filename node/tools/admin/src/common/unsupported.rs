//! A bounded list of the values and definitions in an RDB file that Holdfast cannot hold.

use holdfast_rdb::Unsupported;

/// Further items are only counted.
const LISTED_MAX: usize = 100;

#[derive(Debug, Default)]
pub struct UnsupportedList {
    listed: Vec<String>,
    others: u64,
}

impl UnsupportedList {
    pub fn add(&mut self, item: &Unsupported) {
        match self.listed.len() < LISTED_MAX {
            true => self.listed.push(item.to_string()),
            false => self.others += 1,
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let rest = (self.others > 0).then(|| format!("{} more unsupported values", self.others));
        self.listed.iter().cloned().chain(rest).collect()
    }
}
