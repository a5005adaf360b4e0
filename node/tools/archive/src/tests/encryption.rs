//! Tests of encrypted archives.

use super::*;
use age::pq::Identity;
use age::secrecy::ExposeSecret;

fn key(content: impl AsRef<[u8]>) -> Result<Key, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    Key::read(file.path())
}

fn line(identity: &Identity) -> String {
    format!("{}\n", identity.to_string().expose_secret())
}

fn with_key(dir: &Directory, lines: &str) -> Location {
    Location::Encrypted(Box::new(dir.location()), key(lines).unwrap())
}

#[test]
fn data_is_stored_as_age_files() {
    let (dir, identity) = (Directory::new(), Identity::generate());
    let location = with_key(&dir, &line(&identity));
    let writer = Writer::open(&location, || {}).unwrap();
    writer.add_settings(b"users", 10, true).unwrap();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(11);
    let content = b"secret".repeat(30_000);
    let snapshot = shard.upload(&content);
    writer.add_snapshot(shard.1, snapshot.clone());
    writer.commit().unwrap();
    shard.write(12);
    drop(writer);
    let data = |it: &&String| [".seg", ".rdb", ".conf"].iter().any(|end| it.contains(end));
    for name in dir.objects().iter().filter(data) {
        age::decrypt(&identity, &fs::read(dir.path(name)).unwrap()).unwrap();
    }
    let path = dir.path(&snapshot.object.name);
    let mut stored = fs::read(&path).unwrap();
    assert!(age::decrypt(&identity, &stored).unwrap() == content);

    fs::remove_file(dir.path(names::MANIFEST)).unwrap();
    let archive = Archive::open(&location).unwrap();
    let (chain, mut read) = (&archive.catalog().chains[0], Vec::new());
    let mut reader = archive.snapshot(&snapshot).unwrap();
    reader.read_to_end(&mut read).unwrap();
    assert!(read == content);
    assert_eq!(archive.records(chain, &chain.snapshots[0]).count(), 2);
    let users = archive.settings(&archive.catalog().settings[0]);
    assert_eq!(users.unwrap(), b"users");

    stored[100_000] ^= 1;
    fs::write(&path, stored).unwrap();
    fs::write(dir.path(&chain.segment_name(0)), "age").unwrap();
    let mut faults = Vec::new();
    archive.verify(|error| faults.push(error)).unwrap();
    assert!(matches!(
        faults[..],
        [Error::Damaged { .. }, Error::Damaged { .. }]
    ));
}

#[test]
fn an_archive_needs_its_own_key() {
    let [own, other] = [(); 2].map(|()| line(&Identity::generate()));
    let dir = Directory::new();
    drop(Writer::open(&with_key(&dir, &own), || {}).unwrap());
    for (location, expected) in [
        (dir.location(), "--encryption-key"),
        (with_key(&dir, &other), "has another key"),
    ] {
        for error in [
            Archive::open(&location).err(),
            Writer::open(&location, || {}).err(),
        ] {
            assert!(error.unwrap().to_string().contains(expected));
        }
    }
    assert!(Archive::open(&with_key(&dir, &(other + &own))).is_ok());

    let dir = Directory::new();
    let writer = dir.writer();
    Shard::follow(&writer, 1, ALL, 10);
    writer.close().unwrap();
    let location = with_key(&dir, &own);
    assert!(!Archive::open(&location).unwrap().is_encrypted());
    let error = Writer::open(&location, || {}).err().unwrap();
    assert!(error.to_string().contains("is not encrypted"));
}

#[test]
fn key_files_are_read_as_editors_save_them() {
    let identity = Identity::generate();
    let plain = line(&identity);
    let edited = format!("\u{feff}{} \r\n\r\n# é\r\n", plain.trim());
    let utf16 = Vec::from_iter(edited.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(key(edited), key(&plain));
    assert_eq!(key(utf16), key(&plain));
    for wrong in [&identity.to_public().to_string(), &plain[..60], ""] {
        let error = key(wrong).unwrap_err();
        assert!(error.contains("age-keygen") && !error.contains(&plain[..20]));
    }
}

#[test]
fn a_key_removes_the_unencrypted_users_of_a_failed_backup() {
    let dir = Directory::new();
    let writer = dir.writer();
    writer.add_settings(b"users", 10, true).unwrap();
    writer.close().unwrap();
    let has_users = || dir.objects().iter().any(|it| it.contains("settings"));
    assert!(has_users());

    let location = with_key(&dir, &line(&Identity::generate()));
    let writer = Writer::open(&location, || {}).unwrap();
    writer.sweep(|| false).unwrap();
    writer.close().unwrap();
    assert!(!has_users());

    // The loss of the manifest does not let a writer without the key in.
    fs::remove_file(dir.path(names::MANIFEST)).unwrap();
    let error = Writer::open(&dir.location(), || {}).err().unwrap();
    assert!(error.to_string().contains("--encryption-key"), "{error}");
}
