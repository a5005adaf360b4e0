//! Commands that create, alter and drop indexes.
//!
//! Variants such as `FT._CREATEIFNX` are the forms that a Redis primary sends to its replicas.

use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_engine::derived::Request;
use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, Mode};
use holdfast_index::{DocId, Index, Schema};

use super::{UNKNOWN, UNKNOWN_CAPITAL, documents, named_index};
use crate::definitions::{self, Definitions, Name, body_of, index_in, schema_in};
use crate::indexes::Indexes;
use crate::reader::Reader;
use crate::rows::{DELETES_DOCUMENTS, READS_DOCUMENTS, Role, SEARCH, deletes_documents};
use crate::state::State;
use crate::view::{live, with_index};

/// Maximum number of indexes per database. A write visits all that cover its key.
const INDEXES_MAX: usize = 1000;
/// Work budget for the synchronous first backfill step of a new index. It is enough to finish the
/// index in a small database.
const FIRST_STEP_US: usize = 500;
/// Number of documents per batch that is deleted ahead of dropping their index. The drop itself
/// deletes up to two batches.
pub(crate) const DROPPED_BATCH: usize = 128;
/// A key counts as one more document of a batch for each multiple of this length.
const DROPPED_KEY_BYTES: usize = 512;
/// After this long without a batch, a drop is taken to be abandoned.
const DROP_GAP_MS: u64 = 30_000;

/// The progress of a drop, whose batches grow while clients add documents faster.
#[derive(Clone, Copy, Default)]
pub(crate) struct DropBatches {
    size: usize,
    fewest_documents: usize,
    valid_until_ms: u64,
}

impl DropBatches {
    /// Returns the size of the next batch for an index that has `documents` left.
    fn next(&mut self, documents: usize, now_ms: u64) -> usize {
        if now_ms >= self.valid_until_ms {
            (self.size, self.fewest_documents) = (DROPPED_BATCH, documents);
        } else if documents < self.fewest_documents {
            self.fewest_documents = documents;
        } else {
            self.size = self.size.saturating_mul(2);
        }
        self.valid_until_ms = now_ms + DROP_GAP_MS;
        self.size
    }
}

fn ok(call: &mut Call<'_>) -> CmdResult {
    call.reply_ok();
    DONE
}

fn refused(error: holdfast_index::Error) -> CmdError {
    CmdError::text(error.0)
}

/// Returns whether `allows` accepts every key with this prefix. An ACL pattern that matches both
/// the bare prefix and the prefix followed by all 256 byte values is taken to match any suffix.
fn allows_prefix(prefix: &[u8], allows: impl Fn(&[u8]) -> bool) -> bool {
    let longer: Vec<u8> = prefix.iter().copied().chain(0..=u8::MAX).collect();
    allows(prefix) && allows(&longer)
}

/// Checks that a `TEMPORARY` index may be created. It deletes its documents when it expires, so the
/// user must be allowed to delete them.
fn check_temporary(engine: &Engine, schema: &Schema) -> Result<(), CmdError> {
    let deletable = |key: &[u8]| engine.finding.deletable.as_ref().is_none_or(|it| it(key));
    if engine.config().cluster {
        Err(CmdError::Static(
            "ERR TEMPORARY is not supported in a cluster",
        ))
    } else if schema
        .prefixes
        .iter()
        .all(|it| allows_prefix(it, deletable))
    {
        Ok(())
    } else {
        Err(CmdError::Static(
            "NOPERM No permissions to delete all keys with the prefixes of the index",
        ))
    }
}

/// Requires read access to all keys with `prefix`, because an index's statistics reveal information
/// about the keys it covers.
fn require_prefix(engine: &Engine, call: &Call<'_>, prefix: &[u8]) -> Result<(), CmdError> {
    match call.mode == Mode::Apply || allows_prefix(prefix, |key| engine.user_may_use(key)) {
        true => Ok(()),
        false => Err(CmdError::Static(
            "NOPERM No permissions to access all keys with the prefixes of the index",
        )),
    }
}

/// Requires access to all keys that the index can cover. Needed for any change that affects the
/// index's query results.
pub(super) fn require_index(engine: &Engine, call: &Call<'_>, name: &[u8]) -> Result<(), CmdError> {
    let body = Definitions::of(engine, call.db).get(&Name::index(name));
    let prefixes = body.and_then(schema_in).map(|it| it.prefixes);
    (prefixes.iter().flatten()).try_for_each(|prefix| require_prefix(engine, call, prefix))
}

/// Validates a schema and stores it in the catalog.
fn store(engine: &mut Engine, call: &mut Call<'_>, name: &[u8], schema: &Schema) -> CmdResult {
    for prefix in &schema.prefixes {
        require_prefix(engine, call, prefix)?;
    }
    Reader::new(schema).map_err(CmdError::text)?;
    definitions::define(engine, call, &Name::index(name), &body_of(schema));
    ok(call)
}

/// Starts the backfill of a newly defined index.
pub(crate) fn start(engine: &mut Engine, db: u16, name: &[u8], now_ms: u64) {
    State::with(engine, |state, engine| {
        if let Some(live) = state.indexes.get(db, name) {
            if live.index.schema().skip_initial_scan {
                live.skip_backfill();
            } else {
                // A new index has no saved graphs to wait for.
                live.restore(None);
                live.advance(engine, now_ms, &mut { FIRST_STEP_US });
            }
        }
    });
}

fn create(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (name, is_client) = (call.arg(1), call.mode != Mode::Apply);
    let definitions = Definitions::of(engine, call.db);
    if definitions.has(&Name::index(name)) {
        return Err(CmdError::Static("Index already exists"));
    }
    let schema = Schema::parse(&call.argv[2..]).map_err(refused)?;
    if is_client && schema.temporary.is_some() {
        check_temporary(engine, &schema)?;
    }
    if is_client && definitions.list(&Name::indexes()).count() >= INDEXES_MAX {
        let text = format!("ERR A database can have at most {INDEXES_MAX} indexes");
        return Err(CmdError::text(text));
    }
    store(engine, call, name, &schema)?;
    start(engine, call.db, name, call.now_ms);
    DONE
}

fn create_if_absent(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match Definitions::of(engine, call.db).has(&Name::index(call.arg(1))) {
        true => ok(call),
        false => create(engine, call),
    }
}

fn alter_with(engine: &mut Engine, call: &mut Call<'_>, if_absent: bool) -> CmdResult {
    // A definition may grow only about as large as one `FT.CREATE` could make it.
    const ALTERED_COPIES: usize = 64;
    let name = named_index(engine, call).ok_or(UNKNOWN)?;
    let body = Definitions::of(engine, call.db).get(&Name::index(&name));
    call.check_room(ALTERED_COPIES * body.map_or(0, <[u8]>::len))?;
    let mut schema = State::with(engine, |state, _| {
        live(&mut state.indexes, call.db, &name).map(|it| it.index.schema().clone())
    })?;
    if call.argv.len() == 4 {
        if !call.arg_is(2, "MAXMEMORY") {
            return Err(CmdError::wrong_arity("ft.alter"));
        }
        schema.set_max_memory(call.arg(3)).map_err(refused)?;
        return store(engine, call, &name, &schema);
    }
    // `SKIPINITIALSCAN` is accepted but ignored: new fields are always backfilled.
    let at = 2 + usize::from(call.arg_is(2, "SKIPINITIALSCAN"));
    if !call.arg_is(at, "SCHEMA") {
        return Err(CmdError::Static("ALTER must be followed by SCHEMA"));
    }
    if !call.arg_is(at + 1, "ADD") {
        return Err(CmdError::Static("Unknown action passed to ALTER SCHEMA"));
    }
    let args = call.argv.get(at + 2..).filter(|args| !args.is_empty());
    let args = args.ok_or(CmdError::Static("No fields provided"))?;
    if if_absent && schema.fields.iter().any(|field| field.path == args[0]) {
        return ok(call);
    }
    let added = schema.parse_fields(args).map_err(refused)?;
    schema.fields.extend(added);
    store(engine, call, &name, &schema)
}

/// Iterates over the names of an index's aliases, of its synonyms, and of the index itself.
fn names_of<'a>(definitions: Definitions<'a>, name: &'a [u8]) -> impl Iterator<Item = Name> {
    let (aliases, synonyms) = (Name::aliases(), Name::synonyms(name));
    let own = definitions.list(&aliases).filter(move |it| it.1 == name);
    let words = definitions.list(&synonyms);
    own.map(move |it| aliases.with(it.0))
        .chain(words.map(move |it| synonyms.with(it.0)))
        .chain([Name::index(name)])
}

/// Returns the memory needed to delete a key or a definition. Its name is copied to a list, to an
/// effect, to the log and to the links.
pub(super) fn deletion_bytes(name: &[u8]) -> usize {
    5 * (name.len() + 32)
}

/// Returns the memory that [`remove`] needs.
fn removal_bytes(engine: &Engine, db: u16, name: &[u8]) -> usize {
    let names = names_of(Definitions::of(engine, db), name);
    names.map(|it| deletion_bytes(it.as_bytes())).sum()
}

/// Returns whether there is enough memory for [`remove`].
pub(crate) fn can_remove(engine: &Engine, db: u16, name: &[u8]) -> bool {
    let room = engine.derived_memory().room();
    removal_bytes(engine, db, name) <= room.max(definitions::TRANSIENT_BYTES)
}

/// Removes an index with its aliases and synonyms.
pub(crate) fn remove(engine: &mut Engine, call: &mut Call<'_>, name: &[u8]) {
    let names: Vec<Name> = names_of(Definitions::of(engine, call.db), name).collect();
    for name in &names {
        definitions::remove(engine, call, name);
    }
    // Sync the state now, so that the index's cursors are closed before another index can reuse the
    // name.
    State::with(engine, |_, _| {});
}

/// Returns the keys to delete when an index is dropped together with its documents, up to a batch
/// of `limit`. The user must have access to all documents or, if it is nonzero, to those returned.
pub(crate) fn documents_of(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, CmdError> {
    require_index(engine, call, name)?;
    with_index(engine, call, name, |view, call| {
        // Refuse for a `SKIPINITIALSCAN` index. Once rebuilt, it may contain keys that existed
        // before it was created, and those must not be deleted.
        if view.index.schema().skip_initial_scan && call.mode != Mode::Apply {
            return Err(CmdError::Static(
                "ERR The documents of an index with SKIPINITIALSCAN cannot be deleted with it",
            ));
        }
        let keys = view.index.docs(DocId(0)).map(|doc| view.index.key(doc));
        let served = keys.filter(|key| view.engine().serves(key));
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for key in first_batch(served, limit) {
            bytes += deletion_bytes(key);
            definitions::check_transient(call, bytes)?;
            keys.push(key.to_vec());
        }
        if limit == 0 || !keys.iter().all(|key| view.engine().user_may_use(key)) {
            view.require_all_keys()?;
        }
        // Document ids differ between nodes, so sort by key for a deterministic order.
        keys.sort_unstable();
        Ok(keys)
    })
}

/// Returns how much of a batch a document takes.
pub(crate) fn batch_share(key: &[u8]) -> usize {
    1 + key.len() / DROPPED_KEY_BYTES
}

/// Iterates over `keys` until they fill a batch of `size`.
fn first_batch<'a>(
    mut keys: impl Iterator<Item = &'a [u8]>,
    mut size: usize,
) -> impl Iterator<Item = &'a [u8]> {
    std::iter::from_fn(move || {
        let key = (size > 0).then(|| keys.next())??;
        size = size.saturating_sub(batch_share(key));
        Some(key)
    })
}

/// Returns how many of the first documents fill a batch of `size`.
fn batch_len(index: &Index, size: usize) -> usize {
    first_batch(index.docs(DocId(0)).map(|doc| index.key(doc)), size).count()
}

/// If the command drops a large index with its documents and is certain to be permitted, returns
/// the next documents to delete ahead of it.
pub(crate) fn early_deletions(
    indexes: &mut Indexes,
    engine: &Engine,
    (spec, argv): Request<'_>,
    db: u16,
    now_ms: u64,
) -> Option<Vec<Vec<u8>>> {
    let name = deletes_documents(spec, argv).then(|| argv[1])?;
    let name = Definitions::of(engine, db).resolve(name)?;
    let live = indexes.get(db, &name)?;
    let has_begun = now_ms < live.drop_batches.valid_until_ms;
    let (schema, may_use) = (live.index.schema(), |key: &[u8]| engine.user_may_use(key));
    let is_due = live.index.len() > batch_len(&live.index, 2 * DROPPED_BATCH)
        && (has_begun || can_remove(engine, db, &name))
        && !schema.skip_initial_scan
        && schema.prefixes.iter().all(|it| allows_prefix(it, may_use))
        && !live.is_behind(now_ms)
        && live.advance(engine, live.settled_ms(now_ms), &mut { usize::MAX })
        && !live.is_over_limit()
        && !live.lacks_memory();
    let batch = is_due.then(|| live.drop_batches.next(live.index.len(), now_ms))?;
    (live.index.len() > batch_len(&live.index, batch.saturating_mul(2))).then(|| {
        // A hash with an expired field may no longer match the index's filter.
        let is_certain = |key: &[u8]| !live.due(now_ms).any(|it| **it == *key);
        let keys = live
            .index
            .docs(DocId(0))
            .take(batch_len(&live.index, batch))
            .map(|doc| live.index.key(doc));
        let keys = keys.filter(|key| engine.may_show(key) && is_certain(key));
        keys.map(<[u8]>::to_vec).collect()
    })
}

fn drop_with(engine: &mut Engine, call: &mut Call<'_>, with_documents: bool) -> CmdResult {
    let name = named_index(engine, call).ok_or(UNKNOWN_CAPITAL)?;
    require_index(engine, call, &name)?;
    let keys = match with_documents {
        true => documents_of(engine, call, &name, usize::MAX)?,
        false => Vec::new(),
    };
    let key_bytes: usize = keys.iter().map(|it| deletion_bytes(it)).sum();
    definitions::check_transient(call, key_bytes + removal_bytes(engine, call.db, &name))?;
    remove(engine, call, &name);
    for key in &keys {
        documents::delete(engine, call, key);
    }
    ok(call)
}

fn drop_index(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match call.argv.len() {
        2 => drop_with(engine, call, false),
        3 if call.arg_is(2, "DD") => drop_with(engine, call, true),
        3 if call.arg(2).is_empty() || call.arg_is(2, "_FORCEKEEPDOCS") => {
            drop_with(engine, call, false)
        }
        3 => Err(CmdError::SYNTAX),
        _ => Err(CmdError::wrong_arity("ft.dropindex")),
    }
}

/// `FT.DROP`, which unlike `FT.DROPINDEX` deletes documents by default. Clients send an empty
/// argument to mean "no option".
fn drop_old(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    match call.argv.len() {
        2 | 3 if call.arg(2).is_empty() => drop_with(engine, call, true),
        3 if call.arg_is(2, "KEEPDOCS") || call.arg_is(2, "_FORCEKEEPDOCS") => {
            drop_with(engine, call, false)
        }
        3 => Err(CmdError::SYNTAX),
        _ => Err(CmdError::wrong_arity("ft.drop")),
    }
}

fn if_present(
    engine: &mut Engine,
    call: &mut Call<'_>,
    run: holdfast_engine::CommandFn,
) -> CmdResult {
    match named_index(engine, call) {
        Some(_) => run(engine, call),
        None => ok(call),
    }
}

/// `FT._DEFINE`, the form in which every change to a definition is propagated.
fn define(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    require_prefix(engine, call, b"")?;
    if call.arg_is(1, "RESTORE") {
        return restore(engine, call);
    }
    let effect = call.argv.to_vec();
    apply_definition(engine, call, effect)?;
    ok(call)
}

/// Installs the definitions that `holdfast restore` sends. Replies with the number of existing
/// definitions that were kept unchanged. With `COMPARE`, changes nothing and replies with the
/// number of definitions that are identical on this node.
fn restore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (replaces, texts) = (call.arg_is(2, "REPLACE"), call.argv.get(3..));
    let compares = call.arg_is(2, "COMPARE");
    let texts = texts.filter(|_| replaces || compares || call.arg_is(2, "KEEP"));
    let parsed = texts.and_then(|all| all.iter().map(|it| Scoped::parse(it)).collect());
    let (parsed, mut kept): (Vec<Scoped<'_>>, _) = (parsed.ok_or(CmdError::SYNTAX)?, 0);
    // Skip version records: a cluster keeps its own definitions version.
    for text in parsed.iter().filter(|it| !Name::is_version(it.name)) {
        let name = Scoped::full_name(text.db, text.name);
        match engine.catalog.of(Kind::Search).get(&name) {
            found if compares => kept += i64::from(found == Some(&text.to_text()[..])),
            Some(_) if !replaces => kept += 1,
            _ => apply_definition(engine, call, Kind::Search.load(&text.to_text()).into())?,
        }
    }
    call.reply_int(kept);
    DONE
}

fn apply_definition(
    engine: &mut Engine,
    call: &mut Call<'_>,
    mut effect: Vec<&[u8]>,
) -> Result<(), CmdError> {
    // Use the canonical name, because the command may have been renamed.
    effect[0] = Kind::Search.flush()[0];
    let text = effect.get(3).and_then(|text| Scoped::parse(text));
    let new_index = text.and_then(|text| {
        let name = index_in(&text)?;
        let is_new = !Definitions::of(engine, text.db).has(&Name::index(name));
        (is_new && schema_in(text.body)?.skip_initial_scan).then_some((text.db, name))
    });
    if !definitions::apply(engine, call, &effect) {
        return Err(CmdError::SYNTAX);
    }
    // Only `SKIPINITIALSCAN` indexes start here. Others start in the next background step, so that
    // log replay does not build them.
    if let Some((db, name)) = new_index {
        start(engine, db, name, call.now_ms);
    }
    Ok(())
}

pub(crate) const CREATE_ARGS: &str = "index [ON=(HASH | JSON)<data-type>] [PREFIX={numprefixes:int prefix...}<prefixes>] \
     [FILTER=expression] [LANGUAGE=default-language] [LANGUAGE_FIELD=language-field] [SCORE=default-score:double] \
     [SCORE_FIELD=score-field] [PAYLOAD_FIELD=payload-field] [MAXTEXTFIELDS] [NOOFFSETS] [NOHL] [NOFIELDS] [NOFREQS] \
     [STOPWORDS={numstopwords:int stopword...}<stopwords>] [SKIPINITIALSCAN] [TEMPORARY=seconds:int] [MAXMEMORY=bytes:int] \
     [INDEXALL=(ENABLE | DISABLE)<index-all>] [PUNCTUATION=characters] [MINSTEMSIZE=length:int] \
     SCHEMA={field [AS=alias] (TEXT | TAG | NUMERIC | GEO | GEOSHAPE | VECTOR={(FLAT | HNSW)<algorithm> numoptions:int option...}<vector>)<field-type> \
     [SORTABLE] [NOINDEX]}<fields>...";
pub(crate) const ALTER_ARGS: &str = "index (MAXMEMORY=bytes:int | {[SKIPINITIALSCAN] SCHEMA ADD field \
     (TEXT | TAG | NUMERIC | GEO | GEOSHAPE | VECTOR)<field-type> [option...]}<fields>)<change>";
const PER_DOCUMENT: &str = "O(N) in the number of deleted documents";

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::write("ft.create", -5, create)
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args(CREATE_ARGS)
        .docs("1.0.0", "O(1)")
        .summary("Creates an index, and fills it in the background."),
    Row::write("ft._createifnx", -5, create_if_absent)
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args(CREATE_ARGS)
        .docs("1.0.0", "O(1)")
        .summary("Creates an index unless it exists."),
    Row::write("ft.alter", -4, |e, c| alter_with(e, c, false))
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args(ALTER_ARGS)
        .docs("1.0.0", "O(1)")
        .summary("Adds fields to an index, or changes its limit."),
    Row::write("ft._alterifnx", -4, |e, c| alter_with(e, c, true))
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args(ALTER_ARGS)
        .docs("1.0.0", "O(1)")
        .summary("Adds fields to an index unless the first one already exists."),
    Row::write("ft.dropindex", -2, drop_index)
        .module_data(&Role::DropIndex)
        .keys(DELETES_DOCUMENTS)
        .args("index [DD]")
        .docs("1.0.0", PER_DOCUMENT)
        .summary("Drops an index, and with DD its documents."),
    Row::write("ft._dropindexifx", -2, |e, c| if_present(e, c, drop_index))
        .module_data(&Role::DropIndex)
        .keys(DELETES_DOCUMENTS)
        .args("index [DD]")
        .docs("1.0.0", PER_DOCUMENT)
        .summary("Drops an index if it exists."),
    Row::write("ft.drop", -2, drop_old)
        .module_data(&Role::DropOld)
        .keys(DELETES_DOCUMENTS)
        .args("index [KEEPDOCS]")
        .docs("1.0.0", PER_DOCUMENT)
        .summary("Drops an index and its documents."),
    Row::write("ft._dropifx", -2, |e, c| if_present(e, c, drop_old))
        .module_data(&Role::DropOld)
        .keys(DELETES_DOCUMENTS)
        .args("index [KEEPDOCS]")
        .docs("1.0.0", PER_DOCUMENT)
        .summary("Drops an index that exists, and its documents."),
    Row::write("ft._define", -2, define)
        .acl("admin dangerous")
        .keys(READS_DOCUMENTS)
        .args(
            "(LOAD={REPLACE definition}<load> | DELETE=name | FLUSH | \
             RESTORE={(KEEP | REPLACE | COMPARE)<conflict> definition...}<restore>)<change>",
        )
        .docs("1.0.0", "O(1)")
        .summary("Applies a definition change from a log or a primary.")
        .syscmd(),
]);
