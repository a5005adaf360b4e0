//! The versions of the users and settings.

use super::*;

fn text_at(dir: &Directory, chain: u64, time_ms: u64) -> String {
    let archive = dir.archive();
    let version = archive.catalog().settings_at(&[chain], time_ms).unwrap();
    String::from_utf8(archive.settings(version).unwrap()).unwrap()
}

#[test]
fn a_time_selects_its_version_until_retention_passes_it() {
    let dir = Directory::new();
    let writer = dir.writer();
    writer.add_settings(b"a", 100, true).unwrap();
    let shard = Shard::follow(&writer, 1, ALL, 100);
    writer.add_settings(b"b", 150, false).unwrap();
    writer.add_settings(b"c", 250, false).unwrap();
    shard.write(200).snapshot().write(400);
    writer.sweep(|| false).unwrap();
    let texts = [149, 150, 400].map(|ms| text_at(&dir, shard.1, ms));
    assert_eq!(texts, ["a", "b", "c"]);
    assert!(dir.archive().catalog().has_password_hashes());

    assert!(writer.retain(keep(200), 400, || false).unwrap());
    writer.sweep(|| false).unwrap();
    assert_eq!(text_at(&dir, shard.1, 200), "b");
    assert!(!dir.archive().catalog().has_password_hashes());
    let mut names = dir.objects();
    names.retain(|it| it.contains("settings"));
    assert_eq!(names.len(), 2);

    fs::write(dir.path(&names[0]), "x").unwrap();
    assert!(dir.faults()[0].contains(&names[0]));
}

#[test]
fn a_one_time_backup_has_its_own_version_whatever_the_clocks_say() {
    let dir = Directory::new();
    let writer = dir.writer();
    for (text, at) in [(b"a", 100), (b"b", 200)] {
        writer.add_settings(text, 1000 + at, false).unwrap();
        Shard::start(&writer, ChainState::Copying, 1, ALL, at);
        writer.finish_backup(Kind::Full, at).unwrap();
    }
    writer.commit().unwrap();
    assert_eq!([text_at(&dir, 1, 100), text_at(&dir, 2, 200)], ["a", "b"]);
}

#[test]
fn many_backups_keep_the_version_of_the_oldest() {
    let dir = Directory::new();
    let writer = dir.writer();
    writer.add_settings(b"a", 100, false).unwrap();
    Shard::start(&writer, ChainState::Copying, 1, ALL, 100);
    writer.finish_backup(Kind::Full, 100).unwrap();
    let mut catalog = writer.view(Catalog::clone);
    let (first, backup) = (catalog.settings[0].clone(), catalog.backups[0].clone());
    for time_ms in 101..2000 {
        catalog.add_settings(SettingsVersion {
            time_ms,
            ..first.clone()
        });
        catalog.backups.push(backup.clone());
    }
    assert_eq!(catalog.settings[0], first);
}
