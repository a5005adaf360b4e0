//! Executes commands on an engine that has all modules.

use crate::harness::{words, written};
use holdfast_engine::{Call, Effects, Engine, EngineConfig, Mode, Rng};
use holdfast_modules as _;
use holdfast_rdb::DumpCodec;
use holdfast_resp::Proto;

pub fn reply_of(argv: &[&[u8]], run: impl FnOnce(&mut Call<'_>)) -> Vec<u8> {
    written(|reply| {
        run(&mut Call {
            argv,
            db: 0,
            slot: None,
            proto: Proto::Resp2,
            now_ms: 1000,
            mode: Mode::Primary,
            may_block: false,
            rng: &mut Rng::new(1),
            reply: reply.into(),
            blobs: None,
            fx: &mut Effects::new(),
        })
    })
}

pub fn execute(engine: &mut Engine, argv: &[&[u8]]) -> Vec<u8> {
    reply_of(argv, |call| {
        let _ = engine.execute(Engine::command(argv[0]).unwrap(), call);
    })
}

/// Returns an engine that has executed `commands`, and its last reply.
pub fn engine_after(commands: &str) -> (Engine, Vec<u8>) {
    let mut engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
    let mut reply = Vec::new();
    for command in commands.split(';') {
        reply = execute(&mut engine, &words(command.as_bytes(), b' '));
        assert_ne!(reply[0], b'-', "{command}: {}", reply.escape_ascii());
    }
    (engine, reply)
}
