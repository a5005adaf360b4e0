//! Tests that the same commands, times and random numbers produce the same replies, effects and
//! digest, and that a replica applying only the effects ends up with the same data.

use holdfast_engine::Rng;
use holdfast_fixtures::Node;

/// Returns a random command for any data type. It may fail.
fn command(rng: &mut Rng) -> String {
    let k = |rng: &mut Rng| format!("{{t}}{}", rng.below(30));
    let (a, b, c) = (k(rng), k(rng), k(rng));
    let n = rng.below(50);
    let commands = [
        format!("SET {a} {n}"),
        format!("SET {a} v{n} PX {}", 1 + rng.below(100)),
        format!("SET {a} v{n} EX {} GET", 1 + rng.below(3)),
        format!("SET {a} v{n} KEEPTTL NX GET"),
        format!("SETEX {a} 1 v"),
        format!("GETSET {a} v{n}"),
        format!("GETDEL {a}"),
        format!("GETEX {a} PX {}", 1 + rng.below(100)),
        format!("GETEX {a} PXAT {}", 999_990 + rng.below(2000)),
        format!("GETEX {a} PERSIST"),
        format!("APPEND {a} x{n}"),
        format!("INCRBY {a} {n}"),
        format!("INCRBYFLOAT {a} 0.{n}"),
        format!("SETRANGE {a} {n} abc"),
        format!("MSETNX {a} 1 {b} 2"),
        format!("MSETEX 2 {a} 1 {b} 2 PX {}", 1 + rng.below(100)),
        format!("DEL {a} {b} {c}"),
        format!("UNLINK {a}"),
        format!("RENAME {a} {b}"),
        format!("RENAMENX {a} {b}"),
        format!("COPY {a} {b}"),
        format!("MOVE {a} {}", rng.below(3)),
        format!("PEXPIRE {a} {}", rng.below(100)),
        format!("EXPIRE {a} -1"),
        format!("PEXPIREAT {a} {} GT", 1_000_000 + rng.below(3000)),
        format!("PERSIST {a}"),
        format!("GET {a}"),
        format!("MGET {a} {b} {c}"),
        format!("EXISTS {a} {b}"),
        "SCAN 0 COUNT 5".to_string(),
        "RANDOMKEY".to_string(),
        "KEYS *".to_string(),
        "DBSIZE".to_string(),
        format!("RPUSH {a} {n} b {n}"),
        format!("LPUSH {a} x y"),
        format!("LPOP {a}"),
        format!("RPOP {a} 2"),
        format!("LREM {a} 0 b"),
        format!("LTRIM {a} 1 -2"),
        format!("LINSERT {a} BEFORE b i{n}"),
        format!("LSET {a} 0 s{n}"),
        format!("LMOVE {a} {b} LEFT RIGHT"),
        format!("RPOPLPUSH {a} {b}"),
        format!("BLPOP {a} {b} 0"),
        format!("BRPOP {a} {b} 0"),
        format!("BLMOVE {a} {b} LEFT LEFT 0"),
        format!("LMPOP 2 {a} {b} LEFT COUNT 2"),
        format!("SADD {a} {n} m{n} other"),
        format!("SREM {a} {n} m{n}"),
        format!("SPOP {a}"),
        format!("SPOP {a} 3"),
        format!("SRANDMEMBER {a} 3"),
        format!("SMOVE {a} {b} other"),
        format!("SUNIONSTORE {a} {b} {c}"),
        format!("SINTERSTORE {a} {b} {c}"),
        format!("SDIFFSTORE {a} {b} {c}"),
        format!("HSET {a} f{n} {n} g x"),
        format!("HDEL {a} f{n} g"),
        format!("HINCRBY {a} g {n}"),
        format!("HINCRBYFLOAT {a} h 0.{n}"),
        format!("HSETNX {a} f{n} y"),
        format!("HRANDFIELD {a} 2"),
        format!("HSETEX {a} PX {n} FIELDS 2 f{n} {n} g x"),
        format!("HSETEX {a} FNX KEEPTTL FIELDS 1 f{n} y"),
        format!("HSETEX {a} KEEPTTL FIELDS 2 g 7 f{n} y"),
        format!("HSETEX {a} XX EX 0 FIELDS 2 g 7 f{n} y"),
        format!("HGETEX {a} PX {n} FIELDS 2 f{n} g"),
        format!("HGETEX {a} PERSIST FIELDS 2 f{n} g"),
        format!("HPEXPIRE {a} {n} FIELDS 3 f{n} g h"),
        format!("HPEXPIRE {a} {n} GT FIELDS 3 f1 g h"),
        format!("HPERSIST {a} FIELDS 2 g h"),
        format!("HGETDEL {a} FIELDS 2 f{n} g"),
        format!("HGETALL {a}"),
        format!("SORT {a} BY nosort GET {{t}}1*->g GET {{t}}2*->h STORE {b}"),
        format!("SORT {a} BY {{t}}none* ALPHA LIMIT 0 {n} STORE {b}"),
        format!("XADD {{t}}x IDMP {a} {} * f v", n % 3),
        format!("XADD {{t}}x IDMPAUTO p ACKED MAXLEN 9 * f {n}"),
        format!("XCFGSET {{t}}x IDMP-DURATION 1 IDMP-MAXSIZE {}", 2 + n / 48),
        "XGROUP CREATE {t}x g 0".to_string(),
        format!("XREADGROUP GROUP g c CLAIM {n} COUNT 2 STREAMS {{t}}x >"),
        format!("XTRIM {{t}}x MAXLEN ~ {n} DELREF"),
        format!("ZADD {a} {n} m{n} 1 other"),
        format!("ZADD {a} XX INCR 1.5 other"),
        format!("ZINCRBY {a} 0.{n} m{n}"),
        format!("ZREM {a} m{n}"),
        format!("ZPOPMIN {a}"),
        format!("ZPOPMAX {a} 2"),
        format!("BZPOPMIN {a} {b} 0"),
        format!("ZREMRANGEBYRANK {a} 0 0"),
        format!("ZUNIONSTORE {a} 2 {b} {c}"),
        format!("ZRANGESTORE {a} {b} 0 1"),
        format!("ZRANDMEMBER {a} 2"),
    ];
    if rng.below(600) == 0 {
        return ["FLUSHDB", "FLUSHALL"][rng.index(2)].into();
    }
    commands[rng.index(commands.len())].clone()
}

#[test]
fn execution_is_deterministic_and_effects_replicate_it() {
    for seed in 0..12 {
        let cluster = seed % 2 == 0;
        let mut rng = Rng::new(seed);
        // `one` and `two` share a hash seed, because `SCAN` and `RANDOMKEY` may depend on it. The
        // replica has a different seed, because applying effects must not.
        let (mut one, mut two) = (Node::new(cluster, seed), Node::new(cluster, seed));
        let mut copy = Node::new(cluster, seed + 1000);
        for step in 0..4000 {
            match rng.below(30) {
                0 => {
                    let by = rng.below(30);
                    one.now_ms += by;
                    two.now_ms += by;
                    // The replica's clock is independent.
                    copy.now_ms += rng.below(100);
                }
                1 => {
                    let budget = rng.index(5);
                    let now_ms = one.now_ms;
                    one.engine.active_expire_step(now_ms, budget, &mut one.fx);
                    two.engine.active_expire_step(now_ms, budget, &mut two.fx);
                }
                2 => {
                    one.db = rng.below(3) as u16;
                    two.db = one.db;
                }
                _ => {
                    let line = command(&mut rng);
                    assert_eq!(
                        one.run(&line),
                        two.run(&line),
                        "seed {seed} step {step}: {line}"
                    );
                }
            }
            let effects = one.fx.take_bytes();
            assert_eq!(effects, two.fx.take_bytes(), "seed {seed} step {step}");
            let now_ms = copy.now_ms;
            if let Err(error) = copy.engine.apply(&effects, &mut copy.apply, now_ms) {
                panic!(
                    "seed {seed} step {step}: {error}\n{}",
                    String::from_utf8_lossy(&effects)
                );
            }
            if step % 50 == 0 {
                let digest = one.engine.digest();
                assert_eq!(digest, two.engine.digest());
                assert_eq!(
                    digest,
                    copy.engine.digest(),
                    "seed {seed} step {step}: the copy differs"
                );
            }
        }
        assert_eq!(one.engine.digest(), copy.engine.digest(), "seed {seed}");
    }
}

/// Stored results must not depend on the iteration order of a set's members, which differs between
/// replicas.
#[test]
fn stored_results_do_not_depend_on_member_order() {
    for count in [20, 400, 2_000] {
        let (mut one, mut copy) = (Node::new(false, 1), Node::new(false, 2));
        for n in 0..count {
            for (node, n) in [(&mut one, n), (&mut copy, count - 1 - n)] {
                node.run(&format!("SADD s m{n}"));
                node.run(&format!("SADD t m{}", n * 2));
                node.run(&format!("ZADD z 0.{n} m{n}"));
                // Many members have equal weights.
                node.run(&format!("SET w_m{n} {}", n % 3));
            }
        }
        assert_eq!(one.engine.digest(), copy.engine.digest());
        one.fx.take_bytes();
        for line in [
            "SORT s BY nosort LIMIT 3 5 STORE d",
            "SORT s BY nosort DESC GET # GET w_* STORE d",
            "SORT s ALPHA DESC STORE d",
            "SORT s BY w_* STORE d",
            "SORT s BY w_* ALPHA LIMIT 0 7 STORE d",
            "SORT s BY w_* ALPHA DESC GET # STORE d",
            "SUNIONSTORE d s t",
            "SINTERSTORE d s t",
            "SDIFFSTORE d s t",
            "ZUNIONSTORE d 3 s t z WEIGHTS 0.1 0.7 0.3",
            "ZINTERSTORE d 3 s t z WEIGHTS 0.1 0.7 0.3",
            "ZUNIONSTORE d 3 s t z AGGREGATE MAX",
            "SPOP s 3",
            "SPOP t",
        ] {
            let reply = one.run(line);
            assert!(!reply.starts_with("(error)"), "{line}: {reply}");
            let (effects, now_ms) = (one.fx.take_bytes(), copy.now_ms);
            assert!(!effects.is_empty(), "{line}");
            if let Err(error) = copy.engine.apply(&effects, &mut copy.apply, now_ms) {
                panic!("{line}: {error}");
            }
            let digests = [&one, &copy].map(|node| node.engine.digest());
            assert_eq!(digests[0], digests[1], "{line} of {count}");
        }
    }
}
