//! Post-processing of query words that depends on their fields and language: phonetic matching and
//! Chinese segmentation.

use super::parser::LONGEST_PHRASE;
use super::{Expr, Form, Query};
use crate::schema::Mask;
use crate::{Error, Language, Schema, chinese};

impl Expr {
    /// Enables phonetic matching for words in `PHONETIC` fields, unless the `$phonetic` attribute
    /// disables it.
    pub(super) fn resolve_phonetic(&mut self, schema: &Schema) -> Result<(), Error> {
        let fields = schema.text_fields().enumerate();
        let phonetic = fields.filter(|(_, field)| schema.fields[*field].phonetic.is_some());
        let phonetic: Mask = phonetic.map(|(bit, _)| 1 << bit).sum();
        let mut outcome = Ok(());
        self.visit_mut(&mut |expr| {
            if expr.fields & phonetic != 0 {
                expr.is_phonetic.get_or_insert(true);
            } else if expr.is_phonetic.is_some() && matches!(expr.form, Form::Word { .. }) {
                outcome = Err(Error::new("field does not support phonetics"));
            }
        });
        outcome
    }

    /// Splits a Chinese word, or each word of a phrase, into its indexed tokens.
    fn pieces(&self) -> Vec<Expr> {
        let own = std::slice::from_ref(self);
        let words = match &self.form {
            Form::Phrase(words) => words,
            _ => own,
        };
        let pieces = words.iter().filter_map(|word| match &word.form {
            Form::Word { word, .. } => Some(chinese::pieces(word)),
            _ => None,
        });
        let word = |piece: &[u8]| Expr {
            fields: self.fields,
            ..Expr::from(Form::Word {
                word: piece.to_vec(),
                is_verbatim: true,
            })
        };
        pieces
            .flatten()
            .take(LONGEST_PHRASE + 1)
            .map(word)
            .collect()
    }
}

impl Query {
    /// Segments the query's words the way documents in `language` are tokenized. Parsing has
    /// already done this for the schema's language.
    pub fn split_words(&mut self, language: Language) -> Result<(), Error> {
        let Some(filter) = self.filter.as_mut().filter(|_| language.is_chinese()) else {
            return Ok(());
        };
        let mut left = LONGEST_PHRASE;
        let mut outcome = Ok(());
        filter.visit_mut(&mut |expr| match (expr.pieces(), &expr.form) {
            (pieces, _) if pieces.is_empty() => {}
            (_, Form::Word { word, .. }) if chinese::pieces(word).next() == Some(word) => {}
            (pieces, _) if pieces.len() > left => {
                let text = format!("The query has more than {LONGEST_PHRASE} Chinese characters");
                (outcome, left) = (Err(Error(text)), 0);
            }
            (pieces, _) => {
                left -= pieces.len();
                expr.form = Form::Phrase(pieces);
            }
        });
        outcome
    }
}
