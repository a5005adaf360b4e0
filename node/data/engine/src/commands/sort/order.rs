//! The orders of `SORT`. Each function returns the indexes of the items that have the requested
//! ranks, and sorts no more than that takes. Equal items keep their order, even with `desc`.

use std::cmp::Ordering;
use std::ffi::CStr;
use std::ops::Range;

use crate::call::{Call, CmdError};
use crate::config::Collate;
use crate::types::listpack::Elem;

/// A sequence of strings in one buffer. Each is followed by a NUL byte, unless it is missing.
#[derive(Default)]
pub struct Texts {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl Texts {
    #[inline]
    pub fn push(&mut self, text: Option<Elem<'_>>) {
        let start = self.bytes.len();
        if let Some(text) = text {
            self.bytes.extend_from_slice(text.bytes(&mut None));
            self.bytes.push(0);
        }
        self.ranges.push(start..self.bytes.len());
    }

    /// Like [`push`](Self::push), but fails unless there is memory to grow and sort the strings.
    #[inline]
    pub fn try_push(&mut self, call: &Call<'_>, text: Option<Elem<'_>>) -> Result<(), CmdError> {
        call.check_room(
            2 * (self.bytes.len() + text.map_or(0, Elem::copy_bytes)) + 64 * self.len(),
        )?;
        self.push(text);
        Ok(())
    }

    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns a string with its NUL byte. In this form, a missing string sorts before all others.
    #[inline]
    fn terminated(&self, index: usize) -> &[u8] {
        &self.bytes[self.ranges[index].clone()]
    }

    /// Returns a string, which is empty if it is missing.
    #[inline]
    pub fn get(&self, index: usize) -> &[u8] {
        self.terminated(index).split_last().map_or(&[], |it| it.1)
    }
}

impl<'a> FromIterator<Elem<'a>> for Texts {
    fn from_iter<I: IntoIterator<Item = Elem<'a>>>(elements: I) -> Self {
        let mut texts = Texts::default();
        elements.into_iter().for_each(|it| texts.push(Some(it)));
        texts
    }
}

/// Orders by score. Ties are broken by text, so that the order is deterministic.
pub fn by_score(scores: &[f64], texts: &Texts, desc: bool, ranks: Range<usize>) -> Vec<usize> {
    // These keys have the order of `f64::total_cmp`. The addition makes -0 equal to 0.
    let key = |i: usize| match (scores[i] + 0.0).to_bits() {
        bits if bits >> 63 == 1 => !bits,
        bits => bits | 1 << 63,
    };
    by_key(key, texts, desc, ranks)
}

/// Orders by bytes. Missing texts come first.
pub fn by_bytes(texts: &Texts, desc: bool, ranks: Range<usize>) -> Vec<usize> {
    // The key is the first eight bytes after the prefix that all texts share.
    let all = (0..texts.len()).map(|i| texts.terminated(i));
    let shared = all.reduce(|a, b| &a[..a.iter().zip(b).take_while(|(a, b)| a == b).count()]);
    let key = |i: usize| {
        let rest = &texts.terminated(i)[shared.map_or(0, <[u8]>::len)..];
        let shifted = rest.iter().zip([56, 48, 40, 32, 24, 16, 8, 0]);
        shifted.fold(0, |key, (b, shift)| key | u64::from(*b) << shift)
    };
    by_key(key, texts, desc, ranks)
}

fn directed(order: Ordering, desc: bool) -> Ordering {
    if desc { order.reverse() } else { order }
}

/// Orders by key, and then by text.
fn by_key(
    key: impl Fn(usize) -> u64,
    texts: &Texts,
    desc: bool,
    ranks: Range<usize>,
) -> Vec<usize> {
    let flip = if desc { u64::MAX } else { 0 };
    let mut items: Vec<_> = (0..texts.len()).map(|i| (key(i) ^ flip, i)).collect();
    let tie = |(_, a): &(u64, usize), (_, b): &(u64, usize)| {
        directed(texts.terminated(*a).cmp(texts.terminated(*b)), desc).then(a.cmp(b))
    };
    for bound in [ranks.end, ranks.start] {
        if 0 < bound && bound < items.len() {
            items.select_nth_unstable_by(bound, |a, b| a.0.cmp(&b.0).then_with(|| tie(a, b)));
        }
        items.truncate(ranks.end);
    }
    // Sorting by key alone has no unpredictable branches.
    let selected = &mut items[ranks];
    selected.sort_unstable_by_key(|item| item.0);
    for equal in selected.chunk_by_mut(|a, b| a.0 == b.0) {
        equal.sort_unstable_by(tie);
    }
    selected.iter().map(|item| item.1).collect()
}

/// Orders by `collate`, and then by bytes. Missing texts come first.
pub fn by_locale(texts: &Texts, collate: Collate, desc: bool, ranks: Range<usize>) -> Vec<usize> {
    let c_text = |i| CStr::from_bytes_until_nul(texts.terminated(i)).ok();
    let c_texts: Vec<_> = (0..texts.len()).map(c_text).collect();
    let precedes = |a: usize, b: usize| {
        let order = (c_texts[a].zip(c_texts[b])).map_or(Ordering::Equal, |(a, b)| collate(a, b));
        let order = order.then_with(|| texts.terminated(a).cmp(texts.terminated(b)));
        directed(order, desc).is_lt()
    };
    let mut items: Vec<_> = (0..texts.len()).collect();
    merge_sort(&mut items, ranks.end, &mut Vec::new(), &precedes);
    items[ranks].to_vec()
}

/// Stores the `keep` first items in order at the start of `items`, and overwrites the others.
///
/// The standard sorts may panic if the order is not total, and `strcoll` does not promise a total
/// order for invalid text.
fn merge_sort(
    items: &mut [usize],
    keep: usize,
    merged: &mut Vec<usize>,
    precedes: &impl Fn(usize, usize) -> bool,
) {
    if items.len() < 2 {
        return;
    }
    let keep = keep.min(items.len());
    let (left, right) = items.split_at_mut(items.len() / 2);
    merge_sort(left, keep, merged, precedes);
    merge_sort(right, keep, merged, precedes);
    merged.clear();
    let (mut l, mut r) = (0, 0);
    while l + r < keep {
        let takes_right = l == left.len() || (r < right.len() && precedes(right[r], left[l]));
        merged.push(if takes_right { right[r] } else { left[l] });
        (l, r) = (l + usize::from(!takes_right), r + usize::from(takes_right));
    }
    items[..keep].copy_from_slice(merged);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn caseless(a: &CStr, b: &CStr) -> Ordering {
        let lower = |text: &CStr| text.to_bytes().to_ascii_lowercase();
        lower(a).cmp(&lower(b))
    }

    #[test]
    fn orders_match_a_stable_sort_of_everything() {
        let mut rng = Rng::new(4);
        for _ in 0..1500 {
            let (len, desc) = (rng.index(70), rng.index(2) == 0);
            let (prefix, gaps) = (vec![b'p'; rng.index(3) * 5], rng.index(2) == 0);
            let (mut texts, mut plain, mut scores) = (Texts::default(), Vec::new(), Vec::new());
            for _ in 0..len {
                let mut text = prefix.clone();
                text.extend(vec![b'a'; rng.index(2) * 7]);
                text.extend((0..rng.index(4)).map(|_| b"\0aAb\xff"[rng.index(5)]));
                let text = (!gaps || rng.index(6) > 0).then_some(text);
                texts.push(text.as_deref().map(Elem::Str));
                plain.push(text);
                scores.push([f64::NEG_INFINITY, -2.5, -0.0, 0.0, 1e-300, 7.0][rng.index(6)]);
            }
            let (a, b) = (rng.index(len + 1), rng.index(len + 1));
            let ranks = [0..len, 0..a, a.min(b)..a.max(b)][rng.index(3)].clone();
            let expect = |compare: &dyn Fn(usize, usize) -> Ordering| {
                let mut all: Vec<_> = (0..len).collect();
                all.sort_by(|a, b| {
                    if desc {
                        compare(*b, *a)
                    } else {
                        compare(*a, *b)
                    }
                });
                all[ranks.clone()].to_vec()
            };
            let bytes = |a: usize, b: usize| plain[a].cmp(&plain[b]);
            assert_eq!(by_bytes(&texts, desc, ranks.clone()), expect(&bytes));
            assert_eq!(
                by_score(&scores, &texts, desc, ranks.clone()),
                expect(&|a, b| scores[a].partial_cmp(&scores[b]).unwrap().then(bytes(a, b)))
            );
            let folded = |i: usize| {
                let start = plain[i].as_ref()?.split(|b| *b == 0).next()?;
                Some(start.to_ascii_lowercase())
            };
            assert_eq!(
                by_locale(&texts, caseless, desc, ranks.clone()),
                expect(&|a, b| folded(a).cmp(&folded(b)).then(bytes(a, b)))
            );
        }
    }

    #[test]
    fn inconsistent_collation_loses_no_element() {
        let texts: Texts = (0..500).map(Elem::Int).collect();
        let mut order = by_locale(&texts, |_, _| Ordering::Less, false, 0..500);
        order.sort_unstable();
        assert!(order.into_iter().eq(0..500));
    }
}
