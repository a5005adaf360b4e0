//! The interface through which scripts call into the server.

use crate::acl::refusal::{Caller, Refusal};
use crate::connection::{Close, ConnId, State};
use crate::core::input_limits::cannot_parse;
use crate::executor::Executor;
use crate::memory::margin;
use crate::scripts::running::write_lines;
use crate::scripts::shard_scope::misses_shards;
use crate::scripts::{Run, Scripts};
use crate::table::Entry;
use crate::texts::unsupported_command;
use holdfast_engine::{CmdError, Flags, Sinks};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Limits, Parse, Proto, RequestParser};
use holdfast_script::{Called, Interrupt, LogLevel, Server};

/// A script's access to the server.
pub(crate) struct Access<'a> {
    pub(crate) ex: &'a mut Executor,
    pub(crate) run: &'a mut Run,
}

/// Maximum length of one argument of a debugger command.
const DEBUG_BYTES_MAX: usize = 1 << 20;

impl Access<'_> {
    /// Checks whether the script may execute a command.
    fn check_command(&mut self, entry: &'static Entry, argv: &[&[u8]]) -> Result<(), Box<Refusal>> {
        let (ex, run) = (&mut *self.ex, &mut *self.run);
        let id = ConnId::SCRIPT;
        let is_read_only = run.is_read_only;
        ex.permits(Caller::Script { is_read_only }, id, entry, argv)?;
        if cannot_parse(&ex.core, entry, argv) {
            return Err(Box::new(Refusal::State(CmdError::NO_MEMORY_TEXT)));
        }
        let flags = entry.spec.flags;
        // Check the server's state, such as `OOM`, only before the script's first write. After
        // that, the script is stopped midway only to save the process.
        if !run.has_written {
            if flags.has(Flags::DENYOOM) && !ex.core.is_executing_transaction() {
                ex.memory.headroom.check_before_unit(&ex.core);
            }
            let denied = match run.allows_oom {
                true => Flags::WRITE,
                false => Flags::WRITE.and(Flags::DENYOOM),
            };
            let has = |flag| flags.has(flag) && denied.has(flag);
            if let Some(text) = ex.cannot_take(true, false, has) {
                return Err(Box::new(Refusal::State(text)));
            }
            // Even if this write only deletes, a later one may add data.
            let may_grow = entry.may_grow || flags.has(Flags::WRITE) && !run.allows_oom;
            if may_grow && margin::is_short(&ex.core) {
                return Err(Box::new(Refusal::State(CmdError::NO_MEMORY_TEXT)));
            }
        } else if margin::stops_script(&ex.core, entry) {
            return Err(Box::new(Refusal::State(CmdError::NO_MEMORY_TEXT)));
        }
        ex.scripts.has_written = run.has_written;
        if !ex.core.is_alone() {
            if misses_shards(&ex.core, run.caller, entry, argv) {
                return Err(Box::new(Refusal::NotServed(format!(
                    "'{}' would cover only one shard of the cluster if a script called it",
                    entry.full_name
                ))));
            }
            let routing = ex.core.shard.routing.clone();
            let slot = ex
                .place(routing.as_deref(), id, entry, argv)
                .map_err(|elsewhere| Refusal::of_script(elsewhere, &entry.full_name))?;
            if let Some(slot) = slot.filter(|_| !run.crosses_slots)
                && *run.slot.get_or_insert(slot) != slot
            {
                return Err(Box::new(Refusal::OtherSlot));
            }
        }
        run.has_written |= flags.has(Flags::WRITE);
        Ok(())
    }
}

impl Server for Access<'_> {
    fn call(
        &mut self,
        argv: &[&[u8]],
        call: holdfast_script::Call,
        reply: &mut Vec<u8>,
    ) -> Result<Called, String> {
        let table = self.ex.core.table;
        let found = table.find(argv);
        let checked = match found {
            Some(entry) if !entry.subs.is_empty() && argv.len() > 1 => {
                let (name, sub) = (&entry.full_name, excerpt(argv[1]));
                let upper = name.to_ascii_uppercase();
                Err(format!(
                    "-ERR unknown subcommand '{sub}'. Try {upper} HELP."
                ))
            }
            Some(entry) => match self.check_command(entry, argv) {
                Ok(()) => Ok(entry),
                Err(refusal) => Err(self.ex.core.worded(&refusal.for_script()).into_owned()),
            },
            None => Err(
                match argv.first().and_then(|name| unsupported_command(name)) {
                    Some(text) => format!("-{text}"),
                    None => "Unknown command called from script".into(),
                },
            ),
        };
        let ex = &mut *self.ex;
        let entry = checked.inspect_err(|text| {
            let code = text
                .strip_prefix('-')
                .map_or("ERR", |text| text.split(' ').next().unwrap_or_default());
            ex.core.stats.count_error(code);
            if let Some(entry) = found {
                ex.core.stats.reject(entry.id);
            }
        })?;
        if entry.spec.flags.has(Flags::READONLY)
            && let Some(reads) =
                (ex.core.conns.get_mut(self.run.caller)).and_then(|c| c.script_reads())
        {
            // The error can be ignored: the command refuses arguments that match no key spec.
            let _ = entry.spec.each_key(argv, &mut |i, _| {
                if let Some(key) = argv.get(i) {
                    reads.on_read(key);
                }
            });
        }
        let c = ex.core.conns.script();
        c.proto = match call.resp3 {
            true => Proto::Resp3,
            false => Proto::Resp2,
        };
        std::mem::swap(&mut c.out.buf, reply);
        let outer = ex.core.current.set_within(true);
        // Apply the script's `redis.set_repl` choice. Under `durability quorum` it is ignored,
        // because the Raft log must contain every write.
        if !ex.core.shard.gated {
            ex.core.fx.set_sinks(Sinks {
                file: call.to_file,
                replicas: call.to_replicas,
            });
        }
        ex.core.engine.set_in_script(true);
        ex.run(ConnId::SCRIPT, entry, argv, false);
        ex.core.engine.set_in_script(false);
        ex.core.fx.set_sinks(Sinks::ALL);
        ex.core.current.set_within(outer);
        std::mem::swap(&mut ex.core.conns.script().out.buf, reply);
        if ex.core.tracking {
            ex.pubsub.deliver_events(&mut ex.core, &mut ex.forwarding);
        }
        Ok(match ex.core.conns.script().state {
            State::Deferred(_) => Called::Pending,
            _ => Called::Answered,
        })
    }

    fn answer(&mut self, reply: &mut Vec<u8>) -> bool {
        let c = self.ex.core.conns.script();
        let is_there = matches!(c.state, State::Ready);
        if is_there {
            reply.append(&mut c.out.buf);
        }
        is_there
    }

    fn show(&mut self, lines: Vec<Vec<u8>>) {
        let mut bytes = Vec::new();
        write_lines(&lines, &mut bytes);
        let id = self.run.caller;
        self.ex.core.append_free(id, &bytes);
        // Debugger output is not part of the script's reply.
        if let Some(c) = self.ex.core.conns.get(id) {
            self.ex.core.current.set_reply_start(c.out.buf.len());
        }
    }

    fn next_command(&mut self) -> Option<Vec<Vec<u8>>> {
        self.run.awaits = None;
        let gone = Some(Vec::new());
        let Some(c) = self.ex.core.conns.get_mut(self.run.caller) else {
            return gone;
        };
        if c.close != Close::Open || c.input.is_over() || self.run.is_caller_gone {
            return gone;
        }
        let limits = Limits {
            bulk_bytes_max: DEBUG_BYTES_MAX,
            authenticated: true,
        };
        let mut parser = RequestParser::new();
        match parser.parse(c.input.bytes(), &limits) {
            Ok(Parse::Command { consumed }) => {
                let words = (0..parser.argc()).map(|i| parser.span(c.input.bytes(), i).to_vec());
                let words = words.collect();
                c.input.consume(consumed);
                Some(words)
            }
            Ok(Parse::Empty { consumed }) => {
                c.input.consume(consumed);
                self.run.awaits = Some(c.input.bytes().len());
                None
            }
            Ok(Parse::Incomplete { .. }) => {
                self.run.awaits = Some(c.input.bytes().len());
                None
            }
            Err(_) => gone,
        }
    }

    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool> {
        let table = self.ex.core.table;
        let entry = table.find(argv)?;
        if !entry.subs.is_empty() && argv.len() > 1 {
            return None;
        }
        let (core, access) = (&self.ex.core, &self.ex.access);
        Some(access.would_permit(core, ConnId::SCRIPT, entry, argv))
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        Scripts::log(level, text);
    }

    fn clock(&mut self) -> f64 {
        self.ex.core.host.thread_cpu_us() as f64 / 1e6
    }

    fn interrupt(&mut self) -> Interrupt {
        self.run.interrupt(self.ex)
    }
}
