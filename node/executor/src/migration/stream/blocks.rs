//! A queue of encoded commands that grows, and joins another one, without copying them.

use super::command_len;
use crate::account::{Account, Buffer};
use holdfast_resp::{format_i64, write};

/// Size at which the next command starts a new block.
const BLOCK_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Blocks {
    blocks: Vec<Buffer>,
    bytes: usize,
    /// The database that the commands so far have selected.
    db: Option<u16>,
}

impl Blocks {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn select(&mut self, account: &Account, db: u16) {
        if self.db.replace(db) != Some(db) {
            self.write(account, db, &[b"SELECT", format_i64(db.into()).as_bytes()]);
        }
    }

    /// Appends an encoded command without copying it.
    pub fn push(&mut self, account: &Account, db: u16, command: Buffer) {
        self.select(account, db);
        self.bytes += command.len();
        self.blocks.push(command);
    }

    pub fn write(&mut self, account: &Account, db: u16, argv: &[&[u8]]) {
        self.select(account, db);
        let open = self.blocks.pop_if(|it| it.len() < BLOCK_BYTES);
        let mut block = open.unwrap_or_else(|| account.adopt(Vec::new()));
        let len = command_len(argv) as usize;
        block.edit(|out| {
            out.reserve(len);
            write::command(out, argv);
            if out.len() >= BLOCK_BYTES {
                out.shrink_to_fit();
            }
        });
        self.bytes += len;
        self.blocks.push(block);
    }

    /// Appends a queue from which nothing has been taken, so that it starts with `SELECT`.
    pub fn append(&mut self, other: Blocks) {
        self.blocks.extend(other.blocks);
        self.bytes += other.bytes;
        self.db = other.db.or(self.db);
    }

    pub fn take(&mut self) -> Vec<Buffer> {
        self.bytes = 0;
        std::mem::take(&mut self.blocks)
    }
}
