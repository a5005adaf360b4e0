//! Splits query terms at Unicode punctuation and spaces, where the words of documents end.
//!
//! The lexer does not split there, because field names, parameter names and tags may contain these
//! characters. The pieces of a term form an intersection, which is one operand: in `-Maria’s`, the
//! negation applies to both pieces.

use super::lexer::TOKENS_MAX;
use super::parser::{Parser, join};
use super::{Expr, Form};
use crate::Error;
use crate::pattern::Shape;
use crate::words::pieces;

impl Parser<'_> {
    /// Builds the expression for a lowercase word, or for a pattern if `shape` is given. Returns
    /// `None` if the term consists of separators and stop words.
    pub(super) fn split_term(
        &mut self,
        shape: Option<Shape>,
        term: &[u8],
    ) -> Result<Option<Expr>, Error> {
        let (mut all, has_many) = (None, pieces(term).nth(1).is_some());
        let whole = Some(std::sync::Arc::<[u8]>::from(term));
        for range in pieces(term) {
            self.pieces += 1;
            if self.pieces > TOKENS_MAX {
                return Err(Error(format!(
                    "The query has more than {TOKENS_MAX} tokens"
                )));
            }
            let (is_first, is_last) = (range.start == 0, range.end == term.len());
            let piece = &term[range];
            let own_shape = shape.and_then(|shape| match shape {
                Shape::Prefix | Shape::Infix if is_last => Some(Shape::Prefix),
                Shape::Suffix | Shape::Infix if is_first => Some(Shape::Suffix),
                Shape::Prefix | Shape::Suffix | Shape::Infix => None,
                Shape::Wildcard | Shape::Fuzzy(_) => (!self.is_stopword(piece)).then_some(shape),
            });
            // The minimum prefix length must not reject the last piece of `l’a*`. Wildcard patterns
            // have no minimum.
            let is_letter = has_many && matches!(piece, [one] if one.is_ascii_alphanumeric());
            let form = match own_shape {
                Some(Shape::Prefix) if is_letter => {
                    Form::Pattern(Shape::Wildcard, vec![piece[0], b'*'])
                }
                Some(Shape::Suffix) if is_letter => {
                    Form::Pattern(Shape::Wildcard, vec![b'*', piece[0]])
                }
                Some(shape) => Form::Pattern(shape, piece.to_vec()),
                None if self.is_stopword(piece) => continue,
                None => Form::Word {
                    word: piece.to_vec(),
                    is_verbatim: shape.is_some(),
                },
            };
            let piece = Expr {
                whole: whole.clone(),
                ..form.into()
            };
            all = join(all, Some(piece), true);
        }
        Ok(all)
    }
}
