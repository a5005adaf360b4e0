//! Tests of the RDB encodings.

use holdfast_json::rdb::{FileItem, FileItems, load};

struct Items(std::vec::IntoIter<FileItem<'static>>);

impl FileItems for Items {
    fn next(&mut self) -> Result<FileItem<'_>, String> {
        self.0.next().ok_or_else(|| "the end".to_owned())
    }
}

fn text(bytes: &'static [u8]) -> FileItem<'static> {
    FileItem::String(bytes.into())
}

fn read(version: u16, items: Vec<FileItem<'static>>) -> Result<String, String> {
    let document = load(version, &mut Items(items.into_iter()))?;
    Ok(String::from_utf8(document.to_text()).unwrap())
}

#[test]
fn all_versions_are_read() {
    use FileItem::{Double, Integer};
    let json = r#"{"a":[1,2.50],"b":null}"#;
    assert_eq!(read(3, vec![text(json.as_bytes())]).unwrap(), json);
    assert_eq!(
        read(2, vec![text(json.as_bytes()), Integer(0)]).unwrap(),
        json
    );
    let search = vec![text(json.as_bytes()), Integer(1), text(b"i"), text(b"p")];
    assert_eq!(read(2, search).unwrap(), json);
    let values = vec![
        Integer(0x20),
        Integer(2),
        Integer(0x80),
        text(b"a"),
        Integer(0x40),
        Integer(5),
        Integer(0x01),
        Integer(0x02),
        text(b"\"x"),
        Integer(0x04),
        Double(2.0),
        Integer(0x08),
        Integer(-3i64 as u64),
        Integer(0x10),
        text(b"1"),
        Integer(0x80),
        text(b"b"),
        Integer(0x10),
        text(b"0"),
    ];
    let json = r#"{"a":[null,"\"x",2.0,-3,true],"b":false}"#;
    assert_eq!(read(0, values).unwrap(), json);
}

/// A document loaded from a file may contain values that clients cannot set, because valkey-json
/// validates neither UTF-8 nor the magnitude of numbers.
#[test]
fn files_may_contain_values_that_clients_cannot_set() {
    let json = b"[\"\xff\",1.5e309,-1e999,0e999,{\"\xfe\":1}]";
    let document = load(3, &mut Items(vec![text(json)].into_iter())).unwrap();
    assert_eq!(document.to_text(), json);
    assert_eq!(read(4, vec![text(b"\x82\x01\x02")]).unwrap(), "[1,2]");
}

#[test]
fn corrupt_values_are_rejected() {
    use FileItem::{Double, Integer};
    for (version, items) in [
        (3, vec![]),
        (3, vec![Integer(1)]),
        (3, vec![text(b"[1")]),
        (2, vec![text(b"[1]")]),
        (1, vec![text(b"[1]")]),
        (0, vec![Integer(3)]),
        (0, vec![Integer(0x40), Integer(u64::MAX), Integer(1)]),
        (0, vec![Integer(0x20), Integer(1), Integer(0x40)]),
        (4, vec![text(b"\x81")]),
        (0, vec![Integer(0x04), Double(f64::NAN)]),
        (0, vec![Integer(0x10), text(b"2")]),
        (
            0,
            [Integer(0x40), Integer(1)]
                .into_iter()
                .cycle()
                .take(10_000)
                .collect(),
        ),
    ] {
        assert!(read(version, items).is_err());
    }
}
