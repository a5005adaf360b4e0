//! Fuzzes the parser for JSON text from clients, files and other servers, and the loader for older
//! RDB formats.
#![no_main]

use std::borrow::Cow;

use holdfast_json::rdb::{self, FileItem, FileItems};
use holdfast_json::{MAX_DEPTH, Parser, Rules, Source, parse};
use libfuzzer_sys::fuzz_target;

/// Decodes the fuzz input into a stream of RDB items.
struct Items<'a>(&'a [u8]);

impl FileItems for Items<'_> {
    fn next(&mut self) -> Result<FileItem<'_>, String> {
        let (first, rest) = self.0.split_first().ok_or("the end")?;
        let len = usize::from(first >> 2).min(rest.len());
        let (bytes, rest) = rest.split_at(len);
        self.0 = rest;
        let number = bytes
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte));
        Ok(match first & 3 {
            0 => FileItem::Double(f64::from_bits(number)),
            1 => FileItem::String(Cow::Borrowed(bytes)),
            _ => FileItem::Integer(number),
        })
    }
}

fuzz_target!(|data: &[u8]| {
    for source in [Source::Valkey, Source::Redis, Source::Copy] {
        let rules = Rules {
            source,
            depth: MAX_DEPTH,
        };
        let whole = parse(data, rules);
        let mut parser = Parser::new(rules);
        let in_steps = loop {
            match parser.step(data, 5) {
                Ok(false) => {}
                Ok(true) => break Ok(parser.finish()),
                Err(error) => break Err(error),
            }
        };
        assert_eq!(whole, in_steps);
        if let Ok((document, depth)) = whole {
            let text = document.to_text();
            assert_eq!(text.len(), document.text_len());
            let (again, same_depth) = parse(&text, rules).expect("what we write, we read");
            assert_eq!((again.to_text(), same_depth), (text, depth));
        }
    }
    if let Some((version, items)) = data.split_first() {
        if let Ok(document) = rdb::load(u16::from(version % 5), &mut Items(items)) {
            document.to_text();
        }
    }
});
