//! `EXPLAINSCORE`: explains a hit's score as a tree of sums and products.

use super::node::{Node, Op};
use super::{Run, Scorer, Scratch, Search};
use crate::words::shown;
use crate::{DocId, Error, Index, Query};

/// Estimated size of a [`Reason`] in bytes, for the memory budget.
const REASON_SIZE: usize = 256;

/// One formula of a score explanation, with the explanations of its operands.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reason {
    pub text: String,
    pub parts: Vec<Reason>,
}

impl Index {
    /// Explains the score of each of `docs`, which must be hits of `query`.
    pub fn reasons(
        &self,
        query: &Query,
        search: &Search<'_>,
        docs: &[DocId],
        scratch: &mut Scratch,
    ) -> Result<Vec<Reason>, Error> {
        let mut run = Run::new(self, search, scratch);
        run.is_scored = true;
        let names = query.distance_names().len();
        run.distances.resize(names, Vec::new());
        let mut root = match &query.filter {
            Some(filter) => run.plan(filter, !search.verbatim)?,
            None => Node::nothing(),
        };
        let divides = query.nearest.is_none() && run.scoring.prefers_near_terms();
        // Iterators only move forward, so process the documents in id order.
        let mut order: Vec<usize> = (0..docs.len()).collect();
        order.sort_unstable_by_key(|at| docs[*at]);
        let mut reasons = vec![Reason::default(); docs.len()];
        for at in order {
            reasons[at] = run.final_reason(&mut root, docs[at].0, divides);
            run.outcome()?;
        }
        Ok(reasons)
    }
}

impl<'a> Run<'a> {
    fn final_reason(&mut self, root: &mut Node<'a>, doc: u32, divides: bool) -> Reason {
        let meta = *self.index.docs.value(doc);
        let Some(words) = self.reason(root, doc) else {
            let (text, parts) = ("The query has no terms".into(), Vec::new());
            return Reason { text, parts };
        };
        let (sum, own) = (root.score(doc, &meta, self), meta.score);
        let slop = if divides {
            root.divisor(doc, self)
        } else {
            1.0
        };
        let product =
            |name| format!("Final {name} : words {name} {sum:.2} * document score {own:.2}");
        let normalized = |norm| format!("{} / norm {norm} / slop {slop}", product("TFIDF"));
        let (text, parts) = match self.search.scorer {
            Scorer::TfIdf => (normalized(meta.top_frequency), vec![words]),
            Scorer::TfIdfDocNorm => (normalized(meta.len), vec![words]),
            Scorer::Bm25 => (format!("{} / slop {slop}", product("BM25")), vec![words]),
            Scorer::Bm25Std => (product("BM25"), vec![words]),
            Scorer::DisMax => return words,
            Scorer::DocScore => (format!("Document's score is {own:.2}"), Vec::new()),
        };
        Reason { text, parts }
    }

    /// Explains a node's score. Returns `None` if the node does not match.
    fn reason(&mut self, node: &mut Node<'a>, doc: u32) -> Option<Reason> {
        if node.probe(doc, self) != doc || !self.reserve(REASON_SIZE) {
            return None;
        }
        let (score, weight) = (
            node.score(doc, self.index.docs.value(doc), self),
            node.weight,
        );
        let operands = match &mut node.op {
            Op::And(operands, ..) | Op::Or(operands) => &mut operands[..],
            Op::Optional(operand) => std::slice::from_mut(&mut **operand),
            _ => {
                let (text, parts) = (self.leaf_text(node, doc, score), Vec::new());
                return Some(Reason { text, parts });
            }
        };
        let parts = operands.iter_mut().filter_map(|it| self.reason(it, doc));
        let mut parts: Vec<Reason> = parts.collect();
        parts.sort_by_key(|part| part.parts.is_empty());
        let sum = if weight > 0.0 { score / weight } else { 0.0 };
        let text = match self.search.scorer {
            Scorer::Bm25 | Scorer::Bm25Std => {
                format!("(Weight {weight:.2} * children BM25 {sum:.2})")
            }
            Scorer::DisMax => format!("{score:.2} = Weight {weight:.2} * children DISMAX {sum:.2}"),
            _ => format!("(Weight {weight:.2} * total children TFIDF {sum:.2})"),
        };
        Some(Reason { text, parts })
    }

    fn leaf_text(&self, node: &Node<'a>, doc: u32, score: f64) -> String {
        let (index, weight) = (self.index, node.weight);
        let (name, idf, f) = match &node.op {
            Op::Term(term) => {
                let token = self.positions.first_token(&node.leaves);
                let tag = term.tag.map(|(tags, id)| tags.terms.name(id));
                let name = tag.or(token.map(|token| index.text.name(token)));
                let frequency = term.frequency();
                (name.unwrap_or(b"*"), term.rarity, frequency)
            }
            Op::Set(_) if score > 0.0 => return format!("({score:.2} from many terms)"),
            _ if score > 0.0 => (&b"*"[..], 1.0, 1),
            _ => return "Irrelevant token -> score is 0".into(),
        };
        let average = index.total_len as f64 / index.len() as f64;
        let times = match weight == 1.0 {
            true => String::new(),
            false => format!("Weight {weight:.2} * "),
        };
        match self.search.scorer {
            Scorer::Bm25 => format!(
                "({score:.2} = {times}IDF {idf:.2} * F {f} / (F {f} + k1 1.2 * \
                 (1 - b 0.5 + b 0.5 * Average Len {average:.2})))"
            ),
            Scorer::Bm25Std => format!(
                "{}: ({score:.2} = {times}IDF {idf:.2} * (F {f}.00 * (k1 1.2 + 1)) / (F {f}.00 + k1 1.2 * \
                 (1 - b 0.5 + b 0.5 * Doc Len {} / Average Doc Len {average:.2})))",
                shown(name),
                index.docs.value(doc).len
            ),
            Scorer::DisMax => format!("DISMAX {score:.2} = Weight {weight:.2} * Frequency {f}"),
            _ if matches!(node.op, Op::Term(_)) => {
                format!("(TFIDF {score:.2} = Weight {weight:.2} * TF {f} * IDF {idf:.2})")
            }
            _ => format!("(TFIDF {score:.2} = Weight {weight:.2} * Frequency {f})"),
        }
    }
}
