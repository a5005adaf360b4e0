use super::*;
use std::cmp::Ordering;
use std::collections::BTreeMap;

fn order(a: (f64, &[u8]), b: (f64, &[u8])) -> Ordering {
    a.0.total_cmp(&b.0).then_with(|| a.1.cmp(b.1))
}

#[test]
fn behaves_as_a_sorted_vector_in_both_encodings() {
    let limits = TypeLimits {
        zset_entries: 30,
        ..TypeLimits::default()
    };
    let mut seed = 2u64;
    let mut rnd = |n: u64| {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (seed >> 33) % n
    };
    for range in [25u64, 2000] {
        let (mut zset, mut model) = (ZsetValue::new(), BTreeMap::<Vec<u8>, f64>::new());
        for round in 0..8000 {
            let m = format!("{}", rnd(range)).into_bytes();
            let score = match rnd(20) {
                0 => f64::INFINITY,
                1 => f64::NEG_INFINITY,
                2 => 0.1 + rnd(10) as f64,
                n => n as f64 - 5.0,
            };
            match rnd(5) {
                0 => assert_eq!(zset.remove(&m), model.remove(&m).is_some()),
                _ => {
                    let want = match model.insert(m.clone(), score) {
                        None => Inserted::Added,
                        Some(old) if old == score => Inserted::Same,
                        Some(_) => Inserted::Updated,
                    };
                    assert_eq!(zset.insert(&m, score, &limits), want);
                }
            }
            assert_eq!(zset.score(&m), model.get(&m).copied());
            assert_eq!(zset.len(), model.len());
            if round % 400 == 0 {
                let mut want: Vec<(f64, Vec<u8>)> =
                    model.iter().map(|(m, s)| (*s, m.clone())).collect();
                want.sort_by(|a, b| order((a.0, &a.1), (b.0, &b.1)));
                let got: Vec<_> = zset.iter().map(|(m, s)| (s, m.to_vec())).collect();
                assert_eq!(got, want);
                for (rank, (s, m)) in want.iter().enumerate() {
                    assert_eq!(zset.rank(m), Some(rank));
                    assert_eq!(zset.at_rank(rank).unwrap().1, *s);
                    let below = want.iter().filter(|w| w.0 < *s).count();
                    assert_eq!(zset.partition_by_score(|score| score < *s), below);
                }
                let (a, b) = (want.len() / 4, want.len() / 2);
                let back: Vec<_> = zset
                    .range(a..b, true)
                    .map(|(m, s)| (s, m.to_vec()))
                    .collect();
                assert!(back.iter().eq(want[a..b].iter().rev()));
                let (mut by_rank, copy) = (zset.by_rank(), zset.copy_range(a..b, &limits));
                for _ in 0..want.len() {
                    let rank = rnd(want.len() as u64) as usize;
                    let (member, score) = by_rank(rank);
                    assert_eq!((score.get(), member.to_vec()), want[rank]);
                }
                drop(by_rank);
                let copied: Vec<_> = copy.iter().map(|(m, s)| (s, m.to_vec())).collect();
                assert_eq!(copied, want[a..b]);
                assert_eq!(copy.encoding() == "listpack", b - a <= limits.zset_entries);
                let picked: BTreeMap<_, _> = (0..zset.len())
                    .map(|i| zset.at_rank(i).unwrap())
                    .map(|(m, s)| (m.to_vec(), s))
                    .collect();
                assert_eq!(picked, model);
                if range == 2000 {
                    zset.remove_range(a..a + 3.min(b - a));
                    for (_, m) in &want[a..a + 3.min(b - a)] {
                        model.remove(m);
                    }
                }
            }
        }
        assert_eq!(
            zset.encoding(),
            if range == 25 { "listpack" } else { "skiplist" }
        );
    }
}

#[test]
fn memory_per_member_is_below_valkey() {
    let limits = TypeLimits::default();
    for n in [200u32, 1_000, 10_000, 70_000] {
        let mut zset = ZsetValue::new();
        for i in 0..n {
            // Scatter the scores, so that the inserts are not sequential.
            let score = f64::from(i.wrapping_mul(2_654_435_761) >> 8);
            zset.insert(format!("m:{i:010}").as_bytes(), score, &limits);
        }
        let each = zset.memory() as f64 / f64::from(n);
        assert!(each < 60.0, "{n}: {each} bytes a member");
    }
}

#[test]
fn order_survives_compaction() {
    let limits = TypeLimits::default();
    let (mut zset, mut model) = (ZsetValue::new(), BTreeMap::new());
    for i in 0..9_000u32 {
        // Many scores are equal, so the order depends on the member bytes.
        let member = format!("{:08}", i.wrapping_mul(2_654_435_761) % 99_999_989).into_bytes();
        zset.insert(&member, f64::from(i % 3), &limits);
        model.insert(member, f64::from(i % 3));
    }
    let members: Vec<Vec<u8>> = model.keys().cloned().collect();
    let full = zset.memory();
    for (i, member) in members.iter().enumerate().filter(|(i, _)| i % 5 != 0) {
        assert!(zset.remove(member));
        model.remove(member);
        if i % 1_000 == 1 {
            let mut want: Vec<_> = model.iter().map(|(m, s)| (*s, m.clone())).collect();
            want.sort_by(|a, b| order((a.0, &a.1), (b.0, &b.1)));
            assert!(zset.iter().map(|(m, s)| (s, m.to_vec())).eq(want.clone()));
            for (rank, (score, member)) in want.iter().enumerate() {
                assert_eq!(zset.rank(member), Some(rank));
                assert_eq!(zset.score(member), Some(*score));
            }
        }
    }
    assert!(zset.memory() * 2 < full, "{} of {full}", zset.memory());
}

#[test]
fn freed_in_steps() {
    let limits = TypeLimits::default();
    let mut zset = ZsetValue::new();
    for i in 0..5_000u32 {
        let member = format!("{i:0width$}", width = 10 + i as usize % 2 * 1_000);
        zset.insert(member.as_bytes(), f64::from(i), &limits);
    }
    let mut steps = 0;
    while zset.discard(10) {
        steps += 1;
    }
    // The steps free the long members, then the chunks, then the leaves.
    assert!((255..280).contains(&steps), "{steps}");
}

#[test]
fn untrusted_listpacks_are_validated() {
    let of = |items: &[&str]| {
        let mut lp = Listpack::new();
        items.iter().for_each(|s| lp.push_back(s.as_bytes()));
        ZsetValue::from_listpack(lp, &TypeLimits::default())
    };
    assert!(of(&["a", "1", "a", "2"]).is_err());
    assert!(of(&["a", "nan"]).is_err());
    assert!(of(&["a", "x"]).is_err());
    assert!(of(&["a"]).is_err());
    let z = of(&["a", "3", "b", "1.5"]).unwrap();
    assert_eq!(z.at_rank(0).unwrap().1, 1.5);
}

#[test]
fn listpack_searches_match_a_linear_scan() {
    let limits = TypeLimits {
        zset_entries: 200,
        ..TypeLimits::default()
    };
    let (mut by_score, mut by_member) = (ZsetValue::new(), ZsetValue::new());
    let mut rng = crate::Rng::new(3);
    for n in 0..200 {
        for bound in [-1.0, 100.0, rng.index(50) as f64 / 7.0] {
            let below = by_score.iter().filter(|(_, s)| *s < bound).count();
            assert_eq!(by_score.partition_by_score(|s| s < bound), below);
            let bound = bound.to_string().into_bytes();
            let below = by_member.iter().filter(|(m, _)| m.to_vec() < bound).count();
            assert_eq!(by_member.partition_by_member(|m| *m < *bound), below);
        }
        let member = (n * 37 % 200).to_string();
        by_score.insert(member.as_bytes(), rng.index(50) as f64 / 7.0, &limits);
        by_member.insert(member.as_bytes(), 0.0, &limits);
        assert!(by_score.iter().map(|(m, s)| (s, m.to_vec())).is_sorted());
    }
    assert_eq!(by_score.encoding(), "listpack");
}

#[test]
fn scores_from_other_servers_are_reformatted() {
    for (stored, want) in [
        ("1.5", "1.5"),
        ("1.50", "1.5"),
        ("+1.5", "1.5"),
        ("-0.0", "0"),
        ("1.5e1", "15"),
        ("3.1400000000000001", "3.14"),
        ("9007199254740993", "9007199254740992"),
    ] {
        let mut lp = Listpack::new();
        lp.push_pair(b"member", stored.as_bytes());
        let zset = ZsetValue::from_listpack(lp, &TypeLimits::default()).unwrap();
        let ((_, score), mut reply) = (zset.by_rank()(0), Vec::new());
        score.write(&mut (&mut reply).into(), Proto::Resp3);
        assert_eq!(reply, format!(",{want}\r\n").as_bytes());
        assert_eq!(score.text(&mut None), want.as_bytes());
    }
}
