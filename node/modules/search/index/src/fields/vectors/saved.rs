//! Saves the HNSW graphs of an index as a sequence of records, and restores them.
//!
//! ```text
//! record: field | is quantized: u8 | is the graph's last record: u8 | nodes …
//! field:  name length, dimensions, M, EF_CONSTRUCTION: u64 LE each | name | metric name | 0
//! ```
//!
//! `holdfast-vector` defines the nodes. A graph without its last record is ignored.

use holdfast_vector::{Format, Graph, Restorer, Unclaimed};

use super::{Linked, Vectors, graph_options};
use crate::{Index, VectorOptions};

/// A record ends with the node that takes it past this size.
const RECORD_BYTES: usize = 128 << 10;

fn field_id(name: &[u8], options: &VectorOptions) -> Vec<u8> {
    let numbers = [
        name.len(),
        options.dims,
        options.links,
        options.ef_construction,
    ];
    let numbers = numbers.map(|it| (it as u64).to_le_bytes());
    [
        numbers.as_flattened(),
        name,
        options.metric_name().as_bytes(),
        &[0],
    ]
    .concat()
}

/// The progress of [`Index::save_graphs`].
#[derive(Default)]
pub struct SaveCursor {
    field: usize,
    place: u32,
    /// The field's `generation` and `insertions` when its first node was saved.
    began: Option<(u64, u32)>,
}

impl Vectors {
    /// Appends the part of a record that follows the field, and returns whether it is the last.
    /// Returns `None` if there is no graph worth saving, or it was replaced during the save.
    fn save(&self, cursor: &mut SaveCursor, out: &mut Vec<u8>) -> Option<bool> {
        let linked = self.linked.as_ref().filter(|it| it.sample.is_none())?;
        let (graph, now) = (&linked.graph, linked.insertions);
        let (generation, began) = *cursor.began.get_or_insert((self.generation, now));
        if generation != self.generation {
            return None;
        }
        out.extend([u8::from(graph.options().format == Format::Int8), 0]);
        let start = out.len();
        while cursor.place < graph.end() && out.len() - start < RECORD_BYTES {
            let number = linked.insertion_of.get(cursor.place);
            let is_new = number.is_some_and(|it| it.wrapping_sub(began) < now.wrapping_sub(began));
            graph.save_node(cursor.place, is_new, out);
            cursor.place += 1;
        }
        let is_last = cursor.place == graph.end();
        out[start - 1] = is_last.into();
        Some(is_last)
    }
}

enum Progress {
    Absent,
    Partial(Restorer),
    Complete(Graph, Unclaimed),
    Invalid,
}

impl Progress {
    fn read(
        self,
        options: &VectorOptions,
        record: &[u8],
        room: &dyn Fn() -> usize,
    ) -> Option<Progress> {
        let ([is_quantized, is_last], nodes) = record.split_first_chunk()?;
        let format = [Format::Float32, Format::Int8].get(usize::from(*is_quantized))?;
        let restorer = match self {
            Progress::Absent => Restorer::new(graph_options(options, *format)),
            Progress::Partial(restorer) => restorer,
            Progress::Complete(..) | Progress::Invalid => return None,
        };
        let restorer = restorer.read_within(nodes, room)?;
        if *is_last == 0 {
            return Some(Progress::Partial(restorer));
        }
        let (graph, unclaimed) = restorer.finish();
        Some(Progress::Complete(graph, unclaimed))
    }
}

/// Decodes the saved graphs of an index. It does not borrow the index, so it can run on any thread.
pub struct GraphLoader(Vec<(Vec<u8>, VectorOptions, Progress)>);

impl GraphLoader {
    /// Decodes the next record. Ignores it if the index has no field with the same definition.
    /// Discards the graph when `room`, which returns the bytes that are left, runs out.
    pub fn read(&mut self, record: &[u8], room: &dyn Fn() -> usize) {
        for (id, options, progress) in &mut self.0 {
            if let Some(rest) = record.strip_prefix(&id[..]) {
                let before = std::mem::replace(progress, Progress::Invalid);
                *progress = before
                    .read(options, rest, room)
                    .unwrap_or(Progress::Invalid);
            }
        }
    }
}

impl Index {
    /// Appends the next record of the graphs to `out`. Returns `false` if none is left. The index
    /// may change between calls.
    pub fn save_graphs(&self, cursor: &mut SaveCursor, out: &mut Vec<u8>) -> bool {
        let start = out.len();
        while let Some(store) = self.stores.get(cursor.field) {
            let is_last = store.vectors().and_then(|vectors| {
                out.extend(field_id(
                    &self.schema.fields[cursor.field].name,
                    &vectors.options,
                ));
                vectors.save(cursor, out)
            });
            if is_last != Some(false) {
                (cursor.field, cursor.place, cursor.began) = (cursor.field + 1, 0, None);
            }
            if is_last.is_some() {
                return true;
            }
            out.truncate(start);
        }
        false
    }

    /// Returns a decoder for the records that an index with the same vector fields has saved.
    pub fn graph_loader(&self) -> GraphLoader {
        let fields = self.stores.iter().zip(&self.schema.fields);
        let fields = fields.filter_map(|(store, field)| {
            let options = store.vectors().filter(|it| it.has_graph())?.options;
            Some((field_id(&field.name, &options), options, Progress::Absent))
        });
        GraphLoader(fields.collect())
    }

    /// Takes the graphs from this index's `loader`, and returns their number of vectors. Documents
    /// that are put afterwards reuse the nodes that hold their vectors. The index must not be
    /// searched until [`end_restore`](Self::end_restore) has finished.
    ///
    /// # Panics
    ///
    /// Panics unless the index is empty.
    pub fn restore_graphs(&mut self, loader: &mut GraphLoader) -> usize {
        assert!(self.is_empty(), "graphs are restored before any document");
        let mut count = 0;
        for (vectors, (.., progress)) in self.graphs_mut().zip(&mut loader.0) {
            match std::mem::replace(progress, Progress::Absent) {
                Progress::Complete(graph, unclaimed) if !unclaimed.is_empty() => {
                    count += graph.len();
                    vectors.replace_graph(Some(Linked {
                        graph,
                        unclaimed,
                        misses: Some(Vec::new()),
                        sample: None,
                        ..Linked::new(&vectors.options)
                    }));
                }
                other => *progress = other,
            }
        }
        count
    }

    /// Returns whether a restored graph has nodes that belong to no document.
    pub fn is_restoring(&self) -> bool {
        self.graphs().any(Vectors::is_restoring)
    }

    /// Removes up to `count` such nodes from each graph. Call it once all documents are put.
    pub fn end_restore(&mut self, count: usize) {
        for vectors in self.graphs_mut().filter(|it| it.is_restoring()) {
            vectors.abandon_unused_graph();
            if let Some(linked) = &mut vectors.linked {
                for place in std::iter::from_fn(|| linked.unclaimed.pop()).take(count) {
                    linked.graph.retire(place);
                    vectors.counts.removals += 1;
                }
            }
        }
    }
}
