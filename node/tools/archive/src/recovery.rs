//! Finds the current manifest, and rebuilds it from the other objects if it is lost.
//!
//! Every change other than a new segment stores a base, twice. The newest intact base and the
//! segments of its writer therefore describe the whole archive. Only the progress markers since
//! that base are lost, so a shard's time ends at its last write.

use crate::manifest::Manifest;
use crate::names::{self, Name};
use crate::reader::{Segments, decode};
use crate::segment::FRAME_BYTES;
use crate::store::{Store, Version};
use crate::writer::advance;
use crate::{Chain, ChainState, Error, Key, Location, ReadTime};
use holdfast_feed::Batch;
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub struct Current {
    pub manifest: Manifest,
    /// That of the stored manifest, if there is one.
    pub version: Option<Version>,
    /// Why the manifest was rebuilt.
    pub fault: Option<String>,
    /// `false` if the archive has later objects than those that the rebuilt catalog describes.
    pub is_complete: bool,
}

/// Returns the generation of the last writer that has stored a base.
pub fn last_generation(store: &Store) -> Result<u64, Error> {
    store.list(names::CATALOGS).try_fold(0, |last, object| {
        Ok(names::parse(&object?.0).map_or(last, |it| it.1.max(last)))
    })
}

/// Returns `None` if the location has no trace of an archive.
pub fn current(store: &Store, location: &Location) -> Result<Option<Current>, Error> {
    let read = || Manifest::read(store, names::MANIFEST);
    let intact = |(manifest, version)| Current {
        manifest,
        version: Some(version),
        fault: None,
        is_complete: true,
    };
    let fault = match read() {
        Ok(mut found) => {
            // A reader may lack the right to list.
            let last = last_generation(store).unwrap_or(0);
            if found.0.generation < last {
                found = read()?;
            }
            if found.0.generation >= last {
                return Ok(Some(intact(found)));
            }
            store.damaged(names::MANIFEST, "a replaced writer has overwritten it")
        }
        Err(fault) if fault.is_damage() => fault,
        Err(error) => return Err(error),
    };
    let version = store.version(names::MANIFEST)?;
    match fault {
        // A new archive has just got its first manifest.
        Error::Missing(_) if version.is_some() => read().map(intact).map(Some),
        fault => rebuild(store, location, fault, version),
    }
}

fn rebuild(
    store: &Store,
    location: &Location,
    fault: Error,
    version: Option<Version>,
) -> Result<Option<Current>, Error> {
    let (mut bases, mut ends, mut last_writer, mut is_empty) = (vec![], BTreeMap::new(), 0, true);
    for object in store.list(names::CATALOGS).chain(store.list(names::SHARDS)) {
        let name = object?.0;
        is_empty = false;
        let Some((parsed, writer)) = names::parse(&name) else {
            continue;
        };
        last_writer = last_writer.max(writer);
        match parsed {
            Name::Catalog { serial } => bases.push((Reverse((writer, serial)), name)),
            Name::Segment { chain, number } => {
                let end = ends.entry((chain, writer)).or_insert(0);
                *end = number.saturating_add(1).max(*end);
            }
            Name::Snapshot { .. } | Name::Settings { .. } => {}
        }
    }
    if is_empty && version.is_none() {
        return Ok(None);
    }
    bases.sort();
    let mut intact = bases
        .iter()
        .filter_map(|(_, name)| match Manifest::read(store, name) {
            Ok((base, _)) => base.is_base_at(name).then_some(Ok(base)),
            Err(error) => (!error.is_damage()).then_some(Err(error)),
        });
    let mut manifest = intact.next().ok_or_else(|| explain_loss(fault.clone()))??;
    let (generation, key) = (manifest.generation, manifest.key(location)?);
    let mut is_complete =
        generation == last_writer && bases[0].0 == Reverse((generation, manifest.serial));
    let (mut catalog, _) = manifest.resolve(store)?;
    for chain in &mut catalog.chains {
        if chain.state == ChainState::Following
            && let Some(&end) = ends.get(&(chain.id, generation))
        {
            match extend(store, &manifest, key.as_ref(), chain, end) {
                Err(error) if error.is_damage() => is_complete = false,
                result => result?,
            }
        }
    }
    catalog.extend_backup();
    manifest.record_progress(&catalog);
    (manifest.catalog, manifest.pause_ms) = (Some(catalog), 0);
    let outcome = match is_complete {
        true => "the catalog was rebuilt from the other objects",
        false => "the catalog was rebuilt, but lacks later writes because of further damage",
    };
    Ok(Some(Current {
        manifest,
        version,
        fault: Some(format!("{fault}; {outcome}")),
        is_complete,
    }))
}

/// Adds the segments before `end` that the writer of `base` has stored since.
fn extend(
    store: &Store,
    base: &Manifest,
    key: Option<&Key>,
    chain: &mut Chain,
    end: u64,
) -> Result<(), Error> {
    let mut stored = chain.clone();
    if stored.writers.values().next_back() != Some(&base.generation) {
        stored.writers.insert(chain.next_segment, base.generation);
    }
    stored.next_segment = end;
    for segment in Segments::new(store, base.archive, key, &stored, chain.next_segment) {
        let (name, bytes) = segment?;
        let size = (FRAME_BYTES + bytes.len()) as u64;
        let records = decode(store, &name, bytes)?;
        let last = records.last();
        let last = last.ok_or_else(|| store.damaged(&name, "it is empty"))?;
        let batch = Batch {
            slots: chain.end.slots.clone(),
            next: last.end(chain.shard),
            records,
            has_more: true,
            complete_ms: None,
            clocks: Vec::new(),
        };
        // The time of a read matters only for a progress marker.
        let read = ReadTime {
            monotonic_ms: 0..0,
            unix_ms: 0,
        };
        advance(chain, &batch, read);
        chain.writers.clone_from(&stored.writers);
        chain.next_segment += 1;
        chain.log_bytes = chain.log_bytes.saturating_add(size);
    }
    Ok(())
}

/// Describes the loss of one of the two copies of the base.
pub fn describe_spare(fault: Error) -> String {
    format!("{fault}; the catalog was read from its other copy")
}

/// Adds advice if `error` is damage that leaves the archive without a catalog.
pub fn explain_loss(error: Error) -> Error {
    match error.is_damage() {
        true => Error::Invalid(format!(
            "{error}, and there is no intact copy of the catalog. Unless a running archiver stores \
             it again, only the snapshots can be restored: pass each shard's newest .rdb file from \
             before any mistake to one 'holdfast restore', omitting removed shards"
        )),
        false => error,
    }
}
