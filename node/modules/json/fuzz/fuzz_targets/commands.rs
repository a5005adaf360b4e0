//! Fuzzes command sequences on one document in both dialects, and checks that a replica applying
//! the effects ends up with the same text.
#![no_main]

use holdfast_json::{Change, Command, Context, Dialect, Document, apply, run};
use libfuzzer_sys::fuzz_target;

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

fuzz_target!(|data: &[u8]| {
    for dialect in [Dialect::Valkey, Dialect::Redis] {
        let context = Context {
            dialect,
            resp3: data.first().is_some_and(|byte| byte & 1 == 0),
            is_foreign: false,
            has_copies: true,
            max_size: 1 << 20,
            max_depth: 128,
            max_answer: 1 << 20,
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
});
