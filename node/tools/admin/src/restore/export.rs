//! `holdfast restore --output`: writes the data to one RDB file instead of a server.
//!
//! The file gets its name only when it is complete and synced.

use super::options::{Export, Input};
use super::selection::{self, Selection};
use super::source::Item;
use super::{archive, take_inventory};
use crate::common::screen::Screen;
use holdfast_raft_log::disk::{Taken, write_back_parts};
use holdfast_replay::{Key, Output, RdbOutput};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;

/// Writes the file. Returns descriptions of the data that it lacks.
pub fn run(export: &Export) -> Result<Vec<String>, String> {
    let Export {
        input,
        path,
        replace,
    } = export;
    let name = path.display();
    match path.symlink_metadata() {
        Ok(found) if !found.is_file() => return Err(format!("{name} is not a regular file")),
        Ok(_) if !replace => return Err(format!("{name} exists. --replace overwrites it")),
        _ => {}
    }
    let failed = |error: io::Error| format!("cannot write {name}: {error}");
    let dir = path
        .parent()
        .filter(|dir| !dir.is_empty())
        .unwrap_or(Path::new("."));
    let mut partial =
        tempfile::NamedTempFile::with_prefix_in("restore-partial-", dir).map_err(failed)?;
    let (file, screen) = (partial.as_file_mut(), &mut Screen::new());
    let (keys, missing) = match &input.archive {
        None => merge(
            selection::select(&input.files)?,
            input,
            &mut Writeback::new(file),
            screen,
        )?,
        Some(location) => archive::with_plan(location, input, |plan| {
            // Discard the output of an attempt with another backup.
            file.set_len(0)
                .and_then(|()| file.rewind())
                .map_err(failed)?;
            let file = &mut Writeback::new(file);
            match plan.is_plain {
                true => merge(
                    archive::select(location, plan, input, screen)?,
                    input,
                    file,
                    screen,
                ),
                false => archive::replay(plan, input, file, screen),
            }
        })?,
    };
    input
        .filter
        .check_found(keys)
        .map_err(|error| match missing.is_empty() {
            true => error,
            false => format!("{error}, but some data is missing: {}", missing.join("; ")),
        })?;
    file.sync_all().map_err(failed)?;
    let persisted = match replace {
        true => partial.persist(path),
        false => partial.persist_noclobber(path),
    };
    persisted.map_err(|e| failed(e.error))?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(failed)?;
    screen.line(&format!("Keys written to {name}: {keys}"));
    Ok(missing)
}

/// Sends a new file to the disk while it is being computed, so that the final sync is short.
struct Writeback<'a>(&'a File, Taken);

impl Writeback<'_> {
    fn new(file: &File) -> Writeback<'_> {
        Writeback(file, Taken::default())
    }
}

impl Write for Writeback<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Writeback(file, taken) = self;
        let len = file.write(bytes)?;
        if let Some(parts) = taken.add(len) {
            write_back_parts(file, parts)?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Checks RDB files and copies their data. Returns the number of keys, and what is missing.
fn merge(
    mut selection: Selection,
    input: &Input,
    file: &mut dyn Write,
    screen: &mut Screen,
) -> Result<(u64, Vec<String>), String> {
    let mut missing = take_inventory(&mut selection, input, screen)?.missing;
    let created_s = selection
        .sources
        .iter()
        .filter_map(|it| it.header.created_s)
        .min();
    let fields = Vec::from_iter(created_s.map(|it| ("ctime", it.to_string())));
    let failed = |error: io::Error| format!("cannot write the output: {error}");
    let (mut output, mut keys) = (RdbOutput::new(file, &fields), 0);
    let mut definitions = HashMap::new();
    for source in &selection.sources {
        let mut items = source.items();
        loop {
            match items.next() {
                Ok(Some(Item::Key(key))) => {
                    keys += 1;
                    let db = u16::try_from(key.db);
                    let key = Key {
                        db: db.map_err(|_| format!("database {} is out of range", key.db))?,
                        name: &key.name,
                        expire_at_ms: key.expire_at_ms,
                        value: key.value.as_ref(),
                    };
                    output.key(key).map_err(failed)?;
                }
                Ok(Some(Item::Definition(kind, text))) => {
                    let sum = holdfast_rdb::crc64(&text);
                    match definitions.insert((kind as usize, kind.name_of(&text)), sum) {
                        None => output.definition(kind, &text).map_err(failed)?,
                        Some(previous) if previous == sum => {}
                        Some(_) => missing.push(format!(
                            "a {} that differs between the files: the first version was used",
                            kind.title()
                        )),
                    }
                }
                Ok(Some(_)) => {}
                Err(damage) if !input.damaged => return Err(damage),
                Ok(None) | Err(_) => break,
            }
        }
        source.check_unchanged()?;
    }
    output.finish().map_err(failed)?;
    missing.dedup();
    Ok((keys, missing))
}
