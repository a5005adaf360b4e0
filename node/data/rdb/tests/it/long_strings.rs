//! Tests values with strings that are too long to be buffered whole.

use holdfast_engine::lzf::Compressor;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{BadPayload, Rng, Value, ValueCodec};
use holdfast_example_type as _;
use holdfast_rdb::{DumpCodec, Event, RdbError, RdbReader, crc64};

/// Returns compressible bytes, with whole pages of zeros among them.
fn content(len: usize) -> Vec<u8> {
    let mut rng = Rng::new(1);
    let byte = |at: usize| (at / 10_000 % 2) as u8 * rng.below(4) as u8;
    (0..len).map(byte).collect()
}

fn length(len: usize) -> Vec<u8> {
    [&[0x80][..], &(len as u32).to_be_bytes()].concat()
}

/// Returns the plain and the compressed encoding of `content`, with `len` as its declared length.
fn encodings(content: &[u8], len: usize) -> [Vec<u8>; 2] {
    let packed = Compressor::default().compress(content).unwrap().to_vec();
    [
        [&length(len), content].concat(),
        [vec![0xc3], length(packed.len()), length(len), packed].concat(),
    ]
}

/// Returns a type byte and a value for each place in which the encoded `string` can occur.
fn values(string: &[u8]) -> [(u8, Vec<u8>); 5] {
    let expiry = 5_000_000u64.to_le_bytes();
    // The type `holdtrail`, version 1.
    let trail = b"\x81\x86\x89\x5d\xb6\xb6\xa2\x94\x01";
    [
        (0, string.to_vec()),
        (18, [b"\x02\x01", string, b"\x01\x01x"].concat()),
        (4, [b"\x03\x01a\x01x\x01b", string, b"\x01c\x01y"].concat()),
        (22, [b"\x01\x01a", string, &expiry].concat()),
        (
            7,
            [
                &trail[..],
                b"\x05",
                string,
                b"\x02\x01\x02\x07\x04\0\0\0\0\0\0\0\0\0",
            ]
            .concat(),
        ),
    ]
}

/// Reads a file with this value, in chunks of `chunk` bytes. Also returns the most input that was
/// ever left unconsumed.
fn read(kind: u8, value: &[u8], chunk: usize) -> Result<(Value, u64), RdbError> {
    let file = [&b"VALKEY080"[..], &[kind, 1, b'k'], value, &[255], &[0; 8]].concat();
    let mut reader = RdbReader::new(TypeLimits::default());
    let (mut found, mut fed, mut buffered) = (None, 0, 0);
    for bytes in file.chunks(chunk) {
        reader.feed(bytes);
        fed += bytes.len() as u64;
        while let Some(event) = reader.poll()? {
            if let Event::Key { value, .. } = event {
                found = Some(value);
            }
        }
        buffered = buffered.max(fed - reader.offset());
    }
    reader.end_of_input()?;
    Ok((found.expect("a key"), buffered))
}

#[test]
fn long_strings_are_consumed_as_they_arrive() {
    let codec = DumpCodec {
        compress: false,
        ..DumpCodec::default()
    };
    for (len, chunk) in [(65_537, 1), (262_130, 4099), (1_500_000, 100_003)] {
        let content = content(len);
        for (kind, encoded) in encodings(&content, len).iter().flat_map(|it| values(it)) {
            let (value, buffered) = read(kind, &encoded, chunk).unwrap();
            assert!(buffered < 64, "type {kind}: {buffered} bytes are buffered");
            let dump = codec.encode(value.as_ref());
            assert!(dump.windows(len).any(|it| it == content), "type {kind}");
            let (at_once, _) = read(kind, &encoded, usize::MAX).unwrap();
            assert!(codec.encode(at_once.as_ref()) == dump, "type {kind}");
        }
    }
}

#[test]
fn false_lengths_and_duplicate_fields_are_errors() {
    let content = content(100_000);
    let mut strings = encodings(&content, 4_000_000_000).to_vec();
    for len in [0, 99_999, 100_001] {
        let [_, packed] = encodings(&content, len);
        strings.push(packed);
    }
    for (kind, encoded) in strings.iter().flat_map(|it| values(it)) {
        assert!(read(kind, &encoded, 4099).is_err(), "type {kind}");
    }
    let [plain, _] = encodings(&content, content.len());
    let twice = [&b"\x02\x01a\x01x\x01a"[..], &plain].concat();
    let error = read(4, &twice, 4099).unwrap_err();
    assert_eq!(error.reason, "Duplicate hash fields detected");
}

#[test]
fn the_compressed_strings_of_one_step_must_fit_into_memory_together() {
    let string = |n: u8| encodings(&[n; 1000], 1000)[1].clone();
    let items = (0..50).flat_map(|n| [b"\x05", &string(n)[..]].concat());
    let module = b"\x07\x81\x86\x89\x5d\xb6\xb6\xa2\x94\x01".iter().copied();
    let module = Vec::from_iter(module.chain(items).chain([0]));
    // An empty stream, and the 50 tokens of one producer.
    let tokens = (0..50).flat_map(|n| [string(n), vec![1, n]].concat());
    let field = [
        b"\x3c\x3c\x01\x01p\x32",
        &Vec::from_iter(tokens)[..],
        b"\0\0",
    ]
    .concat();
    let head = [
        &[21][..],
        &[0; 9],
        b"\x81",
        &[0; 8],
        b"\xfa\x0dholdfast-idmp",
    ]
    .concat();
    let stream = [head, length(field.len()), field].concat();
    for body in [module, stream] {
        let mut payload = [&body[..], &11u16.to_le_bytes()].concat();
        payload.extend(crc64(&payload).to_le_bytes());
        let lacks_room = |room| {
            let result = DumpCodec::default().load_within(&payload, &move || room);
            matches!(result, Err(BadPayload::NoMemory))
        };
        assert!(lacks_room(20_000) && !lacks_room(60_000), "{}", body[0]);
    }
}
