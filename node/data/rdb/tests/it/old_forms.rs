//! Tests decoding of legacy encodings at their boundary lengths and values, and lenient decoding of
//! payloads that another node has accepted.

use holdfast_engine::types::TypeLimits;
use holdfast_engine::{BadPayload, StrValue, Value, ValueCodec};
use holdfast_rdb::{DumpCodec, crc64};

/// Builds a `DUMP` payload of the given type and version.
fn payload(kind: u8, value: &[u8], version: u16) -> Vec<u8> {
    let mut payload = [&[kind], value, &version.to_le_bytes()].concat();
    let sum = crc64(&payload);
    payload.extend_from_slice(&sum.to_le_bytes());
    payload
}

/// Encodes a length-prefixed RDB string.
fn framed(bytes: &[u8]) -> Vec<u8> {
    [&[0x80], &(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// Encodes a ziplist entry, without the previous entry's length.
fn entry(text: &[u8]) -> Vec<u8> {
    let number = std::str::from_utf8(text).ok().and_then(|t| t.parse().ok());
    let number = number.filter(|n: &i64| n.to_string().as_bytes() == text);
    if let Some(n) = number {
        let le = n.to_le_bytes();
        let fits = |bits: u32| n >= -(1 << (bits - 1)) && n < 1 << (bits - 1);
        return match n {
            0..=12 => vec![0xf1 + n as u8],
            _ if fits(8) => vec![0xfe, le[0]],
            _ if fits(16) => [&[0xc0], &le[..2]].concat(),
            _ if fits(24) => [&[0xf0], &le[..3]].concat(),
            _ if fits(32) => [&[0xd0], &le[..4]].concat(),
            _ => [&[0xe0], &le[..]].concat(),
        };
    }
    let len = text.len() as u32;
    let head = match len {
        0..=63 => vec![len as u8],
        64..=16_383 => (0x4000 | len as u16).to_be_bytes().to_vec(),
        _ => [&[0x80], &len.to_be_bytes()[..]].concat(),
    };
    [&head, text].concat()
}

fn ziplist(texts: &[Vec<u8>]) -> Vec<u8> {
    let (mut body, mut previous, mut last) = (Vec::new(), 0, 10);
    for text in texts {
        last = 10 + body.len();
        match u8::try_from(previous) {
            Ok(n) if n < 254 => body.push(n),
            _ => {
                body.push(254);
                body.extend_from_slice(&(previous as u32).to_le_bytes());
            }
        }
        body.extend_from_slice(&entry(text));
        previous = 10 + body.len() - last;
    }
    let bytes = (10 + body.len() + 1) as u32;
    [
        &bytes.to_le_bytes()[..],
        &(last as u32).to_le_bytes(),
        &(texts.len() as u16).to_le_bytes(),
        &body,
        &[0xff],
    ]
    .concat()
}

fn zipmap(texts: &[Vec<u8>]) -> Vec<u8> {
    let length = |len: usize| match len {
        0..254 => vec![len as u8],
        _ => [&[254], &(len as u32).to_le_bytes()[..]].concat(),
    };
    let mut map = vec![(texts.len() / 2) as u8];
    for (n, pair) in texts.as_chunks::<2>().0.iter().enumerate() {
        map.extend_from_slice(&length(pair[0].len()));
        map.extend_from_slice(&pair[0]);
        map.extend_from_slice(&length(pair[1].len()));
        // A value may be followed by unused bytes.
        let free = n % 3;
        map.push(free as u8);
        map.extend_from_slice(&pair[1]);
        map.extend_from_slice(&[b'?'; 3][..free]);
    }
    map.push(0xff);
    map
}

/// Returns distinct strings covering every length and integer at which the ziplist encoding
/// changes.
fn texts() -> Vec<Vec<u8>> {
    let mut texts: Vec<Vec<u8>> = [
        0, 1, 62, 63, 64, 65, 250, 251, 252, 253, 254, 255, 16_383, 16_384, 70_000,
    ]
    .iter()
    .map(|len| vec![b'x'; *len])
    .collect();
    let edges = [8, 16, 24, 32, 63].map(|bits| 1i64 << (bits - 1));
    let numbers = edges
        .into_iter()
        .flat_map(|n| [n - 1, n, n + 1, -n, -n - 1]);
    let numbers = numbers.chain([0, 1, 12, 13, -1, i64::MAX, i64::MIN]);
    texts.extend(numbers.map(|n| n.to_string().into_bytes()));
    texts.push(b"007".to_vec());
    texts
}

fn load(payload: &[u8]) -> Value {
    DumpCodec::default()
        .decode(payload)
        .expect("a good payload")
}

/// Returns the elements of a collection, with pairs flattened.
fn elements(value: &Value) -> Vec<Vec<u8>> {
    match value {
        Value::List(list) => list.to_vecs().collect(),
        Value::Set(set) => set.iter().map(|e| e.to_vec()).collect(),
        Value::Hash(hash) => {
            let pairs = hash.iter().map(|(f, v, _)| [f.to_vec(), v.to_vec()]);
            pairs.flatten().collect()
        }
        Value::Zset(zset) => {
            let pairs = zset.iter();
            let pairs = pairs.map(|(m, score)| [m.to_vec(), score.to_string().into_bytes()]);
            pairs.flatten().collect()
        }
        other => panic!("{other:?}"),
    }
}

fn sorted_pairs(texts: Vec<Vec<u8>>) -> Vec<Vec<Vec<u8>>> {
    let mut pairs: Vec<_> = texts.chunks(2).map(<[_]>::to_vec).collect();
    pairs.sort();
    pairs
}

#[test]
fn ziplists_decode_correctly() {
    let texts = texts();
    let one = framed(&ziplist(&texts));
    assert_eq!(elements(&load(&payload(10, &one, 6))), texts, "a list");
    // Combine every previous-entry length with each kind of following entry.
    for first in &texts {
        for second in [&b""[..], b"y", b"5", b"-70000"] {
            let both = [first.clone(), second.to_vec(), b"end".to_vec()];
            let list = load(&payload(10, &framed(&ziplist(&both)), 6));
            assert_eq!(elements(&list), both);
        }
    }
    let halves = texts.split_at(20);
    let nodes = [
        &[2],
        &framed(&ziplist(halves.0))[..],
        &framed(&ziplist(halves.1)),
    ]
    .concat();
    assert_eq!(
        elements(&load(&payload(14, &nodes, 7))),
        texts,
        "a quicklist"
    );
    let even = &texts[..texts.len() / 2 * 2];
    let expect = sorted_pairs(even.to_vec());
    let hash = load(&payload(13, &framed(&ziplist(even)), 6));
    assert_eq!(sorted_pairs(elements(&hash)), expect, "a hash");
    let hash = load(&payload(9, &framed(&zipmap(even)), 2));
    assert_eq!(sorted_pairs(elements(&hash)), expect, "a zipmap");
    let scored = ["a", "-3", "b", "0.5", "c", "7"].map(|t| t.as_bytes().to_vec());
    let zset = load(&payload(12, &framed(&ziplist(&scored)), 6));
    assert_eq!(elements(&zset), scored, "a sorted set");
}

#[test]
fn plain_collections_decode_correctly() {
    let texts = texts();
    let all: Vec<u8> = texts.iter().flat_map(|text| framed(text)).collect();
    let listed = [&[texts.len() as u8], &all[..]].concat();
    assert_eq!(elements(&load(&payload(1, &listed, 6))), texts);
    let (mut set, mut expect) = (elements(&load(&payload(2, &listed, 6))), texts.clone());
    set.sort();
    expect.sort();
    assert_eq!(set, expect);
    let even = &texts[..texts.len() / 2 * 2];
    let all: Vec<u8> = even.iter().flat_map(|text| framed(text)).collect();
    let listed = [&[even.len() as u8 / 2], &all[..]].concat();
    let hash = elements(&load(&payload(4, &listed, 6)));
    assert_eq!(sorted_pairs(hash), sorted_pairs(even.to_vec()));
    // Scores in text form, including the infinities.
    let zset = load(&payload(
        3,
        b"\x04\x01a\x031.5\x01b\xff\x01c\xfe\x01d\x05-2e10",
        6,
    ));
    let expect = ["b", "-inf", "d", "-20000000000", "a", "1.5", "c", "inf"];
    assert_eq!(elements(&zset), expect.map(|t| t.as_bytes().to_vec()));
    let nan = payload(3, b"\x01\x01a\xfd", 6);
    assert!(DumpCodec::default().decode(&nan).is_err());
}

#[test]
fn sets_of_integers_have_any_width() {
    for (width, numbers) in [
        (2, [-32_768i64, -1, 32_767]),
        (4, [-2_147_483_648, 32_768, 2_147_483_647]),
        (8, [i64::MIN, 2_147_483_648, i64::MAX]),
    ] {
        let mut ints = [(width as u32).to_le_bytes(), 3u32.to_le_bytes()].concat();
        for n in numbers {
            ints.extend_from_slice(&n.to_le_bytes()[..width]);
        }
        let set = elements(&load(&payload(11, &framed(&ints), 6)));
        let expect = numbers.map(|n| n.to_string().into_bytes());
        assert_eq!(set, expect);
    }
}

/// The decoder reads every string encoding: plain, integer and compressed.
#[test]
fn strings_are_numbers_or_compressed() {
    for (value, expect) in [
        (&b"\x03abc"[..], "abc"),
        (b"\x40\x03abc", "abc"),
        (b"\x80\0\0\0\x03abc", "abc"),
        (b"\x81\0\0\0\0\0\0\0\x03abc", "abc"),
        (b"\xc0\x80", "-128"),
        (b"\xc1\x00\x80", "-32768"),
        (b"\xc2\x00\x00\x00\x80", "-2147483648"),
        (b"\xc3\x05\x0a\x00a\xe0\x00\x00", "aaaaaaaaaa"),
    ] {
        let Value::Str(text) = load(&payload(0, value, 6)) else {
            panic!("no string");
        };
        assert_eq!(&*text.as_ref().text(), expect.as_bytes());
    }
}

/// A client's payload is validated strictly. A payload that another node has accepted, possibly
/// under different settings, must not be rejected, or the key would be lost in transit.
#[test]
fn payloads_accepted_by_another_node_load_leniently() {
    let value = Value::Str(StrValue::new(b"text"));
    let codec = DumpCodec::default();
    let good = codec.encode(value.as_ref());
    let mut unsummed = good.clone();
    let end = unsummed.len();
    unsummed[end - 8..].fill(0);
    let later = payload(0, b"\x04text", 900);
    let foreign = payload(0, b"\x04text", 16);
    let of = |strictness: (bool, bool)| DumpCodec {
        ignore_checksum: strictness.0,
        relaxed: strictness.1,
        limits: TypeLimits::default(),
        ..DumpCodec::default()
    };
    let bad = || Err(BadPayload::VersionOrChecksum);
    for (payload, needs_no_sum, needs_relaxed) in [
        (&good, false, false),
        (&unsummed, true, false),
        (&later, false, true),
        (&foreign, false, true),
    ] {
        for no_sum in [false, true] {
            for relaxed in [false, true] {
                let codec = of((no_sum, relaxed));
                let text = |loaded: Result<Value, BadPayload>| match loaded {
                    Ok(Value::Str(text)) => Ok(text.as_ref().text().to_vec()),
                    Ok(other) => panic!("{other:?}"),
                    Err(error) => Err(error),
                };
                let taken = no_sum >= needs_no_sum && relaxed >= needs_relaxed;
                let expect = if taken { Ok(b"text".to_vec()) } else { bad() };
                assert_eq!(text(codec.load(payload)), expect);
                assert_eq!(
                    text(codec.load_applied(payload, &|| usize::MAX)),
                    Ok(b"text".to_vec())
                );
            }
        }
    }
    // A payload that cannot be decoded is still an error.
    for broken in [
        &payload(0, b"\x05text", 11),
        &payload(99, b"\x04text", 11),
        &Vec::new(),
    ] {
        assert!(codec.load_applied(broken, &|| usize::MAX).is_err());
    }
}
