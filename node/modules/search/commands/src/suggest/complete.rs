//! Finds the best completions of a prefix in a suggestion dictionary.

use std::cmp::Ordering;

use holdfast_aggregate::Top;

use super::list::{Entry, Suggestions, fold};

/// The score of an entry that equals the prefix.
const EXACT_SCORE: f32 = i32::MAX as f32;

/// Returns the top `count` entries with their scores. Longer completions score lower, as do fuzzy
/// matches that need an edit.
pub(super) fn complete<'a>(
    list: &'a Suggestions,
    prefix: &[u8],
    fuzzy: bool,
    count: usize,
) -> Vec<(f32, &'a Entry)> {
    let prefix = fold(prefix);
    let typed = prefix.chars().count();
    let order = |a: &(f32, &Entry), b: &(f32, &Entry)| -> Ordering {
        (b.0.total_cmp(&a.0)).then_with(|| a.1.text.cmp(&b.1.text))
    };
    let mut top = Top::new(count);
    // The score needed to enter the top list. It allows pruning by stored score, because a
    // completion never scores above its entry's stored score unless it is an exact match.
    let mut needed = f32::NEG_INFINITY;
    let mut visit = |entry: &'a Entry| {
        let is_exact = *entry.folded == *prefix;
        let mut score = if is_exact { EXACT_SCORE } else { entry.score };
        if !entry.folded.starts_with(&prefix) {
            score = (f64::from(score) * (-2.0_f64).exp()) as f32;
        }
        let added = entry.folded.chars().count().abs_diff(typed);
        score = (f64::from(score) / (1.0 + added as f64).sqrt()) as f32;
        top.offer((score, entry), order, |it| needed = needed.max(it.0));
        match needed > 0.0 && *entry.folded > *prefix {
            true => needed,
            false => f32::NEG_INFINITY,
        }
    };
    match fuzzy {
        true => (near(list, &prefix).iter()).for_each(|it| list.each_with(it, &mut visit)),
        false => list.each_with(&prefix, &mut visit),
    }
    top.take(order, drop)
}

/// Returns the stored prefixes within one edit of `prefix`. The result is sorted, and no element
/// is a prefix of another.
fn near<'a>(list: &'a Suggestions, prefix: &str) -> Vec<&'a str> {
    let stored = |wanted: &str| -> Option<&'a str> {
        let entry = list.first(|it| it < wanted)?;
        entry.folded.get(..wanted.len()).filter(|it| *it == wanted)
    };
    let mut all = Vec::from_iter(stored(prefix));
    for (at, letter) in prefix.char_indices() {
        let (head, tail) = (&prefix[..at], &prefix[at + letter.len_utf8()..]);
        all.extend(stored(&format!("{head}{tail}")));
        let mut next = list.first(|it| it <= head);
        while let Some(other) = next.and_then(|it| it.folded.strip_prefix(head)?.chars().next()) {
            let branch = format!("{head}{other}");
            all.extend(stored(&format!("{branch}{tail}")));
            all.extend(stored(&format!("{branch}{letter}{tail}")));
            next = list.first(|it| *it < *branch || it.starts_with(&branch));
        }
    }
    all.sort_unstable();
    all.dedup_by(|longer, shorter| longer.starts_with(*shorter));
    all
}

#[cfg(test)]
mod tests {
    use holdfast_engine::{Content, Rng};

    use super::*;

    fn edits(a: &[u8], b: &[u8]) -> usize {
        match (a.split_first(), b.split_first()) {
            (Some((x, a_rest)), Some((y, b_rest))) => (edits(a_rest, b_rest) + usize::from(x != y))
                .min(1 + edits(a_rest, b).min(edits(a, b_rest))),
            _ => a.len() + b.len(),
        }
    }

    #[test]
    fn completions_agree_with_a_scan() {
        let mut rng = Rng::new(7);
        let word = |rng: &mut Rng, len: usize| -> Vec<u8> {
            (0..=rng.index(len))
                .map(|_| b"abcA"[rng.index(4)])
                .collect()
        };
        let (mut list, mut texts) = (Suggestions::default(), std::collections::BTreeSet::new());
        for _ in 0..3000 {
            let text = word(&mut rng, 6);
            if rng.below(4) == 0 {
                assert_eq!(list.remove(&text), texts.remove(&text));
            } else {
                let score = 1000.0 / (1 + rng.below(1000)) as f32;
                list.put(&text, score, &text[1..]);
                texts.insert(text);
            }
        }
        assert_eq!(list.len(), texts.len());
        for round in 0..60 {
            let (prefix, fuzzy) = (word(&mut rng, 3).to_ascii_lowercase(), round % 2);
            let matches = |text: &&Vec<u8>| {
                let text = text.to_ascii_lowercase();
                (0..=text.len().min(4)).any(|len| edits(&text[..len], &prefix) <= fuzzy)
            };
            let found = |count| -> Vec<Vec<u8>> {
                let found = complete(&list, &prefix, fuzzy == 1, count);
                found.iter().map(|it| it.1.text.to_vec()).collect()
            };
            let mut all = found(usize::MAX);
            assert_eq!(found(3), all[..3]);
            all.sort_unstable();
            assert!(all.iter().eq(texts.iter().filter(matches)));
        }
        texts.iter().for_each(|it| assert!(list.remove(it)));
        assert_eq!(list.memory(), Suggestions::default().memory());
    }
}
