//! `FT.ADD`, the legacy command for writing a document. It is propagated as `UNLINK` and `HSET`.

use std::cell::Cell;

use holdfast_aggregate::{Args, Expression, Value, parse_number, shown};
use holdfast_engine::rows::{Row, key_at};
use holdfast_engine::types::HashValue;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, Mode};
use holdfast_index::{Kind, Language, Schema};

use super::{UNKNOWN, documents, named_index};
use crate::definitions::{self, Name, body_of};
use crate::query::check_room;
use crate::rows::SEARCH;
use crate::source::Source;
use crate::state::State;
use crate::view::live;

#[derive(Default)]
struct Request<'a> {
    replaces: bool,
    is_partial: bool,
    must_exist: bool,
    /// The document's score, or `None` for the default.
    score: Option<&'a [u8]>,
    language: Option<&'a [u8]>,
    payload: Option<&'a [u8]>,
    condition: Option<&'a [u8]>,
    pairs: &'a [&'a [u8]],
}

impl<'a> Request<'a> {
    /// Parses the arguments of `FT.ADD`, starting at the score.
    fn parse(words: &'a [&'a [u8]]) -> Result<Request<'a>, String> {
        let (mut args, mut request) = (Args::new(words), Request::default());
        let score = args.float().map_err(|_| "Could not parse document score")?;
        if !(0.0..=1.0).contains(&score) {
            return Err("Score must be between 0 and 1".into());
        }
        while !args.take("FIELDS") {
            let option = args.word().map_err(|_| "No field list found")?;
            let name = shown(option).to_ascii_uppercase();
            let mut value = || args.word().map_err(|it| format!("{name}: {}", it.text()));
            match name.as_str() {
                "REPLACE" => request.replaces = true,
                "PARTIAL" => request.is_partial = true,
                "NOCREATE" => request.must_exist = true,
                "LANGUAGE" => request.language = Some(value()?),
                "PAYLOAD" => request.payload = Some(value()?),
                "IF" => request.condition = Some(value()?),
                _ => return Err(format!("Unknown keyword `{}` provided", shown(option))),
            }
        }
        request.pairs = args.rest();
        if !request.pairs.len().is_multiple_of(2) {
            return Err("Fields must be specified in FIELD VALUE pairs".into());
        }
        if request
            .language
            .is_some_and(|it| Language::parse(it).is_none())
        {
            return Err("Unsupported language".into());
        }
        request.score = (score != 1.0 || request.is_partial).then_some(words[0]);
        Ok(request)
    }
}

/// Evaluates the `IF` condition against a hash. The result is false if the condition needs a schema
/// field that the hash lacks.
fn holds(
    condition: &[u8],
    schema: &Schema,
    source: Option<Source<'_>>,
    room: usize,
) -> Result<bool, String> {
    let expression = Expression::parse(condition)?;
    let Some(Source::Hash(fields)) = source else {
        return Ok(false);
    };
    let is_unknown = |name: &&Vec<u8>| schema.field(name).is_none() && fields.get(name).is_none();
    if let Some(name) = expression.properties().iter().find(is_unknown) {
        let name = shown(name);
        return Err(format!("Property `{name}` not loaded nor in pipeline"));
    }
    let (is_lacking, copied) = (Cell::new(false), Cell::new(0_usize));
    let property = |at: usize| {
        let name = &expression.properties()[at];
        let field = schema.field(name).map(|at| &schema.fields[at]);
        let text = fields.get(field.map_or(name, |it| &it.path));
        is_lacking.set(text.is_none());
        let text = text?;
        copied.set(copied.get() + text.len());
        check_room(copied.get(), room).ok()?;
        let number = field.filter(|it| it.kind == Kind::Numeric);
        let number = number.and_then(|_| parse_number(&text));
        Some(number.map_or_else(|| Value::text(&text), Value::Number))
    };
    let value = expression.evaluate_within(&property, room);
    check_room(copied.get(), room)?;
    match value.map(|it| it.is_true()) {
        Err(_) if is_lacking.get() => Ok(false),
        outcome => outcome,
    }
}

/// Executes `HSET` on behalf of the current command, propagating its effect and discarding its
/// reply.
fn set_fields(engine: &mut Engine, call: &mut Call<'_>, argv: &[&[u8]]) -> CmdResult {
    let hset = Engine::command(argv[0]).expect("hashes are built in");
    let mut unused = Vec::new();
    let mut inner = Call {
        argv,
        rng: &mut *call.rng,
        reply: (&mut unused).into(),
        blobs: None,
        fx: &mut *call.fx,
        ..*call
    };
    (hset.run)(engine, &mut inner)?;
    call.rewrite(argv);
    DONE
}

fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, argv) = (call.arg(2), call.argv);
    let request = Request::parse(&argv[3..]).map_err(CmdError::text)?;
    let name = named_index(engine, call).ok_or(UNKNOWN)?;
    let mut schema = State::with(engine, |state, _| {
        live(&mut state.indexes, call.db, &name).map(|it| it.index.schema().clone())
    })?;
    let exists = engine.look::<HashValue>(call, key);
    let exists = (exists.map_err(|_| CmdError::Static("Invalid Redis key"))?).is_some();
    if !exists && request.must_exist {
        return Err(CmdError::Static("Document does not exist"));
    } else if exists && !request.replaces {
        return Err(CmdError::Static("Document already exists"));
    }
    if let Some(condition) = request.condition.filter(|_| exists) {
        let source = engine.resident(call.db, key);
        let source = source.and_then(|(value, _)| Source::of(value, call.now_ms));
        let room = match call.mode == Mode::Apply {
            true => usize::MAX,
            false => call.room() / 6,
        };
        if !holds(condition, &schema, source, room).map_err(CmdError::text)? {
            call.reply_simple("NOADD");
            return DONE;
        }
    }
    let (mut hset, mut is_altered) = ([&[b"HSET", key], request.pairs].concat(), false);
    let mut names = Vec::new();
    for (value, field, default) in [
        (request.score, &mut schema.score_field, "__score"),
        (request.language, &mut schema.language_field, "__language"),
        (request.payload, &mut schema.payload_field, "__payload"),
    ] {
        if let Some(value) = value {
            is_altered |= field.is_none();
            names.push((field.get_or_insert_with(|| default.into()).clone(), value));
        }
    }
    hset.extend(names.iter().flat_map(|(name, value)| [&name[..], *value]));
    if hset.len() == 2 {
        return Err(CmdError::wrong_arity("ft.add"));
    } else if is_altered && engine.config().cluster {
        return Err(CmdError::Static(
            "ERR In a cluster the index needs a SCORE_FIELD, LANGUAGE_FIELD or PAYLOAD_FIELD for this",
        ));
    } else if is_altered {
        definitions::define(engine, call, &Name::index(&name), &body_of(&schema));
    }
    if exists && !request.is_partial {
        documents::delete(engine, call, key);
    }
    set_fields(engine, call, &hset)?;
    call.reply_ok();
    DONE
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([Row::write("ft.add", -4, add)
    .flags("denyoom")
    // `IF` reads the hash, and `REPLACE` deletes it.
    .keys(&[key_at(2, "RW access update")])
    .args(
        "index key:key score:double [REPLACE] [PARTIAL] [NOCREATE] [LANGUAGE=language] \
             [PAYLOAD=payload] [IF=condition] FIELDS={field value}<pairs>...",
    )
    .docs("1.0.0", "O(N) in the number of fields")
    .summary("Writes a hash.")]);
