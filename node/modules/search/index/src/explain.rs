//! Renders a query tree for `FT.EXPLAIN`.

use crate::pattern::Shape;
use crate::phonetic::sound;
use crate::query::{Expr, Form, Goal, Interval, Limit, Tag, VectorQuery};
use crate::schema::Mask;
use crate::words::shown;
use crate::{Error, Index, Language, Query, Search};

/// Maximum size of the output, in bytes.
const EXPLAIN_BYTES_MAX: usize = 16 << 20;
/// Output up to this size is allowed even if memory is short.
const UNCHECKED_BYTES: usize = 128 << 10;

impl Index {
    /// Returns the output of `FT.EXPLAIN`. Each line ends with a line feed.
    pub fn explain(&self, query: &Query, search: &Search<'_>) -> Result<Vec<u8>, Error> {
        let language = search.language.unwrap_or(self.schema.language);
        let room = search.room.map_or(usize::MAX, |room| room() as usize);
        let mut writer = Writer {
            index: self,
            language,
            text: Vec::new(),
            // The buffer doubles, and escaping it for a reply can triple its copies.
            bytes_max: (room / 16).clamp(UNCHECKED_BYTES, EXPLAIN_BYTES_MAX),
            depth: 0,
        };
        let filter = |writer: &mut Writer<'_>| {
            query
                .filter
                .iter()
                .for_each(|filter| writer.expr(filter, !search.verbatim))
        };
        match &query.nearest {
            Some(nearest) => {
                writer.put(&[b"VECTOR {"]);
                if query.filter.is_some() {
                    writer.block(b"", filter);
                    writer.put(&[b" => {"]);
                }
                writer.vector(nearest);
                writer.put(&[b"\n"]);
            }
            None => filter(&mut writer),
        }
        if writer.text.len() > writer.bytes_max {
            return Err(Error::new("The explanation is too long"));
        }
        Ok(writer.text)
    }
}

struct Writer<'a> {
    index: &'a Index,
    language: Language,
    text: Vec<u8>,
    bytes_max: usize,
    depth: usize,
}

impl Writer<'_> {
    fn put(&mut self, parts: &[&[u8]]) {
        if self.text.len() <= self.bytes_max {
            parts
                .iter()
                .for_each(|part| self.text.extend_from_slice(part));
        }
    }

    /// Starts a line with the indentation and, if `fields` is restricted, the field prefix.
    fn begin(&mut self, fields: Mask) {
        self.put(&[&b"  ".repeat(self.depth)]);
        if fields == 0 {
            self.put(&[b"@NULL:"]);
        } else if fields != Mask::MAX {
            let schema = &self.index.schema;
            let named = schema
                .text_fields()
                .enumerate()
                .filter(|(bit, _)| fields >> bit & 1 == 1);
            for (at, (_, field)) in named.enumerate() {
                self.put(&[
                    if at == 0 { b"@" } else { b"|" },
                    &schema.fields[field].name,
                ]);
            }
            self.put(&[b":"]);
        }
    }

    /// Writes `head`, an indented body, and a closing brace.
    fn block(&mut self, head: &[u8], lines: impl FnOnce(&mut Self)) {
        self.put(&[head, b"\n"]);
        self.depth += 1;
        lines(self);
        self.depth -= 1;
        self.begin(Mask::MAX);
        self.put(&[b"}"]);
    }

    fn expr(&mut self, expr: &Expr, expands: bool) {
        self.begin(if matches!(expr.form, Form::Range(..) | Form::Circle(..)) {
            Mask::MAX
        } else {
            expr.fields
        });
        let children = |expands| {
            move |writer: &mut Self| {
                expr.children()
                    .iter()
                    .for_each(|child| writer.expr(child, expands))
            }
        };
        match &expr.form {
            Form::Nothing => self.put(&[b"<empty>"]),
            Form::All => self.put(&[b"<WILDCARD>"]),
            Form::Word {
                word,
                is_verbatim: false,
            } if expands => {
                self.block(b"UNION {", |writer| writer.variants(expr, word));
                return self.put(&[b"\n"]);
            }
            Form::Word { word, .. } => return self.word(word, expr.weight),
            Form::Pattern(shape, text) => self.pattern(*shape, text),
            Form::Phrase(_) => self.block(b"EXACT {", children(false)),
            Form::And(_) => self.block(b"INTERSECT {", children(expands)),
            Form::Or(_) => self.block(b"UNION {", children(expands)),
            Form::Not(_) => self.block(b"NOT{", children(false)),
            Form::Optional(_) => self.block(b"OPTIONAL{", children(false)),
            Form::Tags(field, tags) => {
                self.put(&[b"TAG:@", field]);
                self.block(b" {", |writer| {
                    tags.iter().for_each(|tag| writer.tag(field, tag))
                });
            }
            Form::Range(field, Interval(low, high)) => {
                let sign = |limit: &Limit| if limit.is_exclusive { "<" } else { "<=" };
                let before = format!("NUMERIC {{{:.6} {} @", low.value, sign(low));
                self.put(&[
                    before.as_bytes(),
                    field,
                    format!(" {} {:.6}}}", sign(high), high.value).as_bytes(),
                ]);
            }
            Form::Circle(field, circle) => {
                let (longitude, latitude, radius, (unit, _)) = (
                    circle.longitude,
                    circle.latitude,
                    circle.radius,
                    circle.unit,
                );
                self.put(&[
                    b"GEO ",
                    field,
                    format!(":{{{longitude:.6},{latitude:.6} --> {radius:.6} {unit}}}").as_bytes(),
                ]);
            }
            Form::Shape(query) => {
                let head = format!("GEOSHAPE{{{} ", query.relation as u8);
                self.put(&[head.as_bytes(), &query.text, b"}"]);
            }
            Form::Missing(field) => self.put(&[b"ISMISSING{", field, b"}"]),
            Form::Near(query) => {
                self.put(&[b"VECTOR {"]);
                self.vector(query);
            }
        }
        self.attributes(expr);
    }

    /// Writes the expression's non-default attributes and ends the line.
    fn attributes(&mut self, expr: &Expr) {
        let weight = (expr.weight != 1.0).then(|| format!(" $weight: {};", expr.weight));
        let slop = expr.slop.map(|slop| format!(" $slop: {slop};"));
        let order =
            (expr.in_order || slop.is_some()).then(|| format!(" $inorder: {};", expr.in_order));
        let all: String = [weight, slop, order].into_iter().flatten().collect();
        if !all.is_empty() {
            self.put(&[b" => {", all.as_bytes(), b" }"]);
        }
        self.put(&[b"\n"]);
    }

    fn word(&mut self, word: &[u8], weight: f64) {
        let weight = if weight == 1.0 {
            String::new()
        } else {
            format!(" => {{$weight: {weight};}}")
        };
        self.put(&[
            if word.is_empty() { b"\"\"" } else { word },
            weight.as_bytes(),
            b"\n",
        ]);
    }

    fn variants(&mut self, expr: &Expr, word: &[u8]) {
        self.begin(expr.fields);
        self.word(word, expr.weight);
        let stem = self.language.stem(word);
        let sound = sound(word).filter(|_| expr.is_phonetic == Some(true));
        let groups = self
            .index
            .synonyms
            .groups(word)
            .iter()
            .map(|group| (&b"~"[..], &group[..]));
        for (mark, name) in groups
            .chain(sound.as_deref().map(|sound| (&b""[..], sound)))
            .chain([(&b"+"[..], &*stem)])
            .chain((*stem != *word).then_some((&b""[..], &*stem)))
        {
            self.begin(expr.fields);
            self.put(&[mark, name, b"(expanded)\n"]);
        }
    }

    fn pattern(&mut self, shape: Shape, text: &[u8]) {
        let (before, after) = match shape {
            Shape::Prefix => ("PREFIX{", "*}"),
            Shape::Suffix => ("SUFFIX{*", "}"),
            Shape::Infix => ("INFIX{*", "*}"),
            Shape::Wildcard => ("WILDCARD{", "}"),
            Shape::Fuzzy(_) => ("FUZZY{", "}"),
        };
        self.put(&[before.as_bytes(), text, after.as_bytes()]);
    }

    fn tag(&mut self, field: &[u8], tag: &Tag) {
        let tags = self.index.store(field).and_then(|store| store.tags());
        let normal =
            |text: &[u8]| tags.map_or(text.to_vec(), |tags| tags.normalize(text).into_owned());
        self.begin(Mask::MAX);
        match tag {
            Tag::Words(words) if words.len() == 1 => return self.word(&normal(&words[0]), 1.0),
            Tag::Words(words) => self.block(b"INTERSECT {", |writer| {
                for word in words {
                    writer.begin(Mask::MAX);
                    writer.word(&normal(word), 1.0);
                }
            }),
            Tag::Pattern(shape, text) => self.pattern(*shape, &normal(text)),
        }
        self.put(&[b"\n"]);
    }

    fn vector(&mut self, query: &VectorQuery) {
        let goal = match query.goal {
            Goal::Nearest(count) => format!("K={count} nearest vectors to"),
            Goal::Within(radius) => {
                format!("Vectors that are within {radius} distance radius from")
            }
        };
        let head = format!(
            "{goal} `${}` in vector index associated with field @",
            shown(&query.param)
        );
        self.put(&[head.as_bytes(), &query.field]);
        query
            .options
            .iter()
            .for_each(|(name, value)| self.put(&[b", ", name, b" = ", value]));
        if let Some(name) = &query.distance_name {
            self.put(&[b", yields distance as `", name, b"`"]);
        }
        self.put(&[b"}"]);
    }
}
