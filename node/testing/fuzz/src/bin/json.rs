//! JSON text, paths and commands.
#![no_main]

mod harness;

use harness::{Parser, Seeds, texts};
use holdfast_json::rdb::{self, FileItem, FileItems};
use holdfast_json::{
    Change, Command, Context, Dialect, Document, MAX_DEPTH, Rules, Source, apply, parse, run,
};
use std::borrow::Cow;

const PARSERS: &[Parser] = &[(text, || texts(&[DOCUMENT])), (commands, command_seeds)];

const DOCUMENT: &str = r#"{"a":[1,-2.5e3,{"b":"x\u00e9\n"}],"b":true,"c":null}"#;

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

/// Fuzzes the parser for JSON text from clients, files and other servers, and the loader for older
/// RDB formats.
fn text(data: &[u8]) {
    for source in [Source::Valkey, Source::Redis, Source::Copy] {
        let rules = Rules {
            source,
            depth: MAX_DEPTH,
        };
        let whole = parse(data, rules);
        let mut parser = holdfast_json::Parser::new(rules);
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
            let (again, new_depth) = parse(&text, rules).expect("what we write, we read");
            assert_eq!(again.to_text(), text);
            // The depth includes values that a duplicate key has replaced.
            assert!(new_depth <= depth);
        }
    }
    if let Some((version, items)) = data.split_first()
        && let Ok(document) = rdb::load(u16::from(version % 5), &mut Items(items))
    {
        document.to_text();
    }
}

const COMMANDS: [Command; 22] = [
    Command::ArrAppend,
    Command::ArrIndex,
    Command::ArrInsert,
    Command::ArrLen,
    Command::ArrPop,
    Command::ArrTrim,
    Command::Clear,
    Command::Debug,
    Command::Del,
    Command::Get,
    Command::Merge,
    Command::NumIncrBy,
    Command::NumMultBy,
    Command::NumPowBy,
    Command::ObjKeys,
    Command::ObjLen,
    Command::Resp,
    Command::Set,
    Command::StrAppend,
    Command::StrLen,
    Command::Toggle,
    Command::Type,
];

/// Fuzzes command sequences on one document in both dialects, and checks that a replica applying
/// the effects ends up with the same text.
fn commands(data: &[u8]) {
    for dialect in [Dialect::Valkey, Dialect::Redis] {
        let context = Context {
            dialect,
            resp3: data.first().is_some_and(|byte| byte & 1 == 0),
            is_foreign: false,
            has_copies: true,
            max_size: 1 << 20,
            max_depth: 128,
            max_answer: 1 << 20,
            max_output: usize::MAX,
            budget: Default::default(),
        };
        let (mut document, mut copy) = (None, None);
        // Each line is a command with tab-separated arguments.
        for line in data.split(|byte| *byte == b'\n') {
            let Some((first, rest)) = line.split_first() else {
                continue;
            };
            let command = COMMANDS[usize::from(*first) % COMMANDS.len()];
            let args: Vec<_> = match rest {
                [] => Vec::new(),
                _ => rest.split(|byte| *byte == b'\t').collect(),
            };
            let Ok(outcome) = run(command, &context.clone(), &mut document, &args) else {
                continue;
            };
            match outcome.change {
                Change::None | Change::Unchanged => {}
                Change::Deleted => (document, copy) = (None, None),
                Change::Changed(effects) | Change::Replaced(effects, _) => {
                    for it in &effects {
                        let args: Vec<_> = it.args.iter().map(|arg| &arg[..]).collect();
                        apply(it.command.as_bytes(), &mut copy, &args).expect("copies follow");
                    }
                }
            }
            let text = |document: &Option<Document>| document.as_ref().map(Document::to_text);
            assert_eq!(text(&document), text(&copy));
        }
    }
}

fn command_seeds() -> Seeds {
    let set = COMMANDS.iter().position(|it| matches!(it, Command::Set));
    let first = [&[set.unwrap() as u8][..], b"$\t", DOCUMENT.as_bytes()].concat();
    let mut seeds = Seeds::new();
    // These selectors do not include the line separator.
    for command in COMMANDS.len()..2 * COMMANDS.len() {
        for args in [
            "$..*",
            ".a\t0\t1",
            "$.a[0:2:1]\t2",
            "$..['b']\t\"y\"",
            "$.a[?(@.b==\"x\"||@>0)]",
        ] {
            seeds.push([&first[..], &[b'\n', command as u8], args.as_bytes()].concat());
        }
    }
    seeds
}
