//! Integration tests of the crate's public API.

mod model;
mod ranking;
mod shapes;
mod syntax;
mod vectors;

use holdfast_index::{
    Document, Error, Found, Index, Query, Schema, Scratch, Search, Syntax, Value,
};

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % end as u64) as usize
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Generates a list of random length, with up to `most` items.
    fn some<T>(&mut self, most: usize, mut item: impl FnMut(&mut Random) -> T) -> Vec<T> {
        (0..self.below(most + 1)).map(|_| item(self)).collect()
    }
}

fn schema(args: &str) -> Result<Schema, Error> {
    Schema::parse(&args.split(' ').collect::<Vec<_>>())
}

/// Builds an index whose documents have the keys 0, 1, 2 and so on.
fn index(args: &str, docs: &[&[&str]]) -> Index {
    let mut index = Index::new(schema(args).unwrap(), 7);
    for (key, fields) in docs.iter().enumerate() {
        let values: Vec<Value<'_>> = fields.iter().map(|field| (*field).into()).collect();
        index
            .put(key.to_string().as_bytes(), &Document::new(&values))
            .unwrap();
    }
    index
}

/// Parses a dialect 2 query with `$p` bound to `param`.
fn parse(index: &Index, text: &str, param: &[u8]) -> Result<Query, Error> {
    let syntax = Syntax {
        dialect: 2,
        params: &[(b"p", param)],
        no_stopwords: false,
    };
    Query::parse(index.schema(), text.as_bytes(), &syntax)
}

fn run(index: &Index, text: &str, param: &[u8], search: &Search<'_>) -> Result<Found, Error> {
    index.search(&parse(index, text, param)?, search, &mut Scratch::default())
}

fn number(key: &[u8]) -> usize {
    str::from_utf8(key).unwrap().parse().unwrap()
}

fn keys(index: &Index, found: &Found) -> Vec<usize> {
    found
        .hits
        .iter()
        .map(|hit| number(index.key(hit.doc)))
        .collect()
}
