//! `FT.AGGREGATE`.

pub(crate) const COMMANDS: &[holdfast_engine::Command] = &[];

#[derive(Default)]
pub(crate) struct Cursors {}

impl Cursors {
    pub fn expire(&mut self, _now_ms: u64) {}

    pub fn drop_index(&mut self, _db: u16, _name: &[u8]) {}

    pub fn count(&self, _db: u16, _name: &[u8]) -> usize {
        0
    }

    pub fn len(&self) -> usize {
        0
    }
}
