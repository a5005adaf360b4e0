//! Phonetic encoding: the primary code of Lawrence Philips' Double Metaphone algorithm.

/// The word lengths, in bytes, for which a code is computed.
const LENGTHS: std::ops::RangeInclusive<usize> = 3..=128;

/// Maximum length of a code. Further sounds are dropped.
const SOUNDS: usize = 4;

/// A rewrite rule: `(left context, letters, right context, sound)`.
///
/// `|` separates alternatives, and a leading `!` requires that none of them match. `V` matches a
/// vowel, `C` any other letter, and `.` any letter. `^` and `$` match the start and end of the
/// word. `sch*` matches if the word starts with `sch`, and `%` if the word looks Slavic or
/// Germanic.
type Rule = (&'static str, &'static str, &'static str, &'static str);

/// Returns the rules for a letter. The first matching rule applies; if none matches, the letter is
/// silent.
fn rules(letter: u8) -> &'static [Rule] {
    match letter {
        b'a' | b'e' | b'i' | b'o' | b'u' | b'y' => &[("^", "V", "", "A")],
        b'b' => &[("", "bb|b", "", "P")],
        b'c' => C,
        b'd' => &[
            ("", "dge|dgi|dgy", "", "J"),
            ("", "dg", "", "TK"),
            ("", "dt|dd|d", "", "T"),
        ],
        b'f' | b'v' => &[("", "ff|f|vv|v", "", "F")],
        b'g' => G,
        b'h' => &[("^|V", "h", "V", "H")],
        b'j' => &[
            ("^", "j", "ose$", "H"),
            ("", "j", "ose|$", "J"),
            ("s|k|l", "jj|j", "", ""),
            (".", "j", "l|t|k|s|n|m|b|z", ""),
            ("", "jj|j", "", "J"),
        ],
        b'k' | b'q' => &[("^", "k", "n", ""), ("", "kk|k|qq|q", "", "K")],
        b'l' => &[("", "ll|l", "", "L")],
        b'm' => &[("u", "mb", "$|er", "M"), ("", "mm|m", "", "M")],
        b'n' => &[("", "nn|n", "", "N")],
        b'p' => &[
            ("^", "p", "n|s", ""),
            ("", "ph", "", "F"),
            ("", "pp|pb|p", "", "P"),
        ],
        b'r' => &[
            ("meie|maie|%", "r", "$", "R"),
            ("ie", "r", "$", ""),
            ("", "rr|r", "", "R"),
        ],
        b's' => S,
        b't' => &[
            ("", "t", "ion|ia", "X"),
            ("", "tch", "", "X"),
            ("", "th", "om|am", "T"),
            ("sch*", "th", "", "T"),
            ("", "th|tth", "", "0"),
            ("", "tt|td|t", "", "T"),
        ],
        b'w' => &[
            ("^", "w", "r", ""),
            ("", "wr", "", "R"),
            ("^", "wicz|witz", "", "ATS"),
            ("^", "w", "V|h", "A"),
            ("!sch*", "wicz|witz", "", "TS"),
        ],
        b'x' => &[
            ("^", "x", "", "S"),
            ("au|ou", "x", "$", ""),
            ("", "xc|xx|x", "", "KS"),
        ],
        b'z' => &[("", "zh", "", "J"), ("", "zz|z", "", "S")],
        _ => &[],
    }
}

const C: &[Rule] = &[
    ("ba|ma", "ch", "er", "K"),
    ("Ca", "ch", "!i|e", "K"),
    ("^", "c", "aesar", "S"),
    ("", "ch", "ia|t|s", "K"),
    (".", "ch", "ae", "K"),
    ("^", "ch", "ore", "X"),
    ("^", "ch", "arac|aris|or|ym|em", "K"),
    ("sch*|mc*", "ch", "", "K"),
    ("or", "ch", "es|id", "K"),
    ("ar", "ch", "it", "K"),
    ("^|a|o|u|e", "ch", "l|r|n|m|b|h|f|v|w|$", "K"),
    ("", "ch", "", "X"),
    ("!wi", "cz", "", "S"),
    ("", "cci", "a", "X"),
    ("^m", "c", "ce|ci", "K"),
    ("^m", "cc", "", "K"),
    ("", "cc", "hu", "K"),
    ("^a", "cce|cci|cch", "", "KS"),
    ("u", "cce", "e|s", "KS"),
    ("", "cce|cci|cch", "", "X"),
    ("", "ce|ci|cy", "", "S"),
    ("", "cc|ck|cg|cq|c", "", "K"),
];

const G: &[Rule] = &[
    ("^", "g", "n", ""),
    ("^", "gh", "i", "J"),
    ("^|C", "gh", "", "K"),
    ("b.|h.|d.|b..|h..|d..|b...|h...", "gh", "", ""),
    ("c.u|g.u|l.u|r.u|t.u", "gh", "", "F"),
    ("i", "gh", "", ""),
    ("", "gh", "", "K"),
    ("^V|%", "gn", "", "KN"),
    ("", "gn", "ey", "KN"),
    ("", "gn", "", "N"),
    ("^", "g", "y|es|ep|eb|el|ey|ib|il|in|ie|ei|er", "K"),
    ("sch*", "g", "e|i|y", "K"),
    ("^dan|^ran|^man|e|i", "g", "er|y", "J"),
    ("r|o", "g", "y", "J"),
    ("", "g", "er|et|y", "K"),
    ("", "g", "e|i", "J"),
    ("a|o", "gg", "i", "J"),
    ("", "gg|g", "", "K"),
];

const S: &[Rule] = &[
    ("i|y", "s", "l", ""),
    ("^", "s", "ugar", "X"),
    ("", "sh", "eim|oek|olm|olz", "S"),
    ("", "sh", "", "X"),
    ("", "sch", "oo|uy|ed|em", "SK"),
    ("", "sch", "", "X"),
    ("", "sce|sci|scy", "", "S"),
    ("", "sc.|sc", "", "SK"),
    ("ai|oi", "s", "$", ""),
    ("", "ss|sz|s", "", "S"),
];

fn begins(text: &[u8], pattern: &str) -> bool {
    let fits = |(class, byte): (u8, &u8)| match class {
        b'V' => b"aeiouy".contains(byte),
        b'C' => !b"aeiouy^$".contains(byte),
        b'.' => !b"^$".contains(byte),
        letter => letter == *byte,
    };
    pattern.len() <= text.len() && pattern.bytes().zip(text).all(fits)
}

fn holds(choices: &str, fits: impl FnMut(&str) -> bool) -> bool {
    match choices.strip_prefix('!') {
        Some(choices) => !choices.split('|').any(fits),
        None => choices.split('|').any(fits),
    }
}

/// Returns the phonetic code of a lowercase word, prefixed with `<` to distinguish it from a stem.
pub(crate) fn sound(word: &[u8]) -> Option<Vec<u8>> {
    if !LENGTHS.contains(&word.len()) {
        return None;
    }
    let text = [b"^", word, b"$"].concat();
    let is_slavic = text
        .windows(2)
        .any(|it| b"wk".contains(&it[0]) || it == b"cz");
    let (mut code, mut at) = (vec![b'<'], 1);
    while at <= word.len() && code.len() <= SOUNDS {
        let precedes = |pattern: &str| match pattern.strip_suffix('*') {
            Some(start) => begins(word, start),
            None if pattern == "%" => is_slavic,
            None => pattern.len() <= at && begins(&text[at - pattern.len()..], pattern),
        };
        let applied = rules(text[at])
            .iter()
            .find_map(|(before, own, after, sound)| {
                let len = own.split('|').find(|it| begins(&text[at..], it))?.len();
                let fits =
                    holds(before, precedes) && holds(after, |it| begins(&text[at + len..], it));
                fits.then_some((len, *sound))
            });
        let (len, sound) = applied.unwrap_or((1, ""));
        code.extend(sound.bytes());
        at += len;
    }
    code.truncate(1 + SOUNDS);
    (code.len() > 1).then_some(code)
}
