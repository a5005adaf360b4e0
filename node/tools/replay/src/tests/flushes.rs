//! Compares the data that flushes deleted with what the engines had at those moments.

use super::*;
use holdfast_engine::Rng;

pub(super) fn undo(
    shards: &[(&Primary, &[Position])],
    memory_bytes: usize,
) -> Result<(Engine, Flushed), Error> {
    let shards = shards.iter().filter(|it| !it.1.is_empty());
    let flushes = Vec::from_iter(shards.map(|(primary, positions)| {
        let flushes = Flushes {
            positions: positions.to_vec(),
            is_cluster: primary.node.engine.config().cluster,
        };
        (&primary.history as &dyn History, flushes)
    }));
    let input = Vec::from_iter(flushes.iter().map(|it| (it.0, &it.1)));
    let (mut engine, workspace) = (engine(), workspace(memory_bytes));
    let outcome = flushed_data(&input, &|_, _| true, 1, &workspace, &mut engine)?;
    Ok((engine, outcome))
}

/// The shards share their key names, as if slots moved between them.
#[test]
fn each_key_has_the_value_that_the_last_selected_flush_deleted() {
    let mut total_superseded = 0;
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let mut shards = [1, 2, 3].map(|id| (Primary::new(id, false), Vec::new()));
        let (mut expected, mut superseded) = (BTreeMap::new(), 0);
        for time_ms in 0..60 {
            let (primary, positions) = &mut shards[rng.below(3) as usize];
            let mut effects = Vec::new();
            let end = Position {
                index: primary.position().index + 1,
                ..primary.position()
            };
            for at in 0..=rng.below(8) as u32 {
                let (db, key) = (rng.below(3) as u16, rng.below(20));
                let line = match rng.below(40) {
                    0 => "FLUSHALL".to_owned(),
                    1 | 2 | 10..14 => "FLUSHDB".to_owned(),
                    3 | 4 => format!("DEL {key}"),
                    5 => format!("COPY {key} copy DB {} REPLACE", rng.below(3)),
                    6 => format!("MOVE {key} {}", (db + 1) % 3),
                    7 => "SWAPDB 0 1".to_owned(),
                    _ => format!("APPEND {key} {time_ms},"),
                };
                if line.starts_with("FLUSH") && rng.below(3) > 0 {
                    positions.push(end.at(2 * at + 1));
                    for (name, value) in contents(&primary.node.engine) {
                        if line == "FLUSHALL" || name.0 == db {
                            superseded += u64::from(expected.insert(name, value).is_some());
                        }
                    }
                }
                let start = effects.len();
                for line in [format!("SELECT {db}"), line] {
                    holdfast_resp::write::command(&mut effects, &Vec::from_iter(line.split(' ')));
                }
                (primary.node.engine)
                    .apply(&effects[start..], &mut Default::default(), 0)
                    .unwrap();
            }
            primary.log(Body::Effects(effects.into()));
            primary.history.records.last_mut().unwrap().time_ms = Some(time_ms);
            if rng.below(10) == 0 {
                primary.snapshot();
            }
        }
        let input = shards.each_ref().map(|it| (&it.0, &it.1[..]));
        let (found, outcome) = undo(&input, [300, 1 << 20][seed as usize % 2]).unwrap();
        assert_eq!(contents(&found), expected, "seed {seed}");
        assert_eq!(outcome.superseded, superseded, "seed {seed}");
        total_superseded += superseded;
    }
    assert!(total_superseded > 100);
}

#[test]
fn a_position_must_be_that_of_a_flush() {
    let mut primary = Primary::new(1, false);
    let end = primary.apply(&[&[b"MULTI"], &[b"INCR", b"a"], &[b"FLUSHALL"], &[b"EXEC"]]);
    let undo = |position| undo(&[(&primary, &[position])], 1 << 20);
    assert_eq!(names(&undo(end.at(2)).unwrap().0), "a");
    let foreign = Position { tag: Tag(8), ..end };
    for wrong in [end, end.at(1), foreign.at(2)] {
        assert!(matches!(undo(wrong), Err(Error::Cut(_))), "{wrong}");
    }
}

#[test]
fn the_flushes_of_a_shard_keep_their_order_if_its_clock_steps_back() {
    let (mut primary, mut expected) = (Primary::new(1, false), BTreeMap::new());
    let [first, second] = [20, 10].map(|time_ms| {
        primary.run(&format!("SET a {time_ms}"));
        primary.snapshot();
        expected = contents(&primary.node.engine);
        let position = primary.apply(&[&[b"FLUSHALL"]]).at(0);
        primary.history.records.last_mut().unwrap().time_ms = Some(time_ms);
        position
    });
    let (found, _) = undo(&[(&primary, &[first]), (&primary, &[second])], 1 << 20).unwrap();
    assert_eq!(contents(&found), expected);
}
