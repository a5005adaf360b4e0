//! Legacy document commands that clients still use: `FT.GET`, `FT.MGET` and `FT.DEL`.

use holdfast_engine::rows::{Row, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine};

use super::{UNKNOWN_CAPITAL, named_index};
use crate::query::reader::is_reserved;
use crate::query::reply_bytes_max;
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};
use crate::source::Source;
use crate::view::{View, with_index};

/// Replies with the fields of an indexed hash, or with null if the key is not a visible indexed
/// hash.
fn reply_document(view: &View<'_>, call: &mut Call<'_>, key: &[u8]) {
    let is_shown = view.index.find(key).is_some() && view.keys.shows(key);
    let documents = view.keys.documents();
    let Some(Source::Hash(fields)) = documents.get(key).filter(|_| is_shown) else {
        return call.reply_null();
    };
    let shown = || {
        fields
            .iter()
            .filter(|it| !is_reserved(view.index.schema(), &it.0))
    };
    call.reply_array(2 * shown().count());
    for (name, value) in shown() {
        call.reply_bulk(&name);
        call.reply_bulk(&value);
    }
}

fn get(engine: &mut Engine, call: &mut Call<'_>, as_list: bool) -> CmdResult {
    let name = named_index(engine, call).ok_or(UNKNOWN_CAPITAL)?;
    with_index(engine, call, &name, |view, call| {
        let keys = &call.argv[2..];
        if as_list {
            call.reply_array(keys.len());
        }
        let end_max = call.reply.len().saturating_add(reply_bytes_max(view));
        for key in keys {
            reply_document(view, call, key);
            if call.reply.len() > end_max {
                return Err(CmdError::Static(
                    "ERR reply exceeds the output buffer limit",
                ));
            }
        }
        DONE
    })
}

fn del(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    named_index(engine, call).ok_or(UNKNOWN_CAPITAL)?;
    let key = call.arg(2);
    let existed = delete(engine, call, key);
    call.reply_int(existed.into());
    DONE
}

/// Deletes a document's key and propagates an `UNLINK`. Returns whether the key existed.
pub(crate) fn delete(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) -> bool {
    let existed = engine.delete(call, key);
    if existed {
        call.rewrite(&[b"UNLINK", key]);
        call.notify_del(key);
        call.modified(key, 1);
    }
    existed
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::read("ft.get", 3, |engine, call| get(engine, call, false))
        .module_data(&Role::FanOut(Class::Documents))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index document")
        .docs("1.0.0", "O(N)")
        .summary("Reads a hash that is in an index."),
    Row::read("ft.mget", -3, |engine, call| get(engine, call, true))
        .module_data(&Role::FanOut(Class::Documents))
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS)
        .args("index document...")
        .docs("1.0.0", "O(N)")
        .summary("Reads hashes that are in an index."),
    Row::write("ft.del", -3, del)
        .flags("no_value")
        .keys(&[key_at(2, "RM delete")])
        .args("index key:key [DD]")
        .docs("1.0.0", "O(1)")
        .summary("Deletes the key of a document."),
]);
