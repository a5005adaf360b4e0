use super::*;
use crate::rng::Rng;

#[test]
fn integers_and_strings_take_their_shortest_form() {
    let mut lp = Listpack::new();
    for s in [
        "0",
        "127",
        "128",
        "-1",
        "4095",
        "-4096",
        "4096",
        "-32768",
        "8388607",
        "-8388608",
        "2147483647",
        "-9223372036854775808",
    ] {
        lp.push_back(s.as_bytes());
        assert!(matches!(lp.get(lp.last().unwrap()), Elem::Int(_)), "{s}");
    }
    for s in [
        "-0",
        "01",
        "+1",
        "",
        " 1",
        "1 ",
        "9223372036854775808",
        "-9223372036854775809",
        "99999999999999999999",
        "-",
    ] {
        lp.push_back(s.as_bytes());
        assert_eq!(lp.get(lp.last().unwrap()), Elem::Str(s.as_bytes()));
    }
    assert_eq!(Listpack::from_bytes(lp.as_bytes().to_vec()).unwrap(), lp);
    assert_eq!(lp.seek(3).map(|p| lp.get(p)), Some(Elem::Int(-1)));
    assert_eq!(
        lp.seek(20).map(|p| lp.get(p)),
        Some(Elem::Str(b"99999999999999999999"))
    );
}

/// A listpack's bytes must follow the encoding in a `DUMP` of a hash from Valkey 8.0.
#[test]
fn golden_bytes() {
    let mut lp = Listpack::new();
    lp.push_back(b"1");
    lp.push_back(b"abc");
    lp.push_back(b"-5000");
    let mut want = vec![0, 0, 0, 0, 3, 0];
    want.extend_from_slice(&[1, 1, 0x83, b'a', b'b', b'c', 4, 0xf1, 0x78, 0xec, 3, 0xff]);
    want[0] = want.len() as u8;
    assert_eq!(lp.as_bytes(), want);
}

#[test]
fn behaves_as_a_vector() {
    let mut seed = 7u64;
    let mut rnd = |n: usize| {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (seed >> 33) as usize % n
    };
    let mut lp = Listpack::new();
    let mut model: Vec<Vec<u8>> = Vec::new();
    for _ in 0..20_000 {
        let s = match rnd(4) {
            0 => rnd(100_000).to_string().into_bytes(),
            1 => vec![b'a' + rnd(26) as u8; rnd(10)],
            2 => vec![b'z'; rnd(200)],
            _ => vec![b'y'; 4090 + rnd(20)],
        };
        let i = rnd(model.len() + 1);
        match rnd(5) {
            0 | 1 if model.len() < 40 => {
                lp.insert(lp.seek(i).unwrap_or(lp.end()), &s);
                model.insert(i, s);
            }
            2 if i < model.len() => {
                lp.replace(lp.seek(i).unwrap(), &s);
                model[i] = s;
            }
            3 if i < model.len() => {
                let n = (1 + rnd(3)).min(model.len() - i);
                lp.remove_at(i, n);
                model.drain(i..i + n);
            }
            4 if i < model.len() => {
                let tail = lp.split_off(lp.seek(i).unwrap());
                assert_eq!(lp.len(), i);
                Listpack::from_bytes(tail.as_bytes().to_vec()).unwrap();
                lp.append(&tail);
            }
            _ => {}
        }
        assert_eq!(lp.len(), model.len());
        if let Some(first) = model.first() {
            assert!(lp.find(first, lp.first(), 1) == lp.first());
        }
    }
    assert_eq!(lp.iter().map(|e| e.to_vec()).collect::<Vec<_>>(), model);
    Listpack::from_bytes(lp.as_bytes().to_vec()).unwrap();
}

#[test]
fn corrupt_bytes_never_panic() {
    let mut lp = Listpack::new();
    for s in ["a", "5", "-700", "123456789", "hello world"] {
        lp.push_back(s.as_bytes());
    }
    for at in 0..lp.byte_len() {
        for v in 0..=255u8 {
            let mut b = lp.as_bytes().to_vec();
            b[at] = v;
            if let Ok(ok) = Listpack::from_bytes(b) {
                assert_eq!(ok.iter().count(), ok.len());
                let mut p = ok.last();
                while let Some(at) = p {
                    p = ok.prev(at);
                }
            }
        }
    }
}

#[test]
fn duplicates_are_found() {
    for n in [1, 2, 40, 3_000] {
        let mut lp = Listpack::new();
        for i in 0..n {
            lp.push_back(format!("{i}").as_bytes());
            lp.push_back(b"value");
        }
        assert!(!lp.has_duplicates(2));
        assert_eq!(lp.has_duplicates(1), n > 1);
        lp.push_back(format!("{}", n / 2).as_bytes());
        assert!(lp.has_duplicates(2));
    }
}

/// Returns an integer of any width, or a string that shares its start or its end with others.
fn similar_element(rng: &mut Rng) -> Vec<u8> {
    if rng.index(3) == 0 {
        let v = [1i64, -1][rng.index(2)].wrapping_shl(rng.below(64) as u32);
        return v.wrapping_sub(rng.below(2) as i64).to_string().into_bytes();
    }
    let mut s = vec![b'x'; [0, 1, 5, 6, 7, 12, 63, 64, 126, 4096][rng.index(10)]];
    let at = [0, s.len().saturating_sub(1)][rng.index(2)];
    if let Some(byte) = s.get_mut(at) {
        *byte = [0, 1, 0x81, b'x'][rng.index(4)];
    }
    s
}

#[test]
fn searches_match_a_plain_scan() {
    let mut rng = Rng::new(5);
    for _ in 0..400 {
        let mut model: Vec<_> = (0..rng.index(60))
            .map(|_| similar_element(&mut rng))
            .collect();
        let mut seen = std::collections::BTreeSet::new();
        model.retain(|s| seen.insert(s.clone()));
        let (mut pushed, mut positions) = (Listpack::new(), Vec::new());
        for s in &model {
            positions.push(pushed.end());
            pushed.push_back(s);
        }
        let lp: Listpack = model.iter().map(|s| Elem::Str(s)).collect();
        assert_eq!(lp, pushed);
        assert!(lp.iter().map(|e| e.to_vec()).eq(model.iter().cloned()));

        let stride = 1 + rng.index(3);
        let index_of = |s: &[u8]| (0..model.len()).step_by(stride).find(|i| model[*i] == s);
        let needles: Vec<_> = (0..20).map(|_| similar_element(&mut rng)).collect();
        let (mut wanted, mut expected) = (ElemSet::with_capacity(0), Vec::new());
        for s in &needles {
            let at = index_of(s).map(|i| positions[i]);
            assert_eq!(lp.find(s, lp.first(), stride), at);
            let plain = model.iter().map(|it| it == s);
            let matches = |reverse| {
                let mut matches = vec![false; model.len()];
                lp.each_match(&Needle::of(s), reverse, usize::MAX, &mut |nth| {
                    matches[nth] = true;
                    true
                });
                matches
            };
            assert!(plain.clone().eq(matches(false)));
            assert!(plain.rev().eq(matches(true)));
            if wanted.insert(Elem::Str(s)) {
                expected.push(at.map(|at| lp.next(at).unwrap_or(lp.end())));
            }
        }
        let mut found = vec![None; wanted.len()];
        lp.find_all(&wanted, (lp.first(), stride), |number, at| {
            found[number] = Some(at)
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn both_forms_of_a_boundary_backlen_load() {
    for (len, padded) in [
        (16383, &[0u8, 255, 255][..]),
        (2097151, &[0, 255, 255, 255]),
    ] {
        let text = vec![b'x'; len - 5];
        let lp: Listpack = [Elem::Str(&text), Elem::Int(7)].into_iter().collect();
        assert_eq!(Listpack::from_bytes(lp.as_bytes().to_vec()).unwrap(), lp);
        let mut old = [&lp.as_bytes()[..HEADER + len], padded, &[7, 1, END]].concat();
        let total = old.len() as u32;
        old[..4].copy_from_slice(&total.to_le_bytes());
        assert_eq!(Listpack::from_bytes(old.clone()).unwrap(), lp);
        old[HEADER + len + 1] = 254;
        assert!(Listpack::from_bytes(old).is_err());
    }
    assert!(is_padded_backlen(&[0, 255, 255, 255, 255], 268435455));
    assert!(!is_padded_backlen(&[0, 255, 255], 16382));
}
