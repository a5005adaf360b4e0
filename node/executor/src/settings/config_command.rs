//! The `CONFIG` command and its subcommands.

use super::certificates::{self, LDAP, Loaded, TLS};
use super::changes::change_settings;
use super::file_io::{Batch, Reads, Target, Write};
use super::file_waits::write_and_reply;
use super::files::{Files, note_rewritten_file};
use super::passwords::credentials_to_write;
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::control::ToControl;
use crate::executor::Executor;
use crate::replication::role::{primary_endpoint, role_name};
use crate::rows::*;
use crate::settings::{Verb, values_of};
use crate::texts::LOADING;
use crate::{persistence, replication};
use holdfast_config::{
    Config, DIRECTIVES, Directive, HIDDEN, IMMUTABLE, Kind, MULTI, PROTECTED, SENSITIVE, SetError,
};
use holdfast_resp::{Proto, ReplyWriter, write};
use std::io;

const LOCALE: &str = "locale-collate";

/// Returns the primary of this cluster node as `"host port"`, or an empty string if there is none.
fn primary_address(ex: &Executor) -> String {
    let place = match ex.upstream.primary() {
        Some(up) => Some((up.host.clone(), up.port)),
        None if role_name(ex) == "slave" => primary_endpoint(ex),
        None => None,
    };
    place.map_or(String::new(), |(host, port)| format!("{host} {port}"))
}

fn config_get(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let mut found = ex.core.config.matching(&argv[2..]);
    for (name, value) in &mut found {
        match name.as_str() {
            "dir" => *value = ex.core.config.dir().to_string_lossy().into_owned(),
            // In a cluster, the primary comes from the cluster state and cannot be set in the
            // config file.
            "replicaof" | "slaveof" if ex.core.settings.mode.has_bus() => {
                *value = primary_address(ex)
            }
            _ => {}
        }
    }
    reply_bounded(ex, id, |_, out, proto| {
        out.map(proto, found.len());
        for (name, value) in found {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
    });
}

fn config_info(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let found = ex.core.config.matching(&argv[2..]);
    reply_bounded(ex, id, |_, out, proto| {
        out.array(found.len());
        for (name, _) in &found {
            let at = holdfast_config::lookup(name).expect("a matching name is in the table");
            describe(out, proto, name, &DIRECTIVES[at]);
        }
    });
}

/// Writes the `CONFIG INFO` entry for a directive's name or alias.
fn describe(out: &mut ReplyWriter<'_>, proto: Proto, name: &str, directive: &Directive) {
    const FLAGS: [(u8, &str); 5] = [
        (IMMUTABLE, "immutable"),
        (SENSITIVE, "sensitive"),
        (MULTI, "multi-arg"),
        (HIDDEN, "hidden"),
        (PROTECTED, "protected"),
    ];
    let range = |min: i64, max: i128| ("numeric", "range", vec![min.to_string(), max.to_string()]);
    let (kind, field, values) = match directive.kind {
        Kind::Bool => ("bool", "", Vec::new()),
        Kind::Str => ("string", "", Vec::new()),
        Kind::Enum(names) | Kind::Flags(names) => {
            let names = names.iter().map(|it| it.to_string());
            ("enum", "values", names.collect())
        }
        Kind::Int { min, max } => range(min, max.into()),
        Kind::Memory { min, max } => range(min, max.into()),
        Kind::Octal { max } => range(0, max.into()),
        // Valkey stores a percentage as a negative number.
        Kind::MemoryOrPercent => range(-100, i64::MAX.into()),
        Kind::MemoryLimit => range(0, u64::MAX.into()),
        Kind::Words | Kind::Save | Kind::OutputLimits | Kind::EventClasses | Kind::Percentiles => {
            ("special", "", Vec::new())
        }
    };
    let flags = FLAGS.iter().filter(|it| directive.flags & it.0 != 0);
    let mut flags = Vec::from_iter(flags.map(|it| it.1));
    let mut alias = directive.alias;
    if name == alias {
        alias = directive.name;
        flags.push("alias");
    }
    let optional = usize::from(!alias.is_empty()) + usize::from(!field.is_empty());
    out.map(proto, 3 + optional);
    for word in ["name", name, "type", kind, "flags"] {
        out.bulk(word.as_bytes());
    }
    out.array(flags.len());
    flags.iter().for_each(|it| out.bulk(it.as_bytes()));
    if !alias.is_empty() {
        out.bulk(b"alias");
        out.bulk(alias.as_bytes());
    }
    if !field.is_empty() {
        out.bulk(field.as_bytes());
        out.array(values.len());
        values.iter().for_each(|it| out.bulk(it.as_bytes()));
    }
}

fn config_set(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !argv.len().is_multiple_of(2) {
        return ex.core.reply_error(id, "ERR syntax error");
    }
    change_settings(ex, id, Verb::SetConfig, argv);
}

/// Returns the names and values in a `CONFIG SET`.
pub(super) fn pairs_of<'a>(argv: &[&'a [u8]]) -> Result<Vec<(&'a str, &'a str)>, String> {
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    for pair in argv[2..].as_chunks::<2>().0 {
        let (Ok(name), Ok(value)) = (std::str::from_utf8(pair[0]), std::str::from_utf8(pair[1]))
        else {
            let name = String::from_utf8_lossy(pair[0]);
            let text = format!(
                "ERR CONFIG SET failed (possibly related to argument '{name}') - the value must \
                 be valid UTF-8"
            );
            return Err(text);
        };
        pairs.push((name, value));
    }
    Ok(pairs)
}

pub(super) fn may_set_protected(core: &Core, id: ConnId) -> bool {
    // A loopback client of a proxy is not on this machine.
    let local = core.conns[id].info.is_local() && !core.conns[id].is_forwarded_client();
    core.settings.protected_configs.permits(local)
}

/// Executes `CONFIG SET` on this node.
pub(crate) fn set_for_client(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> Result<(), String> {
    let pairs = pairs_of(argv)?;
    if ex.persist.is_loading() && names_fixed(argv) {
        return Err(LOADING.into());
    }
    for id in pairs
        .iter()
        .filter_map(|(name, _)| holdfast_config::lookup(name))
    {
        let name = DIRECTIVES[id].name;
        let saved = ex.reporting.saved_values.entry(name);
        saved.or_insert_with(|| ex.core.config.get(name).to_owned());
    }
    set_directives(ex, &pairs, Some(id))
}

/// Puts all of `pairs` into effect, or none. `client` is `None` for a replicated change.
pub(crate) fn set_directives(
    ex: &mut Executor,
    pairs: &[(&str, &str)],
    client: Option<ConnId>,
) -> Result<(), String> {
    let mut new = ex.core.config.clone();
    match set_checked(ex, &mut new, pairs, client) {
        Ok(names) => {
            if names.contains(&LOCALE) {
                ex.core.host.use_locale(new.get(LOCALE));
            }
            ex.core.config = new;
            ex.apply_config();
            ex.access.take_settings(&ex.core, &names);
            persistence::take_aof_settings(ex, &names);
            ex.core.host.configure_log(&ex.core.config);
            for text in names.iter().filter_map(|n| ex.core.config.idle_warning(n)) {
                tracing::warn!("{text}");
            }
            let changed: Vec<(&'static str, String)> = names
                .into_iter()
                .map(|n| (n, ex.core.config.get(n).to_string()))
                .collect();
            ex.core
                .for_driver
                .config_changed
                .extend(changed.iter().map(|(n, _)| *n));
            ex.core.control.send(ToControl::Config(changed));
            Ok(())
        }
        Err(e) => {
            // Restore the OOM score: `oom-score-adj` may have been applied before another directive
            // was rejected.
            replication::show_role(ex);
            Err(e.to_string())
        }
    }
}

/// Applies `pairs` to `new` and checks that the host can run with the result. Returns the names of
/// the directives that were set.
fn set_checked(
    ex: &mut Executor,
    new: &mut Config,
    pairs: &[(&str, &str)],
    client: Option<ConnId>,
) -> Result<Vec<&'static str>, SetError> {
    let protected = client.is_some_and(|id| may_set_protected(&ex.core, id));
    let names = new.set_all(pairs, protected)?;
    // Reload even if no value changed. This is how operators load new certificates from the same
    // paths.
    let Loaded {
        directory,
        tls,
        addresses,
        dir_error,
    } = certificates::take(ex, client, new, &names)?;
    if let Some(install) = addresses {
        install();
    }
    let set = match ex.core.host.can_listen(&ex.core.config, new) {
        Ok(()) => Ok(names),
        Err((name, reason)) => Err(SetError::Refused {
            name: name.to_string(),
            reason: reason.to_string(),
        }),
    };
    let set = set.and_then(|names| match dir_error {
        Some(reason) => Err(SetError::Refused {
            name: "dir".into(),
            reason,
        }),
        None => Ok(names),
    });
    let set = set.and_then(|names| {
        // As at startup, refuse a directive that is meant to protect data but has no effect under
        // `durability quorum`.
        let before = ex.core.config.idle_guards();
        let mut idle = new.idle_guards().into_iter();
        match idle.find(|guard| !before.contains(guard)) {
            Some((name, reason)) => Err(SetError::Refused {
                name: name.into(),
                reason: reason.into(),
            }),
            None => Ok(names),
        }
    });
    let set = set.and_then(|names| {
        let wanted = new.size("maxclients") as u64;
        if !names.contains(&"maxclients") {
            return Ok(names);
        }
        match ex.core.host.allow_clients(wanted) {
            possible if possible < wanted => Err(SetError::Refused {
                name: "maxclients".into(),
                reason: format!(
                    "The operating system is not able to handle the specified number of clients, \
                     try with {possible}"
                ),
            }),
            _ => Ok(names),
        }
    });
    let set = set.and_then(|names| {
        if names.contains(&LOCALE) && !ex.core.host.has_locale(new.get(LOCALE)) {
            return Err(SetError::Refused {
                name: LOCALE.into(),
                reason: "Invalid locale name".into(),
            });
        }
        Ok(names)
    });
    let names = set?;
    if client.is_some() {
        crate::memory::footprint::check_switch(ex, new, &names)?;
    }
    let refusal = |prefix: &str, reason: String| {
        let name = names.iter().find(|name| name.starts_with(prefix));
        let name = name.unwrap_or(&prefix).to_string();
        SetError::Refused { name, reason }
    };
    let directory = directory.transpose().map_err(|it| refusal(LDAP, it))?;
    // The remaining steps come last because they take effect immediately.
    if names.iter().any(|name| name.starts_with("oom-score-adj")) {
        let set = ex.core.host.set_oom_score(new, role_name(ex) == "slave");
        let reason = "Failed to set current oom_score_adj. Check server logs.";
        set.map_err(|_| refusal("oom-score-adj", reason.into()))?;
    }
    if let Some(tls) = tls {
        ex.reporting.tls_error = tls.map(|install| install()).err();
        if let Some(reason) = &ex.reporting.tls_error {
            tracing::warn!("{reason}");
            let reason = "Unable to update TLS configuration. Check server logs.";
            return Err(refusal(TLS, reason.into()));
        }
    }
    if let Some(directory) = directory {
        ex.access.set_directory(directory);
    }
    Ok(names)
}

fn config_resetstat(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.core.engine.reset_stats();
    ex.core.stats.reset();
    if let Some(store) = ex.core.tier.store() {
        store.reset_stats();
    }
    ex.core.observer.reset_slots();
    ex.core.shard.commits.reset();
    ex.replicas.reset_stats();
    if ex.core.settings.mode.has_bus() {
        ex.core.control.send(ToControl::ResetStats);
    }
    write::ok(ex.core.out(id));
}

/// Returns the new text of the config file. If `all` is set, directives at their default value are
/// written too.
fn compose_file(ex: &mut Executor, all: bool) -> Result<Write, String> {
    let old = ex.shared_settings.io.contents.main(&ex.core)?;
    let before = ex.shared_settings.read_files(&ex.core);
    let (config, users) = credentials_to_write(ex, &old, before.as_ref());
    Ok(Write {
        text: config.rewritten(&old, all, &users).into_bytes(),
        config: ex.core.config.clone(),
        values: values_of(&ex.core.config, &ex.access.users),
        base: None,
    })
}

/// Rewrites the config file for `DEBUG`, which blocks the executor.
///
/// # Errors
/// Fails if there is no config file, if it cannot be read or written, or if it would get a draft.
pub(crate) fn rewrite_file(ex: &mut Executor, all: bool) -> io::Result<()> {
    if !ex.shared_settings.drafts.is_empty() {
        return Err(io::Error::other(
            "A change of users or settings is not committed yet",
        ));
    }
    let reads = Reads::for_rewrite(ex);
    let [read, mut write] = [(); 2].map(|()| Batch {
        reads,
        ..Batch::default()
    });
    read.run_here(ex);
    let new = compose_file(ex, all).map_err(io::Error::other)?;
    write.writes.insert(Target::Main, new);
    write.run_here(ex).into_values().collect()
}

/// Records that the config file has been written. Directives may have changed again meanwhile.
pub(super) fn note_rewritten(ex: &mut Executor, write: &Write, before: Option<&Files>) {
    ex.core.config.note_file_of(write.config.clone());
    ex.reporting.saved_values.retain(|name, saved| {
        // The command line overrides the file at the next start.
        let args = ex.core.config.command_line().iter();
        let mut ids = args.filter_map(|it| holdfast_config::lookup(it.strip_prefix("--")?));
        if ids.any(|id| holdfast_config::DIRECTIVES[id].name == *name) {
            return true;
        }
        write.config.get(name).clone_into(saved);
        saved != ex.core.config.get(name)
    });
    note_rewritten_file(ex, &write.values, before);
}

/// Logs a failure of `CONFIG REWRITE`, and returns its error reply.
pub(super) fn rewrite_error(reason: &str) -> String {
    tracing::warn!("CONFIG REWRITE failed: {reason}");
    format!("ERR Rewriting config file: {reason}")
}

fn config_rewrite(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if ex.core.config.file().is_none() {
        return ex
            .core
            .reply_error(id, "ERR The server is running without a config file");
    }
    match ex.with_drafts(|ex| compose_file(ex, false)) {
        Ok(write) => write_and_reply(ex, id, Target::Main, write),
        Err(reason) => ex.core.reply_error(id, &rewrite_error(&reason)),
    }
}

fn sets_shared_directives(argv: &[&[u8]]) -> bool {
    !super::shared_directives(argv).is_empty()
}

fn sensitive_values(argv: &[&[u8]]) -> Vec<usize> {
    let names = (2..argv.len()).step_by(2);
    let sensitive = names.filter(|at| holdfast_config::is_sensitive(argv[*at]));
    sensitive.map(|at| at + 1).collect()
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("config", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("2.0.0", "")
        .summary("Reads and changes the configuration.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("get", -3, config_get)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("parameter...")
        .docs("2.0.0", "O(N)")
        .summary("Reads directives."),
    Row::command("info", -3, config_info)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("pattern...")
        .docs("9.2.0", "O(N)")
        .summary("Describes the types, flags and valid values of directives."),
    Row::command("set", -4, config_set)
        .policy(
            Runs::ReplicatedIf(sets_shared_directives),
            AtProxy::AllShards(Merge::Same),
            Repeat::Never,
        )
        .flags("admin noscript loading stale")
        .secrets(sensitive_values)
        .args("{parameter value}<data>...")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.0.0", "O(N)")
        .summary("Changes directives."),
    Row::command("resetstat", 2, config_resetstat)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Never)
        .flags("admin noscript loading stale")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.0.0", "O(1)")
        .summary("Resets the statistics reported by INFO."),
    Row::command("rewrite", 2, config_rewrite)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Safe)
        .flags("admin noscript loading stale")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.8.0", "O(1)")
        .summary("Writes the current configuration to the configuration file."),
    Row::help("5.0.0", help).policy(Runs::Local, AtProxy::Forward, Repeat::Safe),
]);

/// Returns whether a `CONFIG SET` names a directive that must not change while a file is loading.
pub(crate) fn names_fixed(argv: &[&[u8]]) -> bool {
    let fixed = ["dir", "appendonly", "repl-diskless-load"];
    let mut names = argv.iter().skip(2).step_by(2);
    names.any(|name| {
        fixed
            .iter()
            .any(|fixed| name.eq_ignore_ascii_case(fixed.as_bytes()))
    })
}
