//! Compiled function libraries. Their source code is part of the data set, and is stored in the
//! engine.

use holdfast_config::split_bytes;
use holdfast_engine::catalog::{Definitions, Kind};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Memory, UNCHECKED_BYTES};
use holdfast_script::{Function, Interpreter, NO_MEMORY};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A function that can be called.
pub(crate) type Found = Arc<Function>;

/// How `FUNCTION RESTORE` treats existing libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Keep them, and fail on any name conflict.
    Append,
    /// Replace those with the same name.
    Replace,
    Flush,
}

/// The libraries that are loaded into the interpreter.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    libraries: BTreeMap<Vec<u8>, Vec<Found>>,
    /// Functions and their library names, keyed by lowercase function name for case-insensitive
    /// lookup.
    functions: BTreeMap<Vec<u8>, (Found, Arc<[u8]>)>,
    /// The change counter of the engine's libraries when they were loaded.
    changes: Option<u64>,
    /// The change counter of libraries that did not fit, and the room that justifies another try.
    too_large: Option<(u64, usize)>,
}

impl Loaded {
    /// Iterates over the library names and their functions.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[Found])> {
        let all = self.libraries.iter();
        all.map(|(name, functions)| (&name[..], &functions[..]))
    }

    /// Returns the number of libraries and the number of functions.
    pub fn counts(&self) -> [usize; 2] {
        [self.libraries.len(), self.functions.len()]
    }

    /// Looks up a function by name.
    pub fn find(&self, name: &[u8]) -> Option<&Found> {
        self.placed(name).map(|(found, _)| found)
    }

    /// Looks up a function and its library's name.
    fn placed(&self, name: &[u8]) -> Option<&(Found, Arc<[u8]>)> {
        match self.functions.get(name) {
            None => self.functions.get(&name.to_ascii_lowercase()),
            found => found,
        }
    }

    /// Returns whether the loaded libraries match the engine's.
    #[inline]
    pub fn is_current(&self, libraries: &Definitions) -> bool {
        self.changes.unwrap_or_default() == libraries.changes()
    }

    /// Reloads all libraries from the engine. Each was valid on the node that first loaded it. If
    /// one fails to load here, its functions are unavailable and a warning is logged. If memory runs
    /// out, none stays loaded, and they are not [current](Self::is_current).
    pub fn follow(
        &mut self,
        libraries: &Definitions,
        interpreter: &mut Interpreter,
        memory: &dyn Memory,
    ) {
        let (changes, room) = (libraries.changes(), memory.room());
        if self
            .too_large
            .is_some_and(|it| it.0 == changes && room < it.1)
        {
            return;
        }
        self.clear(interpreter);
        for code in libraries.iter() {
            let loaded = limit(interpreter, memory)
                .and_then(|()| self.load(interpreter, code, true, &mut || false));
            if let Err(text) = loaded {
                // Without a limit, the failure concerns only this library.
                if text.contains(NO_MEMORY) && room < usize::MAX {
                    self.too_large = Some((changes, room.saturating_add(UNCHECKED_BYTES)));
                    return self.clear(interpreter);
                }
                let name = Kind::Library.name_of(code).unwrap_or_default();
                let name = excerpt(&name);
                tracing::warn!("The functions of library '{name}' cannot be loaded: {text}");
            }
        }
        self.changes = Some(libraries.changes());
    }

    /// Marks the loaded libraries as current, after the same change has been applied to the engine.
    pub fn note(&mut self, libraries: &Definitions) {
        self.changes = Some(libraries.changes());
    }

    /// Loads a library and returns its name. See [`Interpreter::load_library`] for `is_late`.
    ///
    /// # Errors
    /// Returns the error text, without changing anything, if the library is invalid or has a name
    /// conflict.
    pub fn load(
        &mut self,
        interpreter: &mut Interpreter,
        code: &[u8],
        replaces: bool,
        is_late: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<u8>, String> {
        let head = Head::of(code)?;
        if !is_name(&head.name) || Kind::Library.name_of(code).as_ref() != Some(&head.name) {
            return Err(
                "Library names can only contain letters, numbers, or underscores(_) and must be at least one \
                 character long"
                    .into(),
            );
        }
        if !head.engine.eq_ignore_ascii_case(b"lua") {
            let engine = excerpt(&head.engine);
            return Err(format!("Engine '{engine}' not found"));
        }
        if !replaces && self.libraries.contains_key(&head.name) {
            let name = excerpt(&head.name);
            return Err(format!("Library '{name}' already exists"));
        }
        let functions = interpreter.load_library(&code[head.len..], is_late)?;
        if let Err(text) = self.check(&head.name, &functions) {
            interpreter.forget_functions(&functions);
            return Err(text);
        }
        self.remove(interpreter, &head.name);
        self.insert(head.name.clone(), functions.into_iter().map(Arc::new));
        Ok(head.name)
    }

    fn insert(&mut self, name: Vec<u8>, functions: impl Iterator<Item = Found>) {
        let functions: Vec<Found> = functions.collect();
        let library: Arc<[u8]> = Arc::from(&name[..]);
        for function in &functions {
            let placed = (function.clone(), library.clone());
            self.functions
                .insert(function.name.to_ascii_lowercase(), placed);
        }
        self.libraries.insert(name, functions);
    }

    /// Checks that `functions` are valid for the given library and conflict with no other.
    fn check(&self, library: &[u8], functions: &[Function]) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for function in functions {
            if !is_name(&function.name) {
                return Err(
                    "Function names can only contain letters, numbers, or underscores(_) and must be at least one \
                     character long"
                        .into(),
                );
            }
            if !seen.insert(function.name.to_ascii_lowercase()) {
                return Err("Function already exists in the library".into());
            }
        }
        if functions.is_empty() {
            return Err("No functions registered".into());
        }
        let names = functions.iter().map(|function| &function.name[..]);
        self.check_free(names, |other| other == library)
    }

    /// Checks that no library has a function in `names`, ignoring the libraries for which `goes`
    /// returns `true`.
    fn check_free<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
        goes: impl Fn(&[u8]) -> bool,
    ) -> Result<(), String> {
        for name in names {
            let placed = self.placed(name);
            if placed.is_some_and(|(_, library)| !goes(library)) {
                let name = excerpt(name);
                return Err(format!("Function {name} already exists"));
            }
        }
        Ok(())
    }

    /// Removes a library. Returns whether it existed.
    pub fn remove(&mut self, interpreter: &mut Interpreter, name: &[u8]) -> bool {
        let Some(functions) = self.libraries.remove(name) else {
            return false;
        };
        for function in functions {
            self.functions.remove(&function.name.to_ascii_lowercase());
            interpreter.forget_functions(std::slice::from_ref(&*function));
        }
        true
    }

    pub fn clear(&mut self, interpreter: &mut Interpreter) {
        let names: Vec<Vec<u8>> = self.libraries.keys().cloned().collect();
        for name in names {
            self.remove(interpreter, &name);
        }
    }

    /// Loads several libraries atomically.
    ///
    /// # Errors
    /// Returns the error text, without changing anything, if a library is invalid or conflicts with
    /// an existing one.
    pub fn restore(
        &mut self,
        interpreter: &mut Interpreter,
        all: &[Vec<u8>],
        policy: Policy,
        memory: &dyn Memory,
        is_late: &mut dyn FnMut() -> bool,
    ) -> Result<(), String> {
        let mut new = Loaded::default();
        let mut load = || {
            for code in all {
                limit(interpreter, memory)?;
                new.load(interpreter, code, false, is_late)?;
            }
            let same = new
                .libraries
                .keys()
                .find(|name| self.libraries.contains_key(*name));
            if policy == Policy::Append
                && let Some(name) = same
            {
                let name = excerpt(name);
                return Err(format!("Library {name} already exists"));
            }
            if policy == Policy::Flush {
                return Ok(());
            }
            let names = new.functions.keys().map(|name| &name[..]);
            self.check_free(names, |other| new.libraries.contains_key(other))
        };
        if let Err(text) = load() {
            new.clear(interpreter);
            return Err(text);
        }
        if policy == Policy::Flush {
            self.clear(interpreter);
        }
        // Remove all replaced libraries first, because a function may move between libraries.
        for name in new.libraries.keys() {
            self.remove(interpreter, name);
        }
        for (name, functions) in new.libraries {
            self.insert(name, functions.into_iter());
        }
        Ok(())
    }
}

/// Limits the loading of one library to the memory that is left, or fails if there is none.
fn limit(interpreter: &mut Interpreter, memory: &dyn Memory) -> Result<(), String> {
    let room = memory.room();
    interpreter.lift_memory_limit();
    interpreter.limit_memory(room as u64);
    (room > 0).then_some(()).ok_or_else(|| NO_MEMORY.into())
}

fn is_name(name: &[u8]) -> bool {
    let fits = |c: &u8| c.is_ascii_alphanumeric() || *c == b'_';
    !name.is_empty() && name.iter().all(fits)
}

/// A library's shebang line, such as `#!lua name=mylib`.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    engine: Vec<u8>,
    name: Vec<u8>,
    /// Length of the line, excluding the newline.
    len: usize,
}

impl Head {
    fn of(code: &[u8]) -> Result<Head, String> {
        const INVALID: &str = "Invalid library metadata";
        if !code.starts_with(b"#!") {
            return Err("Missing library metadata".into());
        }
        let len = super::shebang_len(code).ok_or(INVALID)?;
        let words = split_bytes(&code[..len]).ok_or(INVALID)?;
        let (engine, words) = words.split_first().ok_or(INVALID)?;
        let mut name = None;
        for word in words {
            let value = word.split_at_checked(5);
            let value = value.filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
            let Some((_, value)) = value else {
                let word = excerpt(word);
                return Err(format!("Invalid metadata value given: {word}"));
            };
            if name.replace(value.to_vec()).is_some() {
                return Err(
                    "Invalid metadata value, name argument was given multiple times".into(),
                );
            }
        }
        Ok(Head {
            engine: engine.get(2..).unwrap_or_default().to_vec(),
            name: name.ok_or("Library name was not given")?,
            len,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::margin::Allowance;
    use crate::scripts::{Kind, Scripts};
    use holdfast_engine::Rng;

    fn library(name: &str, functions: &[&str]) -> Vec<u8> {
        let mut code = format!("#!lua name={name}\n");
        for function in functions {
            code += &format!("server.register_function('{function}', function() end)\n");
        }
        code.into_bytes()
    }

    fn names(loaded: &Loaded) -> String {
        let functions = loaded.functions.keys();
        let names: Vec<&str> = loaded
            .libraries
            .keys()
            .chain(functions)
            .map(|name| std::str::from_utf8(name).expect("text"))
            .collect();
        names.join(" ")
    }

    #[test]
    fn names_are_unique() {
        let mut lua = Scripts::default().take(Kind::Function, &mut Rng::new(0));
        let mut loaded = Loaded::default();
        let mut load = |loaded: &mut Loaded, name, functions: &[&str], replaces| {
            loaded.load(&mut lua, &library(name, functions), replaces, &mut || false)
        };
        assert_eq!(load(&mut loaded, "a", &["f", "g"], false), Ok(b"a".into()));
        let error = "Library 'a' already exists";
        assert_eq!(load(&mut loaded, "a", &["f"], false), Err(error.into()));
        let error = "Function g already exists";
        assert_eq!(
            load(&mut loaded, "b", &["h", "g"], false),
            Err(error.into())
        );
        let error = "Function already exists in the library";
        assert_eq!(load(&mut loaded, "b", &["h", "h"], true), Err(error.into()));
        assert_eq!(names(&loaded), "a f g");
        assert!(load(&mut loaded, "a", &["f", "h"], true).is_ok());
        assert!(load(&mut loaded, "b", &["g"], false).is_ok());
        assert_eq!(names(&loaded), "a b f g h");
    }

    #[test]
    fn a_library_may_have_many_functions() {
        const CODE: &str = "local f = function() end\n\
                            for i = 1, 50000 do server.register_function(NAME .. i, f) end";
        let mut lua = Scripts::default().take(Kind::Function, &mut Rng::new(0));
        let mut loaded = Loaded::default();
        for name in ["a", "b", "a"] {
            let code = CODE.replace("NAME", &format!("'{name}'"));
            let code = format!("#!lua name={name}\n{code}");
            let named = loaded.load(&mut lua, code.as_bytes(), true, &mut || false);
            assert_eq!(named, Ok(name.into()));
        }
        assert_eq!(loaded.counts(), [2, 100_000]);
    }

    #[test]
    fn restore_is_atomic() {
        let mut lua = Scripts::default().take(Kind::Function, &mut Rng::new(0));
        let mut loaded = Loaded::default();
        loaded
            .load(&mut lua, &library("a", &["f"]), false, &mut || false)
            .expect("good");
        loaded
            .load(&mut lua, &library("b", &["g"]), false, &mut || false)
            .expect("good");
        let new = [library("b", &["h"]), library("c", &["f"])];
        let mut restore = |loaded: &mut Loaded, new: &[Vec<u8>], policy| {
            loaded.restore(&mut lua, new, policy, &Allowance::Unlimited, &mut || false)
        };
        let error = "Library b already exists";
        assert_eq!(
            restore(&mut loaded, &new, Policy::Append),
            Err(error.into())
        );
        let error = "Function f already exists";
        assert_eq!(
            restore(&mut loaded, &new, Policy::Replace),
            Err(error.into())
        );
        assert_eq!(names(&loaded), "a b f g");
        assert_eq!(restore(&mut loaded, &new[..1], Policy::Replace), Ok(()));
        assert_eq!(names(&loaded), "a b f h");
        assert_eq!(restore(&mut loaded, &new, Policy::Flush), Ok(()));
        assert_eq!(names(&loaded), "b c f h");
        let exchanged = [library("b", &["f"]), library("c", &["h"])];
        assert_eq!(restore(&mut loaded, &exchanged, Policy::Replace), Ok(()));
        assert_eq!(names(&loaded), "b c f h");
    }
}
