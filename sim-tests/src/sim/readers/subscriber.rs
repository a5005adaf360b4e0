//! Reads a shard's change stream with `XREAD`, in small batches and at changing nodes.

use super::Run;
use super::link::{Link, loses_position};
use crate::rng::Rng;
use crate::sim::resp::{argv, text};
use holdfast_feed::{FeedError, Position};
use holdfast_ids::ShardId;
use holdfast_replay::MemoryHistory;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// An entry of the stream.
pub struct Event {
    pub position: Position,
    pub fields: BTreeMap<String, Vec<u8>>,
}

impl Event {
    /// Returns a field as text, which is empty if the field is absent.
    pub fn text(&self, field: &str) -> &str {
        let bytes = self.fields.get(field).map_or(&[][..], Vec::as_slice);
        str::from_utf8(bytes).expect("a text field")
    }
}

/// A snapshot and the events that follow it.
pub struct Stream {
    pub snapshot: MemoryHistory,
    pub events: VecDeque<Event>,
    /// The log index up to which `events` is known to be complete.
    pub complete: u64,
}

impl Stream {
    fn position(&self) -> Position {
        let last = self.events.back();
        last.map_or(self.snapshot.bases[0].position, |it| it.position)
    }
}

/// Returns the streams of a shard. Each gap starts a new one.
pub(super) async fn follow(run: Rc<Run>, shard: ShardId, mut rng: Rng) -> Vec<Stream> {
    let mut streams = Vec::new();
    let mut current: Option<Stream> = None;
    while !run.is_done("subscriber", shard, current.as_ref().map(|it| it.complete)) {
        if let Ok(link) = Link::any(&run, shard, &mut rng).await
            && let Err(error) = extend(&run, link, shard, &mut current, &mut rng).await
            && loses_position(&run, &error)
        {
            streams.extend(current.take());
        }
    }
    streams.extend(current);
    streams
}

async fn extend(
    run: &Run,
    mut link: Link,
    shard: ShardId,
    current: &mut Option<Stream>,
    rng: &mut Rng,
) -> Result<(), FeedError> {
    let stream = match current {
        Some(stream) => stream,
        None => {
            let snapshot = link.snapshot(shard, true).await?;
            let (events, complete) = (VecDeque::new(), snapshot.bases[0].position.index);
            current.insert(Stream {
                snapshot,
                events,
                complete,
            })
        }
    };
    let name = match run.is_cluster() {
        true => format!("__changes__:{shard}"),
        false => "__changes__".into(),
    };
    // With small batches, pauses would use up the time allowed for catching up.
    let hurries = run.ended_us.get().is_some();
    let reads = if hurries { 100 } else { rng.range(1, 20) };
    for _ in 0..reads {
        let applied = link.applied(shard).await?;
        let (index, sequence) = stream.position().stream_id();
        let mut words = argv(&["XREAD", "COUNT", *rng.pick(&["1", "2", "5", "1000"])]);
        if rng.chance(0.5) {
            words.extend(argv(&["BLOCK", "100"]));
        }
        words.extend(argv(&["STREAMS", &name, &format!("{index}-{sequence}")]));
        let reply = link.call(words).await?;
        let Reply::Array(streams) = reply else {
            // A null reply promises that the reader has caught up.
            stream.complete = stream.complete.max(applied);
            return Ok(());
        };
        for entry in items(&items(&streams[0])[1]) {
            let event = parse(shard, items(entry)).expect("a valid entry");
            let (last, next) = (stream.position(), event.position);
            if next <= last {
                run.problem(format!("the change stream returned {next} after {last}"));
            }
            stream.complete = stream.complete.max(next.index - 1);
            stream.events.push_back(event);
        }
        if !hurries {
            sleep(Duration::from_millis(rng.below(100))).await;
        }
    }
    Ok(())
}

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) => items,
        other => panic!("expected an array: {other:?}"),
    }
}

fn parse(shard: ShardId, entry: &[Reply]) -> Option<Event> {
    let id = text(&entry[0]);
    let (index, sequence) = id.split_once('-')?;
    let field = |pair: &[Reply]| Some((text(&pair[0]), pair[1].as_bytes()?.to_vec()));
    Some(Event {
        position: Position::from_stream_id(shard, (index.parse().ok()?, sequence.parse().ok()?)),
        fields: items(&entry[1])
            .chunks(2)
            .map(field)
            .collect::<Option<_>>()?,
    })
}
