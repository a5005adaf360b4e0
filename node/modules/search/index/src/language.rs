//! The languages of documents and queries, and their stemmers.

use std::borrow::Cow;

use frostem::{Algorithm, Stemmer};

/// A language, which selects the stemmer and the case rules. The default is English.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Language(u8);

const LANGUAGES: [(&str, Option<Algorithm>); 31] = [
    ("english", Some(Algorithm::English)),
    ("arabic", Some(Algorithm::Arabic)),
    ("armenian", Some(Algorithm::Armenian)),
    ("basque", Some(Algorithm::Basque)),
    ("catalan", Some(Algorithm::Catalan)),
    ("chinese", None),
    ("danish", Some(Algorithm::Danish)),
    ("dutch", Some(Algorithm::DutchPorter)),
    ("finnish", Some(Algorithm::Finnish)),
    ("french", Some(Algorithm::French)),
    ("german", Some(Algorithm::German)),
    ("greek", Some(Algorithm::Greek)),
    ("hindi", Some(Algorithm::Hindi)),
    ("hungarian", Some(Algorithm::Hungarian)),
    ("indonesian", Some(Algorithm::Indonesian)),
    ("irish", Some(Algorithm::Irish)),
    ("italian", Some(Algorithm::Italian)),
    ("lithuanian", Some(Algorithm::Lithuanian)),
    ("nepali", Some(Algorithm::Nepali)),
    ("norwegian", Some(Algorithm::Norwegian)),
    ("portuguese", Some(Algorithm::Portuguese)),
    ("romanian", Some(Algorithm::Romanian)),
    ("russian", Some(Algorithm::Russian)),
    ("serbian", Some(Algorithm::Serbian)),
    ("spanish", Some(Algorithm::Spanish)),
    ("swedish", Some(Algorithm::Swedish)),
    ("tamil", Some(Algorithm::Tamil)),
    ("turkish", Some(Algorithm::Turkish)),
    ("yiddish", Some(Algorithm::Yiddish)),
    ("tagalog", None),
    // Malay and Indonesian share their affixes.
    ("malay", Some(Algorithm::Indonesian)),
];

/// Maximum length of a word to be stemmed, in bytes, because some stemmers take quadratic time. A
/// longer word is its own stem.
const LONGEST_STEMMED: usize = 128;

impl Language {
    /// Looks up a language by name, ignoring case.
    pub fn parse(name: &[u8]) -> Option<Language> {
        let named = |(own, _): &(&str, _)| name.eq_ignore_ascii_case(own.as_bytes());
        let at = LANGUAGES.iter().position(named)?;
        Some(Language(at as u8))
    }

    /// Returns the language's lowercase name.
    pub fn name(self) -> &'static str {
        LANGUAGES[usize::from(self.0)].0
    }

    /// Returns the stem of a lowercase word.
    pub fn stem(self, word: &[u8]) -> Cow<'_, [u8]> {
        match (LANGUAGES[usize::from(self.0)].1, str::from_utf8(word)) {
            (Some(algorithm), Ok(text)) if word.len() <= LONGEST_STEMMED => {
                match Stemmer::new(algorithm).stem(text) {
                    Cow::Borrowed(stem) => stem.as_bytes().into(),
                    Cow::Owned(stem) => stem.into_bytes().into(),
                }
            }
            _ => word.into(),
        }
    }
}
