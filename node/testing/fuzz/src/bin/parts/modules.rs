//! Search messages between shards, and the `DUMP` payloads of module types.

use super::engine::{engine_after, reply_of};
use crate::harness::{Seeds, words};
use holdfast_engine::Engine;
use holdfast_engine::fanout::{Answer, Next, Part, Progress, Question, SPREAD, Serving, Shard};
use holdfast_ids::{NodeId, SlotSet};
use holdfast_rdb::DumpCodec;
use holdfast_resp::reply;

/// The data of each shard.
const DOCUMENTS: &str = "FT.CREATE i SCHEMA t TEXT g TAG n NUMERIC \
    v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2;\
    HSET a t red g x n 1 v aaa?;HSET b t red g y n 2 v bbb?";
const COMMANDS: &[&str] = &[
    "FT.SEARCH i red SORTBY n",
    "FT.AGGREGATE i * LOAD * SORTBY 1 @n",
    "FT.AGGREGATE i * GROUPBY 1 @g REDUCE SUM 1 @n",
    "FT.HYBRID i SEARCH red VSIM @v aaa? KNN 2 K 3 LOAD 1 @n",
    "FT.SPELLCHECK i rad",
    "FT.INFO i",
    "FT.TAGVALS i g",
    "FT.MGET i a b",
    "FT.ALIASADD j i",
    "FT.DROPINDEX i DD",
];
const STEPS_MAX: u64 = 100;

fn respond(engine: &mut Engine, shard: &Shard, question: Question) -> Vec<u8> {
    let argv = Vec::from_iter(question.argv.iter().map(Vec::as_slice));
    let command = Engine::command(argv[0]).unwrap();
    engine.finding.part = Some(Part {
        command,
        note: question.note,
        serving: Some(Serving {
            is_primary: true,
            owned: shard.slots.clone(),
            ..Serving::default()
        }),
    });
    reply_of(&argv, |call| {
        let _ = engine.execute((SPREAD[0].part)(&command.spec).unwrap(), call);
    })
}

/// Runs a command on two shards, and returns its reply. `intercept` gets each note and response.
fn fan_out(command: &str, mut intercept: impl FnMut(&mut Vec<u8>)) -> Vec<u8> {
    let mut engines = [DOCUMENTS; 2].map(|it| engine_after(it).0);
    let shards = [(0, (0, 8191)), (1, (8192, 16383))].map(|(id, range)| Shard {
        primary: NodeId([id; 20]),
        replicas: Vec::new(),
        address: String::new(),
        slots: SlotSet::from_ranges([range]),
    });
    let argv = words(command.as_bytes(), b' ');
    let mut coordinator = (SPREAD[0].begin)(Engine::command(argv[0]).unwrap(), &argv);
    let mut answers = Vec::new();
    reply_of(&argv, |call| {
        for step in 0..STEPS_MAX {
            let progress = Progress {
                me: shards[0].primary,
                shards: &shards,
                answers: &mut answers,
                reads_replicas: false,
                now_ms: step * 1000,
                time_limit_ms: 5000,
            };
            let questions = match coordinator.advance(&mut engines[0], call, progress) {
                Next::Ask(questions) => questions,
                Next::Wait(_) => continue,
                Next::Done => return,
            };
            answers.clear();
            for mut question in questions {
                let to = usize::from(question.to.0[0]);
                intercept(&mut question.note);
                let mut response = respond(&mut engines[to], &shards[to], question);
                intercept(&mut response);
                answers.push(Answer::Given(response));
            }
        }
        panic!("{command} outlasts its time limit");
    })
}

/// The first two bytes select a command and one of its messages, which the rest replaces.
pub fn message(data: &[u8]) {
    let [command, selected, replacement @ ..] = data else {
        return;
    };
    let mut numbers = 0..;
    fan_out(
        COMMANDS[usize::from(*command) % COMMANDS.len()],
        |message| {
            if numbers.next() == Some(usize::from(*selected)) {
                *message = replacement.to_vec();
            }
        },
    );
}

pub fn message_seeds() -> Seeds {
    let mut seeds = Vec::new();
    for (selector, command) in (0..).zip(COMMANDS) {
        let mut numbers = 0..;
        let reply = fan_out(command, |message| {
            seeds.push([&[selector, numbers.next().unwrap()], &message[..]].concat());
        });
        assert_ne!(reply[0], b'-', "{command}: {}", reply.escape_ascii());
    }
    seeds
}

fn is_restored(value: &[u8]) -> bool {
    let codec = DumpCodec {
        ignore_checksum: true,
        ..DumpCodec::default()
    };
    let decoded = codec.decode(&[value, &[11, 0], &[0; 8]].concat());
    if let Ok(value) = &decoded {
        codec.decode(&codec.encode(value.as_ref())).unwrap();
    }
    decoded.is_ok()
}

/// The input is a payload without its footer.
pub fn dump(data: &[u8]) {
    is_restored(data);
}

pub fn dump_seeds() -> Seeds {
    let commands = [
        "JSON.SET k $ [1,{}]",
        "TS.CREATE k CHUNK_SIZE 48 LABELS a b;TS.MADD k 1 1.5 k 9 2 k 900 -7",
        "TS.ADD k 1 2 ENCODING UNCOMPRESSED CHUNK_SIZE 48",
        "BF.RESERVE k 0.1 2;BF.MADD k a b c",
        "CF.RESERVE k 4;CF.ADD k a",
        "CMS.INITBYDIM k 2 2;CMS.INCRBY k a 1",
        "TOPK.RESERVE k 2 2 2 0.9;TOPK.ADD k a b",
        "TDIGEST.CREATE k;TDIGEST.ADD k 1 2",
        "VADD k VALUES 2 1 2 a SETATTR {};VADD k VALUES 2 3 1 b",
        "FT.SUGADD k red 1 PAYLOAD a",
    ];
    let seed = |commands| {
        let (_, bytes) = engine_after(&format!("{commands};DUMP k"));
        let (reply, _) = reply::parse(&bytes).unwrap().unwrap();
        let (value, _) = reply.as_bytes().unwrap().split_last_chunk::<10>().unwrap();
        assert!(is_restored(value), "{commands}");
        value.to_vec()
    };
    commands.map(seed).into()
}
