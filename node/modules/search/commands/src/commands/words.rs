//! Commands for synonyms and dictionaries, and `FT.TAGVALS`.

use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, Mode};
use holdfast_index::Kind;

use super::indexes::{deletion_bytes, require_index};
use super::{UNKNOWN, UNKNOWN_CAPITAL, named_index};
use crate::definitions::{self, Definitions, Name};
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};
use crate::state::State;
use crate::view::{live, with_index};

/// Adds definitions with empty bodies. Returns how many of them are new.
fn add_all(engine: &mut Engine, call: &mut Call<'_>, names: impl Iterator<Item = Name>) -> usize {
    let mut added = 0;
    for name in names {
        if !Definitions::of(engine, call.db).has(&name) {
            definitions::define(engine, call, &name, b"");
            added += 1;
        }
    }
    added
}

/// Fails unless there is room to define each argument under a name that repeats `prefix_len` bytes.
fn check_room(call: &Call<'_>, prefix_len: usize) -> Result<(), CmdError> {
    // A definition is held by the catalog, by its index, and by the log.
    const COPIES: usize = 8;
    const OVERHEAD_BYTES: usize = 64;
    let each = call
        .argv
        .iter()
        .map(|it| OVERHEAD_BYTES + prefix_len + it.len());
    match call.mode == Mode::Apply {
        true => Ok(()),
        false => call.check_room(COPIES * each.sum::<usize>()),
    }
}

fn reply_words(call: &mut Call<'_>, words: &[&[u8]]) -> CmdResult {
    call.reply_set(words.len());
    words.iter().for_each(|word| call.reply_bulk(word));
    DONE
}

fn synupdate(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let index = named_index(engine, call).ok_or(UNKNOWN)?;
    require_index(engine, call, &index)?;
    // `SKIPINITIALSCAN` is ignored: synonyms are expanded at query time, so they apply to existing
    // documents without a scan.
    let first = 3 + usize::from(call.arg_is(3, "SKIPINITIALSCAN"));
    let (group, words) = (call.arg(2), call.argv[first..].iter());
    check_room(call, index.len() + group.len())?;
    let names = words.map(|word| Name::synonym(&index, group, word));
    add_all(engine, call, names);
    call.reply_ok();
    DONE
}

fn syndump(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let name = named_index(engine, call).ok_or(UNKNOWN)?;
    State::with(engine, |state, _| {
        let index = &live(&mut state.indexes, call.db, &name)?.index;
        // Sort for a deterministic reply, because nodes may add synonyms in different orders.
        let mut all = call.collect(index.synonyms())?;
        all.sort_unstable();
        call.reply_map(all.len());
        for (word, groups) in all {
            let mut groups: Vec<_> = groups.iter().collect();
            groups.sort_unstable();
            call.reply_bulk(word);
            call.reply_array(groups.len());
            groups.iter().for_each(|group| call.reply_bulk(group));
        }
        DONE
    })
}

fn dictadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (dictionary, words) = (call.arg(1), call.argv[2..].iter());
    check_room(call, dictionary.len())?;
    let added = add_all(engine, call, words.map(|it| Name::word(dictionary, it)));
    call.reply_len(added);
    DONE
}

fn dictdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    definitions::check_transient(call, call.argv.len() * deletion_bytes(call.arg(1)))?;
    let mut removed = 0;
    for word in &call.argv[2..] {
        let name = Name::word(call.arg(1), word);
        if Definitions::of(engine, call.db).has(&name) {
            definitions::remove(engine, call, &name);
            removed += 1;
        }
    }
    call.reply_len(removed);
    DONE
}

fn dictdump(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let words = Definitions::of(engine, call.db).list(&Name::words(call.arg(1)));
    reply_words(call, &call.collect(words.map(|(word, _)| word))?)
}

fn tagvals(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let name = named_index(engine, call).ok_or(UNKNOWN_CAPITAL)?;
    with_index(engine, call, &name, |view, call| {
        let schema = view.index.schema();
        let field = schema.field(call.arg(2));
        let field = field.ok_or(CmdError::Static("No such field"))?;
        if !matches!(schema.fields[field].kind, Kind::Tag { .. }) {
            return Err(CmdError::Static("Not a tag field"));
        }
        view.require_all_keys()?;
        reply_words(call, &call.collect(view.index.tag_values(field))?)
    })
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::write("ft.synupdate", -4, synupdate)
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args("index synonym-group [SKIPINITIALSCAN] term...")
        .docs("1.0.0", "O(N) in the number of synonyms")
        .summary("Adds words to a group of synonyms."),
    Row::read("ft.syndump", 2, syndump)
        .module_data(&Role::FanOut(Class::Definitions))
        .args("index")
        .docs("1.0.0", "O(N)")
        .summary("Lists words that have synonyms, with their groups."),
    Row::write("ft.dictadd", -3, dictadd)
        .flags("denyoom")
        .args("dictionary term...")
        .docs("1.0.0", "O(log N) for each word")
        .summary("Adds words to a dictionary."),
    Row::write("ft.dictdel", -3, dictdel)
        .args("dictionary term...")
        .docs("1.0.0", "O(log N) for each word")
        .summary("Removes words from a dictionary."),
    Row::read("ft.dictdump", 2, dictdump)
        .module_data(&Role::FanOut(Class::Definitions))
        .args("dictionary")
        .docs("1.0.0", "O(N)")
        .summary("Lists the words of a dictionary."),
    Row::read("ft.tagvals", 3, tagvals)
        .module_data(&Role::FanOut(Class::Tags))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index field")
        .docs("1.0.0", "O(N)")
        .summary("Lists the tags in a field of an index."),
]);
