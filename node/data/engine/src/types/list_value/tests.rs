use super::*;
use crate::rng::Rng;

fn pop(list: &mut ListValue, end: End) -> Option<Vec<u8>> {
    let mut popped = None;
    list.pop(end, 1, |element| popped = Some(element.to_vec()));
    popped
}

#[test]
fn behaves_as_a_deque_in_both_encodings() {
    let mut seed = 9u64;
    let mut rnd = move |n: usize| {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (seed >> 33) as usize % n
    };
    for (list_size, list_compress_depth) in [
        (-1, 0),
        (3, 0),
        (0, 0),
        (128, 0),
        (3, 1),
        (0, 1),
        (5, 4),
        (-1, 2),
    ] {
        let mut limits = TypeLimits {
            list_size,
            list_compress_depth,
            ..TypeLimits::default()
        };
        let (mut list, mut model) = (ListValue::new(), Vec::<Vec<u8>>::new());
        for round in 0..6000 {
            // Change the compression depth while the list exists.
            if round % 1000 == 0 && list_compress_depth > 0 {
                limits.list_compress_depth = rnd(list_compress_depth * 2 + 1);
            }
            let s = match rnd(30) {
                0 => vec![b'L'; 4000 + rnd(6000)],
                1..=10 => rnd(1000).to_string().into_bytes(),
                _ => vec![b'a' + rnd(26) as u8; rnd(60)],
            };
            let i = rnd(model.len() + 1);
            let grow = if round < 3000 { 6 } else { 3 };
            if rnd(10) < grow {
                list.prepare(s.len(), 1, &limits);
                match rnd(4) {
                    0 => {
                        list.push(End::Left, &s, &limits);
                        model.insert(0, s);
                    }
                    1 => {
                        list.push(End::Right, &s, &limits);
                        model.push(s);
                    }
                    2 => {
                        list.insert(i, &s, &limits);
                        model.insert(i, s);
                    }
                    _ if i < model.len() => {
                        assert!(list.set(i, &s, &limits));
                        model[i] = s;
                    }
                    _ => {}
                }
            } else {
                match rnd(3) {
                    0 => assert_eq!(pop(&mut list, End::Right), model.pop()),
                    1 if !model.is_empty() => {
                        assert_eq!(pop(&mut list, End::Left), Some(model.remove(0)));
                    }
                    _ => {
                        let n = rnd(6).min(model.len() - i);
                        list.remove(i, n);
                        model.drain(i..i + n);
                    }
                }
                list.shrink(&limits);
            }
            assert_eq!(list.len(), model.len());
            let element = list.iter_from(i, false).next().map(|e| e.to_vec());
            assert_eq!(element.as_ref(), model.get(i));
            if round % 100 == 0 {
                assert_eq!(list.to_vecs().collect::<Vec<_>>(), model);
                let mut elements = list.iter_from(i, true);
                let back: Vec<_> =
                    std::iter::from_fn(|| elements.next().map(|e| e.to_vec())).collect();
                let want: Vec<_> = match i < model.len() {
                    true => model[..=i].iter().rev().cloned().collect(),
                    false => Vec::new(),
                };
                assert_eq!(back, want);
            }
        }
    }
}

/// Renders each node as `c` if it is compressed and `-` otherwise.
fn nodes(list: &ListValue) -> String {
    let ListValue::Quick(q) = list else {
        return "small".into();
    };
    let is_compressed = |node| matches!(node, &Node::Compressed(_));
    q.nodes()
        .map(|node| if is_compressed(node) { 'c' } else { '-' })
        .collect()
}

#[test]
fn nodes_far_from_both_ends_are_compressed() {
    let limits = |list_compress_depth| TypeLimits {
        list_size: 2,
        list_compress_depth,
        ..TypeLimits::default()
    };
    let element = [b'x'; 100];
    let mut list = ListValue::new();
    list.prepare(1200, 12, &limits(0));
    (0..12).for_each(|_| list.push(End::Right, &element, &limits(0)));
    assert_eq!(nodes(&list), "------");
    // After compression is enabled, it applies only to nodes that are modified or move away
    // from an end.
    (0..8).for_each(|_| list.push(End::Left, &element, &limits(1)));
    assert_eq!(nodes(&list), "-cccc---c-");
    list.set(14, b"y", &limits(1));
    assert_eq!(nodes(&list), "-cccc--cc-");
    pop(&mut list, End::Left);
    pop(&mut list, End::Left);
    assert_eq!(nodes(&list), "-ccc--cc-");
    list.remove(7, 11);
    assert_eq!(nodes(&list), "-cc-");
    let whole = ListValue::from_nodes((0..6).map(|_| Node::Plain([b'x'; 9000].into())), &limits(2));
    assert_eq!(nodes(&whole), "--cc--");
    assert!(whole.memory() < 4 * block_bytes(9000) + 1000);
    assert!(whole.to_vecs().eq((0..6).map(|_| vec![b'x'; 9000])));
}

#[test]
fn removals_do_not_inflate_a_list_after_the_depth_changes() {
    let limits = |list_compress_depth| TypeLimits {
        list_compress_depth,
        ..TypeLimits::default()
    };
    for depth in [0, 1000] {
        let plain = (0..100).map(|_| Node::Plain([b'x'; 9000].into()));
        let mut list = ListValue::from_nodes(plain, &limits(1));
        list.retain(&limits(depth), |index, _| index > 0);
        assert_eq!(nodes(&list), format!("-{}-", "c".repeat(97)));
        list.push(End::Left, b"a", &limits(depth));
        list.remove(0, 50);
        assert!(nodes(&list).contains('c'));
    }
}

#[test]
fn searches_and_visits_match_a_vector() {
    let mut rng = Rng::new(21);
    // Some elements contain others, which a substring search cannot tell apart.
    let element = |rng: &mut Rng| match rng.index(40) {
        0 => vec![b'L'; 9000 + rng.index(2)],
        1..15 => (rng.index(60) * 997).to_string().into_bytes(),
        _ => format!("e{}", rng.index(120))[rng.index(2)..].into(),
    };
    for round in 0..120 {
        let limits = TypeLimits {
            list_size: [1, 7, 50, -2][round % 4],
            list_compress_depth: rng.index(2),
            ..TypeLimits::default()
        };
        let mut model: Vec<_> = (0..rng.index(200)).map(|_| element(&mut rng)).collect();
        let mut list = ListValue::new();
        for s in &model {
            list.prepare(s.len(), 1, &limits);
            list.push(End::Right, s, &limits);
        }
        for _ in 0..20 {
            let from = [End::Left, End::Right][rng.index(2)];
            let mut order: Vec<_> = (0..model.len()).collect();
            if from == End::Right {
                order.reverse();
            }
            let (wanted, examined, most) = (element(&mut rng), rng.index(300), 1 + rng.index(4));
            let mut found = Vec::new();
            list.search(&wanted, from, examined, |index| {
                found.push(index);
                found.len() < most
            });
            let plain = order.iter().take(examined).filter(|i| model[**i] == wanted);
            assert_eq!(found, plain.take(most).copied().collect::<Vec<_>>());

            let (n, mut popped) = (rng.index(15), Vec::new());
            list.pop(from, n, |element| popped.push(element.to_vec()));
            assert!(popped.iter().eq(order.iter().take(n).map(|i| &model[*i])));
            match from {
                End::Left => _ = model.drain(..popped.len()),
                End::Right => model.truncate(model.len() - popped.len()),
            }
        }
        assert!(list.to_vecs().eq(model));
    }
}
