//! `FT.CONFIG`: query settings. They are local to one node, and last until it restarts or the
//! corresponding configuration directive changes.

use holdfast_engine::policy::{AtProxy, Repeat, Runs};
use holdfast_engine::rows::Row;
use holdfast_engine::{
    Call, CmdError, CmdResult, Command, DONE, Engine, EngineConfig, SEARCH_DIRECTIVES,
};
use holdfast_index::Scorer;
use holdfast_resp::{Proto, parse_i64};

use crate::rows::SEARCH;
use crate::state::State;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// 0 if unset, which means dialect 1 with a fallback to dialect 2 for queries with `PARAMS`.
    pub default_dialect: u64,
    pub default_scorer: Scorer,
    pub max_search_results: u64,
    pub max_aggregate_results: u64,
    pub max_expansions: u64,
    pub min_prefix: u64,
    pub cursor_max_idle_ms: u64,
    /// The timeout for queries without `TIMEOUT`; 0 disables it.
    pub timeout_ms: u64,
    /// Whether `FT.PROFILE` reports the time of each iterator.
    pub profiles_times: bool,
    /// The directive values that were last applied.
    configured: [Option<i64>; SEARCH_DIRECTIVES.len()],
}

impl Settings {
    /// Applies the configuration directives that have changed since the last call.
    pub fn follow(&mut self, config: &EngineConfig) {
        self.default_scorer = Scorer::parse(config.search_scorer.as_bytes()).unwrap_or_default();
        for (at, number) in config.search.into_iter().flatten().enumerate() {
            if self.configured[at].replace(number) != Some(number)
                && let Some(setting) = SETTINGS
                    .iter()
                    .find(|it| it.name == SEARCH_DIRECTIVES[at].1)
            {
                *(setting.value)(self) = u64::try_from(number).unwrap_or(UNLIMITED);
            }
        }
    }
}

/// No limit. Users set this as -1.
const UNLIMITED: u64 = u64::MAX;

impl Default for Settings {
    fn default() -> Self {
        Settings {
            default_dialect: 0,
            default_scorer: Scorer::default(),
            max_search_results: 1_000_000,
            max_aggregate_results: UNLIMITED,
            max_expansions: 100_000,
            min_prefix: 2,
            cursor_max_idle_ms: 300_000,
            timeout_ms: 0,
            profiles_times: true,
            configured: Default::default(),
        }
    }
}

struct Setting {
    name: &'static str,
    help: &'static str,
    range: (i64, i64),
    value: fn(&mut Settings) -> &mut u64,
}

const EXPANSIONS: Setting = Setting {
    name: "MAXEXPANSIONS",
    help: "Maximum number of words that a prefix, pattern or fuzzy word may match",
    range: (1, i64::MAX),
    value: |it| &mut it.max_expansions,
};

const SETTINGS: &[Setting] = &[
    Setting {
        name: "CURSOR_MAX_IDLE",
        help: "Milliseconds after which an unused cursor is deleted",
        range: (1, u32::MAX as i64),
        value: |it| &mut it.cursor_max_idle_ms,
    },
    Setting {
        name: "DEFAULT_DIALECT",
        help: "The dialect of queries without DIALECT",
        range: (1, 4),
        value: |it| &mut it.default_dialect,
    },
    Setting {
        name: "MAXAGGREGATERESULTS",
        help: "Maximum number of rows that FT.AGGREGATE can return",
        range: (-1, i64::MAX),
        value: |it| &mut it.max_aggregate_results,
    },
    EXPANSIONS,
    Setting {
        name: "MAXPREFIXEXPANSIONS",
        ..EXPANSIONS
    },
    Setting {
        name: "MAXSEARCHRESULTS",
        help: "Maximum number of documents that FT.SEARCH can return",
        range: (-1, i64::MAX),
        value: |it| &mut it.max_search_results,
    },
    Setting {
        name: "MINPREFIX",
        help: "The length of the shortest prefix that matches anything",
        range: (1, u32::MAX as i64),
        value: |it| &mut it.min_prefix,
    },
    Setting {
        name: "TIMEOUT",
        help: "Milliseconds after which a query fails; 0 for no limit",
        range: (0, i64::MAX),
        value: |it| &mut it.timeout_ms,
    },
];

/// RediSearch options that tune its garbage collector and iterators. They do not affect query
/// results, so they are accepted and ignored.
const WITHOUT_EFFECT: [&str; 6] = [
    "FORKGC_SLEEP_BEFORE_EXIT",
    "FORK_GC_CLEAN_THRESHOLD",
    "FORK_GC_RETRY_INTERVAL",
    "FORK_GC_RUN_INTERVAL",
    "GCSCANSIZE",
    "UNION_ITERATOR_HEAP",
];

const MALFORMED: CmdError = CmdError::Static("Could not convert argument to expected type");

fn set(settings: &mut Settings, call: &mut Call<'_>) -> CmdResult {
    match call.argv.len() {
        ..4 => return Err(CmdError::wrong_arity("ft.config")),
        4 => {}
        _ => return Err(CmdError::Static("EXCESSARGS")),
    }
    match SETTINGS.iter().find(|it| call.arg_is(2, it.name)) {
        Some(setting) => set_number(settings, setting, call.arg(3))?,
        None => set_other(settings, call)?,
    }
    call.reply_ok();
    DONE
}

fn set_other(settings: &mut Settings, call: &Call<'_>) -> Result<(), CmdError> {
    let is = |name, value| call.arg_is(2, name) && call.arg_is(3, value);
    match () {
        () if is("_PRINT_PROFILE_CLOCK", "true") => settings.profiles_times = true,
        () if is("_PRINT_PROFILE_CLOCK", "false") => settings.profiles_times = false,
        () if is("ON_TIMEOUT", "FAIL") => {}
        () if call.arg_is(2, "ON_TIMEOUT") => {
            return Err(CmdError::Static(
                "Invalid ON_TIMEOUT value: only FAIL is supported",
            ));
        }
        () if WITHOUT_EFFECT.iter().any(|name| call.arg_is(2, name)) => {
            parse_i64(call.arg(3)).ok_or(MALFORMED)?;
        }
        () => return Err(CmdError::Static("Invalid option")),
    }
    Ok(())
}

fn set_number(settings: &mut Settings, setting: &Setting, text: &[u8]) -> Result<(), CmdError> {
    let number = parse_i64(text).ok_or(MALFORMED)?;
    if !(setting.range.0..=setting.range.1).contains(&number) {
        return Err(CmdError::Static("Value is outside acceptable bounds"));
    }
    *(setting.value)(settings) = u64::try_from(number).unwrap_or(UNLIMITED);
    Ok(())
}

fn show(settings: &mut Settings, call: &mut Call<'_>, with_help: bool) -> CmdResult {
    let is_wanted = |it: &&Setting| call.arg(2) == b"*" || call.arg_is(2, it.name);
    let wanted: Vec<&Setting> = SETTINGS.iter().filter(is_wanted).collect();
    let is_map = call.proto == Proto::Resp3;
    match is_map {
        true => call.reply_map(wanted.len()),
        false => call.reply_array(wanted.len()),
    }
    for setting in wanted {
        if !is_map {
            call.reply_array(if with_help { 5 } else { 2 });
        }
        call.reply_simple(setting.name);
        if with_help {
            if is_map {
                call.reply_map(2);
            }
            for word in ["Description", setting.help, "Value"] {
                call.reply_simple(word);
            }
        }
        match *(setting.value)(settings) {
            UNLIMITED => call.reply_bulk(b"unlimited"),
            number => call.reply_bulk_int((number as i64).max(setting.range.0)),
        }
    }
    DONE
}

fn config(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    State::with(engine, |state, _| match call {
        _ if call.arg_is(1, "SET") => set(&mut state.settings, call),
        _ if call.arg_is(1, "GET") => show(&mut state.settings, call, false),
        _ if call.arg_is(1, "HELP") => show(&mut state.settings, call, true),
        _ => Err(CmdError::Static("No such configuration action")),
    })
}

fn repeat_config(argv: &[&[u8]]) -> Repeat {
    match argv.get(1) {
        Some(action) if action.eq_ignore_ascii_case(b"set") => Repeat::Never,
        _ => Repeat::Safe,
    }
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([Row::command("ft.config", -3, config)
    .policy(
        Runs::Primary,
        AtProxy::Forward,
        Repeat::Depends(repeat_config),
    )
    .flags("admin")
    .args("(GET=option | HELP=option | SET={option value}<setting>)<action>")
    .docs("1.0.0", "O(1)")
    .summary("Shows or changes settings for queries.")]);
