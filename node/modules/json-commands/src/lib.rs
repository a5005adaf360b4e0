//! The `JSON.*` commands and the JSON value type. Operations on the documents themselves are in
//! `holdfast-json`.

#![forbid(unsafe_code)]

mod figures;
mod rows;

use std::borrow::Cow;
use std::collections::BTreeMap;

use holdfast_engine::boxed::{BoxedType, Item, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::{
    Call, CmdError, CmdResult, Content, DONE, DataType, Engine, EventClass, Mode, Ttl, ValueRef,
};
use holdfast_json::rdb::{self, FileItem, FileItems};
use holdfast_json::{
    Budget, Change, Command, Context, Dialect, Document, Effect, Fault, Node, Outcome, Precision,
    Reply, ToSet, Value, apply, check_args, get_for_many, is_effect, run,
};
use holdfast_resp::Proto;

use figures::Counted;

/// The value of a JSON key. `document` is `None` only while a command is modifying it.
#[derive(Clone, Debug)]
struct Json {
    document: Option<Document>,
    _counted: Option<Counted>,
}

/// Number of bytes of JSON text to serialize per step when saving a document.
const PART: usize = 32 * 1024;
/// The content of a document with a longer string is not compared between copies.
const COMPARED_STRING_MAX: usize = 128 * 1024;

impl Json {
    fn new(document: Option<Document>) -> Json {
        let bytes = document.as_ref().map_or(0, Document::memory);
        Json {
            document,
            _counted: Some(Counted::new(bytes)),
        }
    }

    fn document(&self) -> &Document {
        let document = self.document.as_ref();
        document.expect("no command is at this document")
    }
}

/// Returns the JSON document in `value`, or `None` if the value has another type.
pub fn document_of(value: ValueRef<'_>) -> Option<&Document> {
    Json::from_ref(value).map(Json::document)
}

impl Content for Json {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        1 + self.memory() / 4096
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.document.as_ref().map_or(0, Document::memory)
    }

    fn full_bytes(&self) -> usize {
        (self.document.as_ref().map_or(0, Document::text_len)).max(self.memory())
    }

    fn discard(&mut self, elements: usize) -> bool {
        let document = self.document.as_mut();
        document.is_some_and(|document| !document.free_some(elements.max(1)))
    }

    fn list_items(&self, window: &mut Window) {
        let document = self.document();
        // A string is serialized in one piece, which must not take long.
        if document.has_string_above(COMPARED_STRING_MAX) {
            return window.item(|window| window.add(&[]));
        }
        window.items(document.text_len().div_ceil(PART), |window, part| {
            let text = document.text_range(part * PART, PART);
            window.add(&text);
            window.charge(6 * text.len());
        });
    }

    fn digest(&self, digest: &mut ValueDigest) {
        mix(digest, self.document().root());
    }
}

fn mix(digest: &mut ValueDigest, node: Node<'_>) {
    match node.value() {
        Value::Array(items) | Value::Object(items) => {
            digest.mix(&items.len().to_le_bytes());
            for (name, item) in items {
                digest.mix(name);
                mix(digest, item);
            }
        }
        _ => digest.mix(&node.to_text()),
    }
}

impl BoxedType for Json {
    const NAME: &'static str = rdb::NAME;
    const VERSION: u16 = rdb::VERSION;
    const SHARES_PARTS: bool = true;

    fn freeze(&mut self) -> Self {
        Json {
            document: self.document.clone(),
            _counted: None,
        }
    }

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        let document = self.document();
        if from == 0 {
            if !out.admits(document.longest_part()) {
                return None;
            }
            out.begin_string(document.text_len());
        }
        let mut text = Vec::with_capacity(PART + 8192);
        let next = document.write_part(&mut text, from, PART);
        text.chunks(1 << 16).for_each(|piece| out.piece(piece));
        next
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        struct Items<'a>(&'a mut dyn LoadItems);
        impl FileItems for Items<'_> {
            fn next(&mut self) -> Result<FileItem<'_>, String> {
                match self.0.next()? {
                    Some(Item::Integer(value)) => Ok(FileItem::Integer(value)),
                    Some(Item::Double(value)) => Ok(FileItem::Double(value)),
                    Some(Item::Float(value)) => Ok(FileItem::Double(value.into())),
                    Some(Item::String(bytes)) => Ok(FileItem::String(bytes)),
                    None => Err("a JSON document ends too early".into()),
                }
            }

            fn pieces(&mut self, each: &mut dyn FnMut(&[u8])) -> Result<(), String> {
                self.0.pieces(each)
            }
        }
        let document = rdb::load(version, &mut Items(items))?;
        Ok(Json::new(Some(document)))
    }
}

/// Collects the settings and call properties that affect a command's behaviour.
fn context(engine: &Engine, call: &Call<'_>, key: &[u8]) -> Context {
    let config = engine.config();
    Context {
        dialect: match config.names_redis {
            true => Dialect::Redis,
            false => Dialect::Valkey,
        },
        resp3: call.proto == Proto::Resp3,
        is_foreign: call.mode == Mode::Apply,
        has_copies: call.fx.enabled(),
        max_size: config.json_bytes_max,
        max_depth: config.json_depth_max,
        max_answer: config.bulk_bytes_max,
        max_output: match call.mode {
            Mode::Apply => usize::MAX,
            _ => call.reply.bytes_left(),
        },
        budget: Budget::within(call.room(), [key].into_iter()),
    }
}

/// Like [`context`], for all updates of `JSON.MSET` together.
fn mset_context(engine: &Engine, call: &Call<'_>) -> Context {
    Context {
        budget: Budget::within(call.room(), call.argv[1..].chunks(3).map(|set| set[0])),
        ..context(engine, call, call.arg(1))
    }
}

/// Replaces a `WRONGTYPE` error with the wording of the emulated module.
fn wrong_type(context: &Context, error: CmdError) -> CmdError {
    if error != CmdError::WRONG_TYPE {
        return error;
    }
    CmdError::Static(match context.dialect {
        Dialect::Valkey => "WRONGTYPE Not a JSON document key",
        Dialect::Redis => "ERR Existing key has wrong Redis type",
    })
}

fn failed(call: &mut Call<'_>, fault: &Fault) -> CmdError {
    if *fault == Fault::ReplyTooLong {
        call.reply.cut();
    }
    if *fault == Fault::Arguments {
        let name = String::from_utf8_lossy(call.arg(0)).to_lowercase();
        return CmdError::wrong_arity(&name);
    }
    let text = fault.text();
    let code = text.split(' ').next().unwrap_or_default();
    let text = if code.len() > 1 && code.bytes().all(|byte| byte.is_ascii_uppercase()) {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(format!("ERR {text}"))
    };
    CmdError::text(text.replace(['\r', '\n'], " "))
}

fn answer(call: &mut Call<'_>, reply: &Reply) {
    match reply {
        Reply::Null => call.reply_null(),
        Reply::Int(value) => call.reply_int(*value),
        Reply::Double(value) => call.reply_double(*value),
        Reply::Bool(value) => call.reply.boolean(call.proto, *value),
        Reply::Simple(text) => call.reply_simple(text),
        Reply::Text(text) => call.reply_bulk(text),
        Reply::Array(items) => {
            call.reply_array(items.len());
            items.iter().for_each(|item| answer(call, item));
        }
        Reply::Map(items) => {
            call.reply_map(items.len());
            for (name, item) in items {
                call.reply_bulk(name);
                answer(call, item);
            }
        }
    }
}

/// Executes a read-only command.
fn read(
    engine: &mut Engine,
    call: &mut Call<'_>,
    command: Command,
    key: &[u8],
    args: &[&[u8]],
) -> CmdResult {
    let context = context(engine, call, key);
    let mut document = match engine.read::<Json>(call, key) {
        Ok(json) => json.map(|json| json.document().clone()),
        Err(error) => {
            check_args(command, &context, args).map_err(|fault| failed(call, &fault))?;
            return Err(wrong_type(&context, error));
        }
    };
    let outcome =
        run(command, &context, &mut document, args).map_err(|fault| failed(call, &fault))?;
    answer(call, &outcome.reply);
    DONE
}

/// Returns whether this call applies an effect, i.e. a change that another Holdfast node recorded
/// for replication.
fn applies_effect(call: &Call<'_>) -> bool {
    let args = call.argv.get(2..).unwrap_or_default();
    call.mode == Mode::Apply && is_effect(call.arg(0), args)
}

/// Executes a write command and returns its reply.
fn change(
    engine: &mut Engine,
    call: &mut Call<'_>,
    (command, event): (Command, &'static str),
    key: &[u8],
    args: &[&[u8]],
) -> Result<Reply, CmdError> {
    if applies_effect(call) {
        let effect = call.arg(0);
        return change_by(engine, call, event, key, |_, document| {
            apply(effect, document, args)
        });
    }
    let result = change_by(engine, call, event, key, |context, document| {
        run(command, context, document, args)
    });
    if result == Err(CmdError::WRONG_TYPE) {
        let context = context(engine, call, key);
        check_args(command, &context, args).map_err(|fault| failed(call, &fault))?;
        return Err(wrong_type(&context, CmdError::WRONG_TYPE));
    }
    result
}

/// Runs `act` on a key's document, then stores the result, propagates the effects and emits the
/// keyspace notification.
fn change_by<'a>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    event: &'static str,
    key: &[u8],
    act: impl FnOnce(&Context, &mut Option<Document>) -> Result<Outcome<'a>, Fault>,
) -> Result<Reply, CmdError> {
    let context = context(engine, call, key);
    let mut new = None;
    let result = match engine.write::<Json>(call, key)? {
        Some(json) => {
            let mut result = act(&context, &mut json.document);
            match &mut result {
                Ok(Outcome {
                    change: Change::Replaced(_, old),
                    ..
                }) => new = std::mem::replace(&mut json.document, old.take()),
                // Rewrap the document to update its size in the metrics.
                _ => *json = Json::new(json.document.take()),
            }
            result
        }
        None => act(&context, &mut new),
    };
    let outcome = result.map_err(|fault| failed(call, &fault))?;
    let is_valkey = context.dialect == Dialect::Valkey;
    let class = match is_valkey {
        true => EventClass::GENERIC,
        false => EventClass::MODULE,
    };
    let effects = match outcome.change {
        Change::None => return Ok(outcome.reply),
        Change::Unchanged => {
            if is_valkey {
                call.notify(class, event, key);
            }
            return Ok(outcome.reply);
        }
        Change::Changed(effects) | Change::Replaced(effects, _) => effects,
        Change::Deleted => {
            engine.delete(call, key);
            vec![Effect::DELETED]
        }
    };
    for effect in &effects {
        let mut words = vec![effect.command.as_bytes(), key];
        words.extend(effect.args.iter().map(|arg| &arg[..]));
        call.rewrite(&words);
    }
    if let Some(new) = new {
        // valkey-json treats a replaced document as a new key and clears its TTL. Propagate that as
        // `PERSIST`.
        let is_another = is_valkey && !applies_effect(call);
        let ttl = match is_another && engine.expiry(call, key).is_some() {
            true => Ttl::Clear,
            false => Ttl::Keep,
        };
        engine.set_value(call, key, Json::new(Some(new)).into_value(), ttl);
        if ttl == Ttl::Clear {
            call.rewrite(&[b"PERSIST", key]);
        }
    }
    let sets_all =
        |it: &Effect<'_>| it.command == "Json.SET" && matches!(&*it.args[0], b"." | b"$");
    if !applies_effect(call)
        && effects.iter().any(sets_all)
        && let Some(at_ms) = engine.expiry(call, key)
    {
        // A replica running valkey-json clears the TTL on a root `JSON.SET`, whatever the original
        // command was, so restore it.
        call.rewrite(&[b"PEXPIREAT", key, at_ms.to_string().as_bytes()]);
    }
    call.notify(class, event, key);
    call.modified(key, 1);
    Ok(outcome.reply)
}

/// `JSON.SET`. With `FPHA`, the value is rounded first, so replicas receive the rounded value.
fn set(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    let rounded;
    let mut args = Cow::Borrowed(&argv[2..]);
    if let Some(at) = (4..argv.len()).find(|at| call.arg_is(*at, "FPHA")) {
        let precision = Precision::parse(call.arg(at + 1));
        let precision = precision.ok_or(CmdError::Static("ERR invalid FPHA type"))?;
        let text = precision.round_arrays(&context(engine, call, argv[1]), argv[3]);
        rounded = text.map_err(|fault| failed(call, &fault))?;
        args = [&[argv[2], &rounded[..]], &argv[4..at], &argv[at + 2..]]
            .concat()
            .into();
    }
    let reply = change(engine, call, (Command::Set, "json.set"), argv[1], &args)?;
    answer(call, &reply);
    DONE
}

fn mget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let last = call.argv.len() - 1;
    let context = context(engine, call, call.arg(1));
    call.reply_array(last - 1);
    for at in 1..last {
        let document = match engine.read::<Json>(call, call.arg(at)) {
            Ok(json) => json.map(|json| json.document().clone()),
            Err(_) if context.dialect == Dialect::Redis => None,
            Err(error) => return Err(wrong_type(&context, error)),
        };
        let reply = get_for_many(&context, document.as_ref(), call.arg(last));
        let reply = reply.map_err(|fault| failed(call, &fault))?;
        answer(call, &reply);
        call.check_reply(usize::MAX)?;
    }
    DONE
}

fn mset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    if argv.len() % 3 != 1 {
        return Err(CmdError::wrong_arity("json.mset"));
    }
    let context = mset_context(engine, call);
    let mut all = Vec::with_capacity(argv.len() / 3);
    for set in argv[1..].chunks(3) {
        let json = engine
            .look::<Json>(call, set[0])
            .map_err(|error| wrong_type(&context, error))?;
        let to_set = ToSet::check(&context, json.map(Json::document), set[1], set[2]);
        all.push((set[0], to_set.map_err(|fault| failed(call, &fault))?));
    }
    // Such a path can branch, or have a name for which the whole enclosing value is logged.
    let may_multiply = |path: &[u8]| {
        path.len() > 4096
            || path.iter().any(|byte| b"*,:?\\ \0".contains(byte))
            || path.windows(2).any(|it| it == b"..")
    };
    if argv[1..].chunks(3).any(|set| may_multiply(set[1])) {
        let trial = mset_context(engine, call);
        trial.budget.swap_patterns(&context.budget);
        check_repeated_keys(engine, call, &trial, &all)?;
        trial.budget.swap_patterns(&context.budget);
    }
    for (key, to_set) in all {
        // Skip an update that an earlier one in this command has made invalid.
        let _ = change_by(engine, call, "json.mset", key, |update, document| {
            update.budget.lift_memory_limit();
            update.budget.swap_patterns(&context.budget);
            let outcome = to_set.set(update, document);
            update.budget.swap_patterns(&context.budget);
            outcome
        });
    }
    call.reply_ok();
    DONE
}

/// Fails if an update of `JSON.MSET` makes a later path for the same key too expensive. The updates
/// are tried on copies, so that the command fails before it changes anything.
fn check_repeated_keys(
    engine: &mut Engine,
    call: &mut Call<'_>,
    context: &Context,
    updates: &[(&[u8], ToSet<'_>)],
) -> Result<(), CmdError> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for (key, to_set) in updates {
        by_key.entry(*key).or_default().push(to_set);
    }
    for (key, updates) in by_key.into_iter().filter(|it| it.1.len() > 1) {
        let mut copy = engine.look::<Json>(call, key)?.map(Json::document).cloned();
        for to_set in updates {
            if let Err(fault) = to_set.clone().set(context, &mut copy)
                && fault.is_too_costly()
            {
                return Err(failed(call, &fault));
            }
        }
    }
    Ok(())
}

fn debug(_: &mut Engine, _: &mut Call<'_>) -> CmdResult {
    Err(CmdError::Static("SYNTAXERR Unknown subcommand"))
}

fn measure(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    let args = [&[argv[1]], &argv[3..]].concat();
    read(engine, call, Command::Debug, argv[2], &args)
}

fn help(_: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let lines = [
        "JSON.DEBUG MEMORY <key> [path] - bytes in memory",
        "JSON.DEBUG DEPTH <key> - maximum nesting depth",
        "JSON.DEBUG FIELDS <key> [path] - number of values",
        "JSON.DEBUG HELP - this text",
    ];
    call.reply_array(lines.len());
    lines.iter().for_each(|line| call.reply_simple(line));
    DONE
}

holdfast_heap::relocate!(Json { document });
