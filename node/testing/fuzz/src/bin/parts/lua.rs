//! `cjson.decode`, `cmsgpack.unpack` and `struct.unpack`. Decoded values are encoded again.

use crate::harness::{Seeds, written};
use holdfast_resp::Proto;
use holdfast_script::{
    Call, Called, Interpreter, Interrupt, LogLevel, Options, Progress, Script, Server,
};
use std::cell::RefCell;

/// Each script, and a valid input. `ARGV` has the input's first line and its remainder.
const SCRIPTS: [(&str, &[u8]); 4] = [
    (
        "cjson.decode_max_depth(1e9) cjson.decode_invalid_numbers(ARGV[1] == '')
        cjson.encode_invalid_numbers(true) cjson.encode(cjson.decode(ARGV[2]))",
        b"\n{\"a\\n\\u00e9\\ud83d\\ude00\":[-1.5e3,0x1f,inf,true,false,null,{}]}",
    ),
    (
        "cmsgpack.pack(cmsgpack.unpack(ARGV[2]))",
        b"\n\x81\xa1a\x93\xc0\xc3\xff\xdc\0\x02\xcaaaaa\xd3bbbbbbbb\xde\0\x01\xd9\x01a\xcd\x01\0",
    ),
    (
        "cmsgpack.unpack_one(ARGV[2], ARGV[1]) cmsgpack.unpack_limit(ARGV[2], ARGV[1], 1)",
        b"1\n\x01\x91\x02\x03",
    ),
    (
        "local start, format = ARGV[1]:match('^([^ ]*)(.*)')
        pcall(struct.size, format) struct.pack(format, struct.unpack(format, ARGV[2], start))",
        b"1 >!4 b x H <i3 f d c2 s\n11111111111111111111111111111111\0",
    ),
];

struct NoServer;

impl Server for NoServer {
    fn call(&mut self, _: &[&[u8]], _: Call, _: &mut Vec<u8>) -> Result<Called, String> {
        unreachable!("no script calls a command")
    }

    fn may_execute(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: LogLevel, _: &str) {}

    fn clock(&mut self) -> f64 {
        0.0
    }

    fn interrupt(&mut self) -> Interrupt {
        Interrupt::Continue
    }
}

thread_local! {
    static LUA: RefCell<(Interpreter, [Script; SCRIPTS.len()])> = {
        let mut lua = Interpreter::new(&Options {
            for_functions: false,
            allows_insecure: false,
            memory_bytes_max: 64 << 20,
            seed: 1,
            redis_version: "7.2.4".into(),
            valkey_version: "9.0.0".into(),
            server_name: "holdfast".into(),
        });
        let scripts = SCRIPTS.map(|(code, _)| lua.compile(code.as_bytes()).unwrap());
        RefCell::new((lua, scripts))
    };
}

fn run(selector: u8, input: &[u8]) -> Vec<u8> {
    let args = Vec::from_iter(input.splitn(2, |it| *it == b'\n'));
    LUA.with_borrow_mut(|(lua, scripts)| {
        let script = &scripts[usize::from(selector) % scripts.len()];
        assert_eq!(lua.start(script, &[], &args, &mut NoServer), Progress::Done);
        written(|out| _ = lua.finish(Proto::Resp2, &mut out.into()))
    })
}

/// The first byte selects the script.
pub fn decode(data: &[u8]) {
    if let [selector, input @ ..] = data {
        run(*selector, input);
    }
}

pub fn seeds() -> Seeds {
    let seed = |(selector, (_, input)): (u8, (&str, &[u8]))| {
        assert_eq!(String::from_utf8_lossy(&run(selector, input)), "$-1\r\n");
        [&[selector], input].concat()
    };
    // Mutations of deeply nested seeds would be slow, so the limits are tested only once.
    for (selector, level) in [(0, &b"["[..]), (0, b"{\"\":"), (1, b"\x91"), (1, b"\x81")] {
        let input = [vec![b'\n'], level.repeat(100_000)].concat();
        assert_eq!(run(selector, &input)[0], b'-');
    }
    (0..).zip(SCRIPTS).map(seed).collect()
}
