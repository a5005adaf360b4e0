//! Resolves `HIGHLIGHT` and `SUMMARIZE` to the text fields they apply to, and renders those fields.

use holdfast_aggregate::{Result, shown};
use holdfast_index::{Highlighter, Kind, Query, Summary};

use super::check_room;
use super::request::{Names, Request, Tags};
use crate::view::View;

pub(super) struct Markup<'a> {
    highlighter: Highlighter,
    fields: Vec<Marked<'a>>,
}

struct Marked<'a> {
    /// The field's name in the reply.
    name: &'a [u8],
    field: usize,
    tags: Option<Tags<'a>>,
    summary: Option<Summary<'a>>,
}

/// Returns the last setting that names the field, or else the last one that applies to all fields.
fn setting<T: Copy>(settings: &[(Names<'_>, T)], name: &[u8]) -> Option<T> {
    let own = settings.iter().rfind(|it| it.0.contains(&name));
    let found = own.or_else(|| settings.iter().rfind(|it| it.0.is_empty()));
    found.map(|it| it.1)
}

impl<'a> Markup<'a> {
    /// Returns `None` if the request has neither `HIGHLIGHT` nor `SUMMARIZE`.
    pub fn new(view: &View<'a>, request: &Request<'a>, query: &Query) -> Result<Option<Self>> {
        if request.highlights.is_empty() && request.summaries.is_empty() {
            return Ok(None);
        }
        let schema = view.index.schema();
        if schema.no_highlight {
            let error =
                "Cannot use highlight/summarize because NOOFSETS was specified at index level";
            return Err(error.into());
        }
        let named = request.marked();
        // Pairs of an attribute and its name in the reply.
        let candidates = match &request.returned {
            Some(returned) => returned.clone(),
            None => {
                if let Some(unknown) = named.iter().find(|it| schema.field(it).is_none()) {
                    return Err(format!("No such property `{}`", shown(unknown)));
                }
                let all = schema.fields.iter().map(|it| (&it.name[..], &it.path[..]));
                (all.filter(|it| named.is_empty() || named.contains(&it.0))).collect()
            }
        };
        let mut fields = Vec::new();
        for (attribute, name) in candidates {
            let called = if named.contains(&name) {
                name
            } else {
                attribute
            };
            let by_path = || schema.fields.iter().position(|it| it.path == attribute);
            match schema.field(attribute).or_else(by_path) {
                Some(field) if matches!(schema.fields[field].kind, Kind::Text { .. }) => {
                    fields.push(Marked {
                        name,
                        field,
                        tags: setting(&request.highlights, called),
                        summary: setting(&request.summaries, called),
                    });
                }
                None if named.contains(&name) => {
                    return Err(format!("Property `{}` is not in schema", shown(name)));
                }
                _ => {}
            }
        }
        fields.retain(|it| it.tags.is_some() || it.summary.is_some());
        let highlighter = view
            .index
            .highlighter(query, &request.options.matching(view));
        Ok(Some(Markup {
            highlighter: highlighter.map_err(|it| it.0)?,
            fields,
        }))
    }

    /// Returns an upper bound on the bytes that tags and separators add to a field, or zero if the
    /// amount is certain to be small.
    pub fn added_max(&self, name: &[u8], text: &[u8]) -> usize {
        const LITTLE: usize = 1 << 16;
        let Some(it) = self.fields.iter().find(|it| it.name == name) else {
            return 0;
        };
        let tags = it.tags.map_or(0, |(open, close)| open.len() + close.len());
        let each = tags + it.summary.map_or(0, |it| it.separator.len());
        match each.saturating_mul(text.len()) <= LITTLE {
            true => 0,
            false => each.saturating_mul(self.highlighter.matches(it.field, text).count()),
        }
    }

    /// Fails if rendering a field may take more than `room` bytes, excluding its tags.
    pub fn check_room(&self, name: &[u8], text: &[u8], room: usize) -> Result<()> {
        const MATCH_BYTES: usize = 128;
        const COPIES: usize = 4;
        let bytes = |matches: usize| COPIES * text.len() + MATCH_BYTES * matches;
        check_room(bytes(text.len()), room).or_else(|_| {
            let marked = self.fields.iter().find(|it| it.name == name);
            let matches = marked.map_or(0, |it| self.highlighter.matches(it.field, text).count());
            check_room(bytes(matches), room)
        })
    }

    /// Renders a field with markup. Returns `None` if no markup applies to it.
    pub fn render(&self, name: &[u8], text: &[u8]) -> Option<Vec<u8>> {
        let it = self.fields.iter().find(|it| it.name == name)?;
        Some((self.highlighter).render(it.field, text, it.tags, it.summary.as_ref()))
    }
}
