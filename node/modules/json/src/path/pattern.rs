//! Compiles the regular expressions of `=~`, with the syntax and the Unicode rules of RedisJSON.
//!
//! Unicode classes take a hundred times as long to compile as ASCII classes. Both match the same
//! ASCII characters, so a pattern is compiled with Unicode rules only where they can matter.

use std::cell::RefCell;
use std::convert::Infallible;

use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::nfa::thompson::{Compiler, Config, WhichCaptures};
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Flags};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, HirKind};

use super::Fault;

/// Maximum size of a compiled pattern, as in RedisJSON.
const COMPILED_BYTES_MAX: usize = 10 << 20;
/// A pattern of this compiled size is allowed however little memory is left.
const UNCHECKED_BYTES: usize = 256 << 10;
/// The peak memory of a compilation, as a multiple of the compiled size.
const COPIES: usize = 4;
/// The approximate size of a translated Unicode class with a name, such as `\w`.
const CLASS_BYTES: usize = 8 << 10;
const CODE_POINTS: usize = char::MAX as usize + 1;

// Costs, in the steps of a `Budget`.
const PARSING_STEPS: usize = 32;
const UNICODE_STEPS: usize = 1000;
const BYTES_PER_STEP: usize = 32;
/// How many states a step tries at one byte, or of how many code points it folds the case.
const TRIES_PER_STEP: usize = 64;

#[derive(Debug)]
pub(super) struct Pattern {
    /// The cost of the compilation, which also bounds the pattern's memory.
    pub steps: usize,
    compiled: Compiled,
}

#[derive(Debug)]
enum Compiled {
    Invalid,
    TooLarge,
    Valid {
        machine: PikeVM,
        cache: Box<RefCell<Cache>>,
        /// The maximum number of states that are tried at one byte.
        width: usize,
    },
}

impl Pattern {
    /// Compiles a pattern, either for ASCII text or for any text.
    ///
    /// # Errors
    ///
    /// [`Fault::NoMemory`] if that may take more than `room` bytes.
    pub fn new(text: &[u8], is_for_ascii: bool, room: usize) -> Result<Pattern, Fault> {
        let bytes_max = (room / COPIES).clamp(UNCHECKED_BYTES, COMPILED_BYTES_MAX);
        let mut steps = PARSING_STEPS + text.len();
        match compile(text, is_for_ascii, bytes_max, &mut steps) {
            Compiled::TooLarge if bytes_max < COMPILED_BYTES_MAX => Err(Fault::NoMemory),
            compiled => Ok(Pattern { steps, compiled }),
        }
    }

    /// Returns the approximate memory of the pattern, in bytes.
    pub fn memory(&self) -> usize {
        let machine = match &self.compiled {
            Compiled::Valid { machine, cache, .. } => {
                machine.get_nfa().memory_usage()
                    + size_of::<Cache>()
                    + cache.borrow().memory_usage()
            }
            Compiled::Invalid | Compiled::TooLarge => 0,
        };
        size_of::<Pattern>() + machine
    }

    /// Returns the highest possible cost of [`Pattern::is_match`].
    pub fn matching_steps(&self, text: &[u8]) -> usize {
        match self.compiled {
            Compiled::Valid { width, .. } => {
                (text.len() + 1).saturating_mul(width) / TRIES_PER_STEP
            }
            Compiled::Invalid | Compiled::TooLarge => 0,
        }
    }

    /// Returns whether a part of `text` matches. As in RedisJSON, an invalid pattern matches nothing.
    pub fn is_match(&self, text: &[u8]) -> Result<bool, Fault> {
        match &self.compiled {
            Compiled::Invalid => Ok(false),
            Compiled::TooLarge => Err(Fault::PatternTooLarge),
            Compiled::Valid { machine, cache, .. } => {
                Ok(str::from_utf8(text).is_ok() && machine.is_match(&mut cache.borrow_mut(), text))
            }
        }
    }
}

/// Compiles a pattern, and adds the cost of each stage to `steps`.
fn compile(text: &[u8], is_for_ascii: bool, bytes_max: usize, steps: &mut usize) -> Compiled {
    let Ok(text) = str::from_utf8(text) else {
        return Compiled::Invalid;
    };
    let Ok(ast) = ast::parse::Parser::new().parse(text) else {
        return Compiled::Invalid;
    };

    let Ok(survey) = ast::visit(&ast, Survey::default());
    let unicode = !is_for_ascii || survey.needs_unicode;
    if unicode {
        // The translation has no limit of its own. It may take as many steps as the next stage.
        let class_bytes = survey.named_classes * CLASS_BYTES;
        let folding = usize::from(survey.ignores_case) * survey.code_points / TRIES_PER_STEP;
        if class_bytes > bytes_max || folding > COMPILED_BYTES_MAX / BYTES_PER_STEP {
            return Compiled::TooLarge;
        }
        *steps += UNICODE_STEPS + class_bytes / BYTES_PER_STEP + folding;
    }
    let mut translator = TranslatorBuilder::new()
        .unicode(unicode)
        .utf8(unicode)
        .build();
    let Ok(hir) = translator.translate(text, &ast) else {
        return Compiled::Invalid;
    };

    // In UTF-8 mode, each empty match inside a character would restart the search.
    let config = Config::new()
        .utf8(false)
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(bytes_max));
    let nfa = Compiler::new().configure(config).build_from_hir(&hir);
    let Ok(machine) = nfa.and_then(PikeVM::new_from_nfa) else {
        *steps += bytes_max / BYTES_PER_STEP;
        return Compiled::TooLarge;
    };
    *steps += machine.get_nfa().memory_usage() / BYTES_PER_STEP;
    Compiled::Valid {
        cache: Box::new(machine.create_cache().into()),
        machine,
        width: width(&hir).max(16),
    }
}

/// Returns how many states can be active at once. Of a character or class, that is one. The parser limits the
/// depth of the recursion.
fn width(hir: &Hir) -> usize {
    match hir.kind() {
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => 1,
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).chars().count(),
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
        self.needs_unicode |= flags.flag_state(Flag::Unicode).is_some();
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
