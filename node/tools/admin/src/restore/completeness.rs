//! Looks for signs that a set of files is not one complete backup.
//!
//! These checks use only the files' contents, so they hold however the files were named, copied or
//! arranged.

use super::inventory::describe_slots;
use super::source::Source;
use crate::common::age::{span, write_s_max};
use holdfast_ids::{SLOTS, SlotSet};

/// A range of slots without keys counts as a missing shard if it has at least `GAP_SLOTS_MIN`
/// slots, and evenly spread keys would occupy at least `GAP_EXPECTED_MIN` of them. Both are far
/// beyond chance, because the slots of similar key names are not independent.
const GAP_SLOTS_MIN: usize = 512;
const GAP_EXPECTED_MIN: usize = 128;

/// Returns a message if the files were created further apart than one backup run explains. A run
/// may fetch the files one after another.
pub fn time_gap(sources: &[Source]) -> Option<String> {
    let dated = sources
        .iter()
        .filter_map(|it| Some((it.header.created_s?, it)));
    let mut dated: Vec<(u64, &Source)> = dated.collect();
    dated.sort_by_key(|(created_s, _)| *created_s);
    let mut busy_until_s = 0;
    dated.windows(2).find_map(|pair| {
        let ((older_s, older), (newer_s, newer)) = (pair[0], pair[1]);
        busy_until_s = older_s
            .saturating_add(write_s_max(older.bytes()))
            .max(busy_until_s);
        (newer_s > busy_until_s).then(|| {
            format!(
                "the files are not from one backup run: {} was written {} before {}",
                older.path.display(),
                span(newer_s - older_s),
                newer.path.display()
            )
        })
    })
}

/// Returns a message if a shard appears to be missing. `occupied` has the slots of all keys.
pub fn slot_gap(sources: &[Source], occupied: &SlotSet) -> Option<String> {
    let declared: Vec<&SlotSet> = sources
        .iter()
        .filter_map(|it| it.header.slots.as_ref())
        .collect();
    if declared.is_empty() {
        let (first, last) = improbable_gap(occupied)?;
        return Some(format!(
            "a shard's file appears to be missing: the files have keys in {} slots, but none in \
             the slots {first}-{last}",
            occupied.len()
        ));
    }
    let mut uncovered = SlotSet::full();
    for slots in &declared {
        uncovered.subtract(slots);
    }
    if uncovered.is_empty() {
        return None;
    }
    let slots = describe_slots(&uncovered);
    Some(match sources.iter().find(|it| it.header.slots.is_none()) {
        Some(source) => format!(
            "the backup may be incomplete: no file is known to cover the slots {slots}, and {} \
             does not record its slots",
            source.path.display()
        ),
        None => format!(
            "the backup is incomplete: no file covers the slots {slots}. A shard's file is \
             missing, or slots moved during the backup"
        ),
    })
}

/// Returns a range of slots that is too long to be empty by chance.
fn improbable_gap(occupied: &SlotSet) -> Option<(u16, u16)> {
    let mut empty = SlotSet::full();
    empty.subtract(occupied);
    let (first, last) = empty.ranges().max_by_key(|(first, last)| last - first)?;
    let length = usize::from(last - first) + 1;
    let expected = length * occupied.len() / usize::from(SLOTS);
    (length >= GAP_SLOTS_MIN && expected >= GAP_EXPECTED_MIN).then_some((first, last))
}

#[cfg(test)]
mod tests {
    use super::super::inventory::Inventory;
    use super::super::selection::select;
    use super::*;
    use crate::common::screen::Screen;
    use holdfast_client::cluster::slot_of;
    use std::path::PathBuf;

    /// Checks RDB files with these `name=value` header fields. The `doubt` must reject their
    /// directory, and be a warning if the files are named.
    #[track_caller]
    fn check(headers: &[&str], doubt: Option<&str>) {
        let dir = tempfile::tempdir().expect("a directory");
        let mut files = Vec::new();
        for (at, header) in headers.iter().enumerate() {
            let mut rdb = b"REDIS0011".to_vec();
            for (name, value) in header.split(' ').filter_map(|it| it.split_once('=')) {
                rdb.push(0xfa);
                for text in [name, value] {
                    rdb.push(text.len() as u8);
                    rdb.extend(text.bytes());
                }
            }
            rdb.extend(b"\xff\0\0\0\0\0\0\0\0");
            files.push(dir.path().join(format!("{at}.rdb")));
            std::fs::write(&files[at], rdb).expect("written");
        }
        let notes = |paths: &[PathBuf]| {
            let mut selection = select(paths)?;
            Inventory::take(&mut selection, false, &mut Screen::new())?;
            Ok::<_, String>(selection.notes.concat())
        };
        let error = notes(&[dir.path().to_owned()]).err();
        assert_eq!(error.is_some(), doubt.is_some(), "{error:?}");
        for text in error.into_iter().chain([notes(&files).expect("accepted")]) {
            assert!(text.contains(doubt.unwrap_or("no checksum")), "{text}");
        }
    }

    #[test]
    fn files_must_be_from_one_run() {
        check(&["ctime=2000", "ctime=1000", "ctime=1500", ""], None);
        check(
            &["ctime=87400", "ctime=1000"],
            Some("1.rdb was written 24 h before"),
        );
    }

    #[test]
    fn files_must_cover_all_slots() {
        check(&["holdfast-slots=0-99", "holdfast-slots=100-16383"], None);
        check(&["holdfast-slots=0-99"], Some("slots 100-16383"));
        check(&["holdfast-slots=0-99", ""], Some("slots 100-16383"));
    }

    #[test]
    fn a_renamed_base_file_is_recognized() {
        check(&["aof-base=0"], None);
        check(&["aof-base=1"], Some("only the base"));
    }

    #[test]
    fn a_missing_shard_shows_in_the_slots_of_the_keys() {
        for suffix in ["", "a", ":name", ":profile", ":last-login"] {
            for keys in [0, 1, 100, 400, 1000, 10_000] {
                let slots = (0..keys).map(|n| slot_of(format!("user:{n}{suffix}").as_bytes()));
                assert_eq!(improbable_gap(&slots.clone().collect()), None);
                let partial = slots.filter(|slot| !(5461..10923).contains(slot)).collect();
                assert_eq!(improbable_gap(&partial).is_some(), keys >= 1000);
            }
        }
    }
}
