//! Tests which commands count as an access to a key for eviction purposes. The rules are Valkey's.

use holdfast_engine::{AccessNote, Engine, EngineConfig, Eviction};
use holdfast_fixtures::Node;
use holdfast_testkit::notation::words;
use std::collections::BTreeSet;

const SETUP: &str = "
    set s 10
    set w word
    set e 1 ex 1000
    rpush l a b c
    rpush l2 z
    sadd t a b
    sadd t2 a c
    zadd z 1 a 2 b
    zadd z2 1 a
    hset h f 1 g 2
    geoadd q 1 1 a 2 2 b
    pfadd p a
    pfadd p2 b
    xadd x 1-1 f v
    xadd x 2-1 f v
    xgroup create x g 0
    xreadgroup group g c count 1 streams x >
";

const KEYS: [&str; 14] = [
    "s", "w", "e", "l", "l2", "t", "t2", "z", "z2", "h", "q", "p", "p2", "x",
];

/// Every command that takes keys, in each variant that reads or writes them differently.
const CALLS: &str = "
    get s
    get w
    getrange w 0 1
    substr w 0 1
    strlen s
    getex s
    getex s ex 100
    getex s persist
    getdel s
    set s 1
    set w v
    set s 1 xx
    set s 1 nx
    set s 1 get
    set s 1 keepttl
    set s 1 ex 100
    set s 1 ifeq 10
    set s 1 ifeq 11
    setnx s 1
    setnx new 1
    setex s 100 1
    psetex s 100000 1
    getset s 1
    append w x
    append s 1
    append new x
    setrange w 1 x
    setrange new 1 x
    incr s
    decr s
    incrby s 5
    decrby s 5
    incrbyfloat s 0.5
    mget s w l
    mset s 1 w 2
    msetnx s 1 new 2
    msetnx new 1 new2 2
    msetex 2 s 1 w 2 ex 100
    delifeq s 11
    delifeq s 10
    delex s ifeq 11
    digest s
    increx s
    increx s nx
    increx s ubound 5
    xcfgset x idmp-maxsize 5
    xdelex x ids 1 1-1
    xidmprecord x p i 1-1
    xackdel x g ids 1 1-1
    xnack x g fail ids 1 1-1
    lcs s w
    setbit w 1 1
    getbit w 1
    bitcount w
    bitpos w 1
    bitop not new w
    bitop not s w
    bitop and s w s
    bitfield w get u8 0
    bitfield w set u8 0 1
    bitfield w incrby u8 0 0
    bitfield_ro w get u8 0
    pfadd p b
    pfadd p a
    pfadd new a
    pfcount p
    pfcount p p2
    pfmerge p p2
    pfmerge new p p2
    lpush l x
    rpush l x
    lpushx l x
    rpushx l x
    lpop l
    rpop l
    lpop l 2
    lrange l 0 -1
    llen l
    lindex l 0
    lset l 0 x
    linsert l before a x
    linsert l before nothing x
    lrem l 0 a
    lrem l 0 nothing
    ltrim l 0 0
    ltrim l 0 -1
    lpos l a
    lmove l l2 left right
    lmove l l left right
    lmove l new left right
    lmovem l l2 left right count 2 bulk
    blmovem l l left right 0
    rpoplpush l l2
    lmpop 2 new l left
    blpop l 0
    brpop l 0
    blmove l l2 left right 0
    brpoplpush l l2 0
    blmpop 0 1 l left
    sadd t x
    sadd t a
    srem t a
    srem t nothing
    sismember t a
    smismember t a b
    scard t
    smembers t
    srandmember t
    srandmember t 2
    spop t
    spop t 1
    smove t t2 a
    smove t t2 nothing
    sinter t t2
    sunion t t2
    sdiff t t2
    sintercard 2 t t2
    sunioncard 2 t t2
    sdiffcard 2 t t2
    sinterstore new t t2
    sunionstore new t t2
    sdiffstore new t t2
    sunionstore s t t2
    sunionstore t t t2
    sscan t 0
    zadd z 5 a
    zadd z 5 c
    zadd z 1 a
    zadd z nx 1 a
    zincrby z 1 a
    zrem z a
    zrem z nothing
    zscore z a
    zmscore z a b
    zcard z
    zcount z 0 9
    zlexcount z - +
    zrank z a
    zrevrank z a
    zrange z 0 -1
    zrevrange z 0 -1
    zrangebyscore z 0 9
    zrevrangebyscore z 9 0
    zrangebylex z - +
    zrevrangebylex z + -
    zrangestore new z 0 -1
    zrangestore s z 0 -1
    zpopmin z
    zpopmax z
    zmpop 1 z min
    bzpopmin z 0
    bzpopmax z 0
    bzmpop 0 1 z min
    zrandmember z
    zrandmember z 2
    zremrangebyscore z 1 1
    zremrangebyrank z 0 0
    zremrangebylex z - [a
    zremrangebyscore z 8 9
    zinter 2 z z2
    zunion 2 z z2
    zdiff 2 z z2
    zintercard 2 z z2
    zinterstore new 2 z z2
    zunionstore new 2 z z2
    zdiffstore new 2 z z2
    zunionstore s 2 z z2
    zscan z 0
    geoadd q 1 1 x
    geopos q a
    geodist q a b
    geohash q a
    georadius q 0 0 1000 km
    georadius_ro q 0 0 1000 km
    georadiusbymember q a 1000 km
    georadiusbymember_ro q a 1000 km
    georadius q 0 0 1000 km store new
    geosearch q frommember a byradius 1000 km
    geosearchstore new q frommember a byradius 1000 km
    hset h f 5
    hset h new 5
    hsetnx h f 5
    hsetnx h new 5
    hmset h f 5
    hsetex h ex 100 fields 1 f 5
    hget h f
    hmget h f g
    hgetall h
    hgetex h fields 1 f
    hgetex h ex 100 fields 1 f
    hgetdel h fields 1 f
    hkeys h
    hvals h
    hlen h
    hexists h f
    hstrlen h f
    hdel h f
    hdel h nothing
    hincrby h f 1
    hincrbyfloat h f 0.5
    hrandfield h
    hrandfield h 2
    hscan h 0
    hexpire h 100 fields 1 f
    hpexpire h 100000 fields 1 f
    hexpireat h 9000000000 fields 1 f
    hpexpireat h 9000000000000 fields 1 f
    hpersist h fields 1 f
    httl h fields 1 f
    hpttl h fields 1 f
    hexpiretime h fields 1 f
    hpexpiretime h fields 1 f
    xadd x 9-1 f v
    xadd x nomkstream 9-1 f v
    xlen x
    xrange x - +
    xrevrange x + -
    xread streams x 0
    xread streams x 2-1
    xreadgroup group g c streams x >
    xreadgroup group g c streams x 0
    xack x g 1-1
    xclaim x g d 0 1-1
    xautoclaim x g d 0 0
    xpending x g
    xpending x g - + 9
    xdel x 1-1
    xtrim x maxlen 1
    xtrim x maxlen 9
    xsetid x 9-1
    xinfo stream x
    xinfo groups x
    xinfo consumers x g
    xgroup create x other 0
    xgroup setid x g 0
    xgroup createconsumer x g d
    xgroup delconsumer x g c
    xgroup destroy x g
    exists s
    exists s w
    type s
    ttl s
    pttl s
    expiretime s
    pexpiretime s
    object encoding s
    object refcount s
    touch s
    touch s w
    expire s 100
    pexpire s 100000
    expireat s 9000000000
    pexpireat s 9000000000000
    expire s 100 xx
    persist s
    persist e
    expire e 100 gt
    copy s new
    copy s w replace
    rename s new
    rename s w
    renamenx s new
    renamenx s w
    move s 1
    sort l alpha
    sort l alpha store new
    sort l by w* alpha
    sort_ro l alpha
    del w
    unlink w
    dump w
";

/// Commands that inspect only a key's existence, type or TTL, and do not count as an access.
const QUIET: [&str; 7] = [
    "exists",
    "type",
    "ttl",
    "pttl",
    "expiretime",
    "pexpiretime",
    "object",
];

/// Commands that replace the destination key. The new key gets fresh access metadata, even in
/// no-touch mode.
const RENEWS: [&str; 2] = ["copy", "rename"];

fn lines(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Returns the keys in a command's arguments.
fn named(argv: &[&[u8]]) -> BTreeSet<Vec<u8>> {
    let mut named = BTreeSet::new();
    let command = Engine::command(argv[0]).expect("a command");
    let spec = &command.resolve(argv).spec;
    let found = spec.each_key(argv, &mut |at, _| {
        named.insert(argv[at].to_vec());
    });
    assert!(found.is_ok() && !named.is_empty(), "{:?}", spec.name);
    named
}

/// Runs each command on keys whose access metadata is set to `old`, and checks which keys were
/// marked as accessed.
fn check(policy: &str, old: AccessNote, no_touch: bool) {
    let mut wrong = Vec::new();
    for line in lines(CALLS) {
        let mut node = Node::with(EngineConfig {
            eviction: Eviction::named(policy).expect("a policy"),
            ..EngineConfig::default()
        });
        node.now_ms = 1_700_000_000_000;
        for line in lines(SETUP) {
            let reply = node.run(line);
            assert!(!reply.starts_with("(error)"), "{line}: {reply}");
        }
        for key in KEYS {
            node.engine.set_access(0, key.as_bytes(), old, node.now_ms);
            let note = node.engine.access_note(0, key.as_bytes(), node.now_ms);
            assert_eq!(note, Some(old), "{key}");
        }
        node.engine.set_no_touch(no_touch);
        let reply = node.run(line);
        assert!(!reply.starts_with("(error)"), "{line}: {reply}");
        let words = words(line);
        let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let verb = line.split(' ').next().unwrap_or_default();
        let named = named(&argv);
        for key in KEYS.into_iter().chain(["new"]) {
            let key = key.as_bytes();
            let Some(note) = node.engine.access_note(0, key, node.now_ms) else {
                continue;
            };
            let is_new = key == b"new" || RENEWS.contains(&verb) && argv[2] == key;
            let counts = !QUIET.contains(&verb) && (!no_touch || verb == "touch");
            let expect = named.contains(key) && (counts || is_new);
            let key = String::from_utf8_lossy(key);
            if (note != old) != expect {
                wrong.push(format!("{line}: {key} {note:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{policy}: {wrong:#?}");
}

#[test]
fn commands_touch_their_keys() {
    check("allkeys-lru", AccessNote::IdleSeconds(1000), false);
    check("allkeys-lfu", AccessNote::Frequency(3), false);
}

#[test]
fn no_touch_mode_skips_access_updates() {
    check("allkeys-lru", AccessNote::IdleSeconds(1000), true);
    check("allkeys-lfu", AccessNote::Frequency(3), true);
}

/// `CALLS` must cover the commands that have keys, so that a new command is not left out.
#[test]
fn all_commands_with_keys_are_called() {
    let called: BTreeSet<&str> = lines(CALLS)
        .filter_map(|line| line.split(' ').next())
        .collect();
    // `RESTORE` sets the access metadata explicitly, and `PFDEBUG` is only for testing.
    let others = ["restore", "restore-asking", "pfdebug"];
    let missing: Vec<&str> = Engine::commands()
        .iter()
        .filter(|command| command.spec.module_category.is_none())
        .filter(|command| command.spec.has_keys() || !command.subcommands.is_empty())
        .map(|command| command.spec.name)
        .filter(|name| !called.contains(name) && !others.contains(name))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}
