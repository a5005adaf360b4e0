//! What somebody has meant who has misspelt a word.

/// A word with more mistakes than this may mean anything.
const MISTAKES_MAX: usize = 2;

/// The known word that is nearest, if one is near.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let counted = known.iter().map(|it| (mistakes(word, it), *it));
    let near = counted.filter(|(count, _)| *count <= MISTAKES_MAX);
    near.min().map(|(_, it)| it)
}

/// How many bytes have to be added, left out or replaced to make one word of the other.
fn mistakes(one: &str, other: &str) -> usize {
    // For each beginning of `other`: from as much of `one` as has been looked at.
    let mut counts: Vec<usize> = (0..=other.len()).collect();
    for (row, a) in one.bytes().enumerate() {
        let mut before = std::mem::replace(&mut counts[0], row + 1);
        for (at, b) in other.bytes().enumerate() {
            let replaced = before + usize::from(a != b);
            before = counts[at + 1];
            counts[at + 1] = replaced.min(before + 1).min(counts[at] + 1);
        }
    }
    counts[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_words_are_meant() {
        let known = ["check-aof", "check-rdb", "local-cluster"];
        for (word, meant) in [
            ("local-clustr", Some("local-cluster")),
            ("localcluster", Some("local-cluster")),
            ("chekc-rdb", Some("check-rdb")),
            ("check-rof", Some("check-aof")),
            ("cluster", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, &known), meant, "{word}");
        }
    }
}
