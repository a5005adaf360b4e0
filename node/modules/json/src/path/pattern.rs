//! Regular expressions of `=~`, with the syntax and the Unicode rules of RedisJSON.
//!
//! Unicode classes take a hundred times as long to compile as ASCII classes. Both match the same
//! ASCII characters, so a pattern is compiled with Unicode rules only where they can matter.

use std::convert::Infallible;

use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::nfa::thompson::{Compiler, Config, WhichCaptures};
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Flags};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, HirKind};

use super::Fault;
use super::select::Search;

/// Maximum length of a pattern. A longer one matches nothing, like an invalid one.
const TEXT_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a compiled pattern, as in RedisJSON. Older ones are dropped beyond this total.
const COMPILED_BYTES_MAX: usize = 10 << 20;
/// Maximum number of compiled patterns that a search keeps.
const COMPILED_MAX: usize = 32;
/// A pattern of this compiled size is allowed however little memory is left.
const UNCHECKED_BYTES: usize = 256 << 10;
/// The peak memory of a compilation, as a multiple of the compiled size.
const COPIES: usize = 4;
/// The approximate compiled size of a named Unicode class, such as `\w`.
const CLASS_BYTES: usize = 8 << 10;
const CODE_POINTS: usize = char::MAX as usize + 1;

// Costs, in the steps of a `Budget`.
const ASCII_COMPILATION_STEPS: usize = 32;
const UNICODE_COMPILATION_STEPS: usize = 1000;
const COMPILED_BYTES_PER_STEP: usize = 32;
/// How many states a step tries at one byte, or of how many code points it folds the case.
const TRIES_PER_STEP: usize = 64;

/// The patterns that a search has compiled.
#[derive(Debug, Default)]
pub(super) struct Patterns(Vec<Pattern>);

#[derive(Debug)]
struct Pattern {
    text: Vec<u8>,
    is_for_ascii: bool,
    /// `None` if the pattern is invalid.
    matcher: Option<Matcher>,
}

#[derive(Debug)]
struct Matcher {
    machine: PikeVM,
    cache: Cache,
    /// The maximum number of states that are tried at one byte.
    width: usize,
}

impl Patterns {
    /// Adds a pattern, and returns its index.
    fn add(&mut self, pattern: Pattern) -> usize {
        let matchers = self.0.iter().chain([&pattern]).flat_map(|it| &it.matcher);
        let bytes: usize = matchers.map(|it| it.machine.get_nfa().memory_usage()).sum();
        if self.0.len() == COMPILED_MAX || bytes > COMPILED_BYTES_MAX {
            self.0.clear();
        }
        self.0.push(pattern);
        self.0.len() - 1
    }
}

impl Search<'_, '_> {
    /// Returns whether `pattern` matches a part of `text`.
    pub fn matches(&mut self, text: &[u8], pattern: &[u8]) -> Result<bool, Fault> {
        if pattern.len() > TEXT_BYTES_MAX {
            return Ok(false);
        }
        self.spend((text.len() + pattern.len()) / 256)?;
        let is_for_ascii = text.is_ascii();
        let is_known = |it: &Pattern| it.is_for_ascii == is_for_ascii && it.text == pattern;
        let index = match self.shared.patterns.0.iter().position(is_known) {
            Some(index) => index,
            None => {
                let matcher = self.compile(pattern, is_for_ascii)?;
                self.shared.patterns.add(Pattern {
                    text: pattern.to_vec(),
                    is_for_ascii,
                    matcher,
                })
            }
        };
        let matcher = self.shared.patterns.0[index].matcher.as_ref();
        let width = matcher.map_or(0, |it| it.width);
        self.spend((text.len() + 1).saturating_mul(width) / TRIES_PER_STEP)?;
        Ok(match &mut self.shared.patterns.0[index].matcher {
            Some(it) => str::from_utf8(text).is_ok() && it.machine.is_match(&mut it.cache, text),
            None => false,
        })
    }

    /// Compiles a pattern, and charges each stage. Returns `None` if the pattern is invalid.
    fn compile(&mut self, pattern: &[u8], is_for_ascii: bool) -> Result<Option<Matcher>, Fault> {
        self.spend(ASCII_COMPILATION_STEPS + pattern.len())?;
        let Ok(pattern) = str::from_utf8(pattern) else {
            return Ok(None);
        };
        let Ok(ast) = ast::parse::Parser::new().parse(pattern) else {
            return Ok(None);
        };
        let (bytes_max, too_large) = match self.shared.room / COPIES {
            room @ ..COMPILED_BYTES_MAX => (room.max(UNCHECKED_BYTES), Fault::NoMemory),
            _ => (COMPILED_BYTES_MAX, Fault::TooManyMatches),
        };

        // The translation has no limit of its own.
        let Ok(survey) = ast::visit(&ast, Survey::default());
        let unicode = !is_for_ascii || survey.needs_unicode;
        if unicode {
            let class_bytes = survey.named_classes * CLASS_BYTES;
            if class_bytes > bytes_max {
                return Err(too_large);
            }
            let folded = usize::from(survey.ignores_case) * survey.code_points;
            self.spend(UNICODE_COMPILATION_STEPS + class_bytes / COMPILED_BYTES_PER_STEP)?;
            self.spend(folded / TRIES_PER_STEP)?;
        }
        let mut translator = TranslatorBuilder::new()
            .unicode(unicode)
            .utf8(false)
            .build();
        let Ok(hir) = translator.translate(pattern, &ast) else {
            return Ok(None);
        };

        let config = Config::new()
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(Some(bytes_max));
        let nfa = Compiler::new().configure(config).build_from_hir(&hir);
        let Ok(machine) = nfa.and_then(PikeVM::new_from_nfa) else {
            return Err(too_large);
        };
        let width = width(&hir);
        self.spend(width + machine.get_nfa().memory_usage() / COMPILED_BYTES_PER_STEP)?;
        Ok(Some(Matcher {
            cache: machine.create_cache(),
            machine,
            width: width.max(16),
        }))
    }
}

/// Returns how many states can be active at once. Of a class, that is one. The parser limits the
/// depth of the recursion.
fn width(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Capture(capture) => width(&capture.sub),
        HirKind::Repetition(it) => {
            let copies = it.max.unwrap_or(it.min).max(1) as usize;
            let choices = it.max.map_or(1, |max| max - it.min) as usize;
            width(&it.sub)
                .saturating_mul(copies)
                .saturating_add(choices)
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().map(width).fold(1, usize::saturating_add)
        }
    }
}

/// What determines the cost of translating a pattern with Unicode rules.
#[derive(Default)]
struct Survey {
    /// Whether the pattern needs those rules even for ASCII text.
    needs_unicode: bool,
    ignores_case: bool,
    named_classes: usize,
    /// An upper estimate of the code points that folding the case of all classes visits.
    code_points: usize,
}

impl Survey {
    fn on_flags(&mut self, flags: &Flags) {
        self.needs_unicode |= flags.flag_state(Flag::Unicode) == Some(true);
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn on_property(&mut self) {
        self.needs_unicode = true;
        self.named_classes += 1;
        self.code_points += CODE_POINTS;
    }
}

impl ast::Visitor for Survey {
    type Output = Survey;
    type Err = Infallible;

    fn finish(self) -> Result<Survey, Infallible> {
        Ok(self)
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), Infallible> {
        match ast {
            Ast::Flags(it) => self.on_flags(&it.flags),
            Ast::Group(it) => it.flags().into_iter().for_each(|it| self.on_flags(it)),
            Ast::Literal(it) => self.needs_unicode |= !it.c.is_ascii(),
            Ast::ClassPerl(_) => self.named_classes += 1,
            Ast::ClassUnicode(_) => self.on_property(),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => {}
            ClassSetItem::Literal(it) => self.needs_unicode |= !it.c.is_ascii(),
            ClassSetItem::Range(it) => {
                self.needs_unicode |= !it.end.c.is_ascii();
                self.code_points += it.end.c as usize - it.start.c as usize;
            }
            ClassSetItem::Ascii(it) => self.code_points += usize::from(it.negated) * CODE_POINTS,
            ClassSetItem::Perl(it) => {
                self.named_classes += 1;
                self.code_points += if it.negated { CODE_POINTS } else { 1 << 16 };
            }
            ClassSetItem::Unicode(_) => self.on_property(),
            // Each level of nesting is folded again.
            ClassSetItem::Bracketed(_) => self.code_points += CODE_POINTS,
        }
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.code_points += CODE_POINTS;
        Ok(())
    }
}
