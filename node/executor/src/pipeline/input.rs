//! Connection input: accepting and closing connections, and parsing and executing their commands.

use crate::acl::Access;
use crate::blocking::BlockedClients;
use crate::connection::batch::Batch;
use crate::connection::batch::Read;
use crate::connection::large_argument::LargeArgument;
use crate::connection::load::SMALL_BYTES;
use crate::connection::output::FREE;
use crate::connection::{AcceptInfo, Close, ConnId, Connection, State, Wait};
use crate::core::Core;
use crate::core::describe::client_for_log;
use crate::executor::Executor;
use crate::pipeline::parse_ahead::{
    AHEAD_MAX, Ahead, Begun, GROUP_MAX, GROUP_READS_MAX, Group, Keys, Parsed, STEPS, Share, before,
};
use crate::scripts::running::on_script_reply;
use crate::{acl, clients, durability, forwarding, migration, transactions};
use holdfast_acl::UserId;
use holdfast_engine::Prefetch;
use holdfast_resp::{Limits, Parse, RequestParser, write};
use smallvec::SmallVec;
use std::ops::Range;

/// How many bytes of a command are expected after the argument in which a read has ended.
const TRAILING_BYTES: usize = 256;

impl Executor {
    /// Accepts a new connection.
    ///
    /// # Errors
    /// If the connection is refused, returns the bytes to write before closing it.
    pub fn on_accept(&mut self, info: AcceptInfo) -> Result<ConnId, &'static [u8]> {
        let is_full =
            clients::is_at_maxclients(self) || crate::memory::headroom::refuses_clients(&self.core);
        if is_full || !self.core.host.has_spare_fds(info.fd) {
            self.core.stats.rejected_connections += 1;
            return Err(b"-ERR max number of clients reached\r\n");
        }
        if self.core.settings.protected_mode && self.access.has_no_password() && !info.is_local() {
            self.core.stats.rejected_connections += 1;
            return Err(crate::texts::PROTECTED_MODE);
        }
        self.core.stats.connections += 1;
        let client = self.core.new_client_id();
        let authenticated = self.access.needs_no_login();
        let (now, login) = (self.core.now, acl::open_login(self));
        Ok(self.core.conns.insert(|id| {
            let mut c = Connection::new(id, client, info, now.unix_ms(), now.mono_ms());
            if authenticated {
                c.auth.log_in(UserId::DEFAULT);
                c.auth.login = login;
            }
            self.core.dirty.note_change(&mut c);
            c
        }))
    }

    /// Creates the client list entry for a slot migration's link to a target.
    pub(crate) fn shown_export(&mut self) -> Box<Connection> {
        let client = self.core.new_client_id();
        let mut c = Connection::link(
            client,
            None,
            self.core.now.unix_ms(),
            self.core.now.mono_ms(),
        );
        c.role.mark_export_link();
        if let Some(entry) = self.core.table.find(&[&b"cluster"[..], b"syncslots"]) {
            c.activity.set_last_command(entry.id);
        }
        Box::new(c)
    }

    /// Cleans up after the peer or the driver has closed a connection.
    pub fn on_closed(&mut self, id: ConnId) {
        if self.core.conns.get(id).is_none() || self.scripts.outlives(id) {
            return;
        }
        self.blocked.unblock_quietly(&mut self.core, id);
        self.large_writes.forget_client(&mut self.core, id);
        self.queries.forget(&mut self.core, id);
        self.fetches.forget(id);
        self.pubsub.drop_subscriptions(&mut self.core, id);
        self.watchers.unwatch(&mut self.core, id);
        self.caching.stop(&mut self.core, id);
        self.shared_settings.forget_client(id);
        migration::migrate_on_closed(self, id);
        self.replicas.forget_replica(&mut self.core, id);
        self.core.stop_monitoring(id);
        self.core.set_readonly(id, false);
        self.forwarding.forget_client(&mut self.core, id);
        if let Some(c) = self.core.conns.get(id) {
            self.client_memory.forget(c);
            if let State::Parked(parked) = &c.state {
                self.core.postponed.remove(parked);
            }
            if let State::Deferred(seq) = c.state {
                self.fan_outs.forget((id, seq));
            }
        }
        self.overload.forget(&mut self.core, id);
        self.core.conns.remove(id);
    }

    /// Handles the end of a client's input. A half-close cannot be distinguished from a full close,
    /// so the client still gets its replies, unless it is waiting for a key, for the end of a
    /// client pause, or for a lagging quorum or disk.
    ///
    /// Returns whether no replies are pending, so that the connection can be closed immediately.
    pub fn on_input_over(&mut self, id: ConnId) -> bool {
        let Some(c) = self.core.conns.get_mut(id) else {
            return true;
        };
        c.load.has_hung_up = true;
        c.input.end();
        self.core.dirty.note_change(c);
        let gives_up = match &self.core.conns[id].state {
            State::Blocked(_) => true,
            State::Parked(it) if it.wait == Wait::Claim && self.core.may_block(it) => true,
            State::Parked(it)
                if it.wait.is_for_tiering() && self.fetches.is_overdue(&self.core, id) =>
            {
                self.core.note_dropped(id, "the disk is slow");
                true
            }
            _ => super::pause::gives_up_parked(&mut self.core, &self.aof, id),
        };
        if gives_up {
            // A list element must not be popped for a client that is gone. Also, clients reconnect
            // during a pause, and their old connections must not use up the connection limit.
            self.core.conns[id].close_when(Close::AfterReplies);
            self.blocked.unblock_quietly(&mut self.core, id);
        }
        forwarding::claim_keys(self, id);
        self.forwarding.on_peer_closed(&mut self.core, id);
        self.is_over(id)
    }

    /// Whether a connection can be closed: it has all its replies, and it is marked for closing or
    /// its input has ended.
    pub fn is_over(&self, id: ConnId) -> bool {
        self.core.conns.get(id).is_some_and(|c| {
            // Decide whether the remaining input is only an incomplete command. Complete commands
            // are executed at once, so this holds if the client is allowed to execute. It does not
            // hold for a client that was just unblocked, whose input has not been parsed yet.
            let has_only_part = || {
                may_execute(&self.core, &self.blocked, id) && !self.core.postponed.is_unblocked(id)
            };
            let done = c.input.is_over() && (c.input.is_empty() && c.is_ready() || has_only_part());
            let is_answered =
                c.out.is_empty() && !c.awaits_primary() && !matches!(c.state, State::Scripting);
            (done || c.close == Close::AfterReplies) && is_answered
        })
    }

    /// Handles bytes received on a connection.
    pub fn on_bytes(&mut self, id: ConnId, data: &[u8]) {
        let read = Read {
            conn: id,
            from: 0,
            to: data.len(),
        };
        self.on_reads(&[read], data);
    }

    /// Handles bytes received on several connections, one contiguous range of `buffer` for each.
    ///
    /// Commands are parsed ahead of execution so that their keys can be prefetched. Connections
    /// pass through a three-stage pipeline in groups: while one group is parsed and starts
    /// prefetching, the previous group does the second prefetch step, and the group before that is
    /// executed.
    pub fn on_reads(&mut self, reads: &[Read], buffer: &[u8]) {
        if let [_] = reads {
            // Fast path for one read: `Group` is large, and initializing several costs more than a
            // short command.
            let mut group = Group::default();
            begin_group(
                &mut self.core,
                &mut self.access,
                &mut group,
                &mut reads.iter(),
                buffer,
            );
            prefetch_entries(&self.core, &mut group.keys);
            return self.execute_group(&mut group, buffer);
        }
        // The array's own `default` would copy the groups.
        let mut groups: [Group; STEPS] = [Group::default(), Group::default(), Group::default()];
        let mut reads = reads.iter();
        let mut count = 0;
        for step in 0.. {
            if !reads.as_slice().is_empty() {
                begin_group(
                    &mut self.core,
                    &mut self.access,
                    &mut groups[step % STEPS],
                    &mut reads,
                    buffer,
                );
                count += 1;
            }
            if let Some(n) = before(step, 1, count) {
                prefetch_entries(&self.core, &mut groups[n % STEPS].keys);
            }
            if step >= 2 {
                let Some(n) = before(step, 2, count) else {
                    return;
                };
                self.execute_group(&mut groups[n % STEPS], buffer);
            }
        }
    }

    fn execute_group<'a>(&mut self, group: &mut Group<'a>, buffer: &'a [u8]) {
        prefetch_values(&self.core, &group.keys);
        for Begun { read, parsed } in group.begun.drain(..) {
            let data = &buffer[read.from..read.to];
            self.on_read(read.conn, data, &mut group.ahead, parsed);
            forwarding::claim_keys(self, read.conn);
            self.core.account_for_input(read.conn);
        }
        if durability::is_batch_ample(self) {
            self.flush_effects();
        }
    }

    /// Prefetches the keys of the next commands in a stream. Returns the length of those commands
    /// in bytes.
    pub(crate) fn fetch_ahead(&self, db: u16, data: &[u8], limits: &Limits) -> usize {
        let mut ahead = Ahead::default();
        let mut parser = RequestParser::new();
        let found = ahead.parse(&mut parser, (data, 0), None, limits, self.core.table);
        fetch_parsed(&self.core, &ahead, found.commands, Some(db));
        ahead.commands.last().map_or(0, |last| last.end)
    }

    /// Executes as much of a connection's new input as possible, and buffers the rest.
    fn on_read<'a>(
        &mut self,
        id: ConnId,
        data: &'a [u8],
        ahead: &mut Ahead<'a>,
        parsed: Option<Share>,
    ) {
        let data = match parsed {
            Some(_) => data,
            None => self.continue_buffered(id, data),
        };
        let used = match parsed.is_some() || !data.is_empty() {
            true => self.process(id, data, &[], ahead, parsed),
            false => 0,
        };
        if let Some(c) = self.core.conns.get_mut(id) {
            c.input.on_direct_read(data.len());
            if used < data.len() {
                c.input.keep(&data[used..]);
            }
            self.core.dirty.add(c);
        }
        self.core.bound_buffered(id);
    }

    /// Appends new input to a connection's buffered input, and executes that. If the start of `data`
    /// completes the buffered commands, returns the rest instead of copying it.
    fn continue_buffered<'a>(&mut self, id: ConnId, data: &'a [u8]) -> &'a [u8] {
        let mut kept = 0;
        while let Some(c) = self.core.conns.get_mut(id).filter(|_| kept < data.len()) {
            if kept > 0
                && let Some(unused) = c.input.clear_if_within(kept)
            {
                return &data[kept - unused..];
            }
            // The pieces at least double, so there are few.
            let missing = c.input.missing().unwrap_or(data.len());
            let end = (2 * kept + missing + TRAILING_BYTES).min(data.len());
            c.input.keep(&data[kept..end]);
            kept = end;
            self.resume(id);
        }
        &[]
    }

    /// Handles a batch of commands that an I/O thread has parsed.
    pub fn on_requests(&mut self, id: ConnId, batch: &mut Batch) {
        let mono_ms = self.core.now.mono_ms();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        // Reparse the input of unauthenticated clients, so that the parser enforces their limits.
        if batch.commands.is_empty()
            || !c.input.is_empty()
            || !c.is_ready()
            || !c.auth.is_authenticated()
        {
            return self.on_bytes(id, &batch.all_bytes());
        }
        let large: usize = batch.large.iter().map(LargeArgument::wire_bytes).sum();
        let bytes = batch.bytes.len() + large;
        c.activity.on_received(bytes, mono_ms);
        self.core.stats.bytes_in += bytes as u64;
        self.core.stats.reads += 1;
        c.input.begin_batch(batch.bytes.capacity() + large);
        c.out.use_room(&mut batch.replies);
        let used = self.process_found(id, batch);
        if let Some(c) = self.core.conns.get_mut(id) {
            c.input.end_batch();
        }
        if used < batch.bytes.len()
            && let Some(c) = self.core.conns.get_mut(id)
        {
            match used {
                0 => c.input.append(&batch.all_bytes()),
                _ => c.input.append(&batch.bytes[used..]),
            }
            self.resume(id);
            self.core.bound_buffered(id);
        }
    }

    /// Executes the commands of a batch and returns the number of bytes consumed.
    fn process_found(&mut self, id: ConnId, batch: &Batch) -> usize {
        self.memory.headroom.check(&mut self.core);
        let mut at = 0;
        let mut argv: SmallVec<&[u8], 16> = SmallVec::new();
        self.core.observer.start_batch();
        for (i, command) in batch.commands.iter().enumerate() {
            if i > 0 && i % AHEAD_MAX == 0 && batch.commands.len() - i > 1 {
                let db = self.core.conns.get(id).map(|c| c.db);
                let many = batch.commands.len().min(i + AHEAD_MAX);
                let mut keys = Keys::new();
                (i..many).for_each(|i| keys.add_of(batch, i));
                let mut fetched = None;
                fetch_found(&mut self.core, &keys, db, &mut fetched);
                prefetch_entries(&self.core, &mut fetched);
                prefetch_values(&self.core, &fetched);
            }
            if !may_execute(&self.core, &self.blocked, id) {
                break;
            }
            let end = command.end as usize;
            self.core.observer.request_bytes = end - at;
            at = end;
            argv.clear();
            argv.extend(batch.argv(i));
            if i == 0 && !batch.large.is_empty() {
                let bytes = batch.large.iter().map(LargeArgument::wire_bytes);
                self.core.observer.request_bytes += bytes.sum::<usize>();
                offer(&mut self.core, &batch.large);
            }
            let _arguments = self.core.budget.charge_arguments(argv.capacity());
            self.dispatch_found(id, command.entry, &argv);
            if i == 0 {
                self.core.engine.withdraw();
            }
        }
        self.core.end_batch();
        if self
            .core
            .conns
            .get(id)
            .is_some_and(|c| c.close != Close::Open)
        {
            at = batch.bytes.len();
        }
        self.core.mark_dirty(id);
        at
    }

    /// Like [`Executor::on_requests`] for several connections, pipelined as in
    /// [`Executor::on_reads`].
    pub fn on_batches(&mut self, arrived: &mut [(ConnId, Box<Batch>)]) {
        let mut groups: [(Range<usize>, Option<Prefetch>); STEPS] = [const { (0..0, None) }; STEPS];
        let (mut from, mut count) = (0, 0);
        for step in 0.. {
            if from < arrived.len() {
                let (batches, keys) = &mut groups[step % STEPS];
                *batches = begin_batches(&mut self.core, arrived, from, keys);
                from = batches.end;
                count += 1;
            }
            if let Some(n) = before(step, 1, count) {
                prefetch_entries(&self.core, &mut groups[n % STEPS].1);
            }
            if step >= 2 {
                let Some(n) = before(step, 2, count) else {
                    return;
                };
                let (batches, keys) = &groups[n % STEPS];
                prefetch_values(&self.core, keys);
                for (id, batch) in &mut arrived[batches.clone()] {
                    batch.charges = None;
                    self.on_requests(*id, batch);
                    batch.free_large_input();
                    forwarding::claim_keys(self, *id);
                    self.core.account_for_input(*id);
                }
                if durability::is_batch_ample(self) {
                    self.flush_effects();
                }
            }
        }
    }

    /// Executes a connection's buffered commands, if it is ready.
    pub fn resume(&mut self, id: ConnId) {
        self.resume_within(id, usize::MAX);
    }

    /// Like [`Executor::resume`], for the commands within the first `len` buffered bytes.
    pub(super) fn resume_within(&mut self, id: ConnId, len: usize) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        if !c.is_ready() || c.input.is_empty() || len == 0 {
            return;
        }
        let taken = c.input.take();
        let query = taken.query.get(..len).unwrap_or(&taken.query);
        let used = self.process(id, query, &taken.large, &mut Ahead::default(), None);
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        if c.input.is_over() {
            // The connection may become closable without producing another reply.
            self.core.mark_dirty(id);
        }
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.input.put_back(taken, used);
    }

    /// Resumes all connections with buffered commands, such as after the queue to the control
    /// thread was full.
    pub fn resume_all(&mut self) {
        let ids: Vec<ConnId> = self
            .core
            .conns
            .iter()
            .filter(|c| c.is_ready() && !c.input.is_empty())
            .map(|c| c.conn)
            .collect();
        for id in ids {
            self.resume(id);
        }
    }

    /// Executes the commands at the start of `data` and returns the number of bytes consumed.
    ///
    /// Several commands are parsed before the first is executed, so that their keys can be
    /// prefetched together. Commands that were parsed but cannot run now are parsed again later.
    ///
    /// `large` holds the first command's arguments that are stored separately. `parsed` holds the
    /// first commands if they were already parsed.
    fn process<'a>(
        &mut self,
        id: ConnId,
        data: &'a [u8],
        large: &'a [LargeArgument],
        ahead: &mut Ahead<'a>,
        mut parsed: Option<Share>,
    ) -> usize {
        self.memory.headroom.check(&mut self.core);
        let Some(c) = self.core.conns.get_mut(id) else {
            return data.len();
        };
        let mut parser = std::mem::take(c.input.parser());
        let mut at = 0;
        'connection: while may_execute(&self.core, &self.blocked, id) {
            let Some(c) = self.core.conns.get_mut(id) else {
                return data.len();
            };
            let Share { commands, end } = match parsed.take() {
                Some(parsed) => parsed,
                None => {
                    let limits = Limits {
                        bulk_bytes_max: self.core.settings.bulk_bytes_max,
                        authenticated: c.auth.may_send_large(),
                    };
                    let db = Some(c.db);
                    ahead.drop_rest();
                    let buffered = (at == 0).then_some(large);
                    let share =
                        ahead.parse(&mut parser, (data, at), buffered, &limits, self.core.table);
                    fetch_parsed(&self.core, ahead, share.commands.clone(), db);
                    share
                }
            };
            let _arguments = self.core.budget.charge_arguments(ahead.argv.capacity());
            if !commands.is_empty() {
                self.core.observer.start_batch();
            }
            for (i, (&Parsed { entry, end, .. }, argv)) in ahead.get(commands.clone()).enumerate() {
                if i > 0 && !may_execute(&self.core, &self.blocked, id) {
                    parser.restart();
                    break 'connection;
                }
                self.core.observer.request_bytes = end - at;
                if at == 0 && !large.is_empty() {
                    let bytes = large.iter().map(LargeArgument::wire_bytes);
                    self.core.observer.request_bytes += bytes.sum::<usize>();
                    offer(&mut self.core, large);
                }
                self.dispatch_found(id, entry, argv);
                if at == 0 && self.core.engine.has_offers() {
                    self.core.engine.withdraw();
                }
                at = end;
            }
            self.core.end_batch();
            let Some(end) = end else { continue };
            match end {
                Ok(Parse::Incomplete { .. }) => break,
                Ok(Parse::Empty { consumed }) => at += consumed,
                _ if !commands.is_empty() && !may_execute(&self.core, &self.blocked, id) => {
                    parser.restart();
                    break;
                }
                Ok(Parse::Command { consumed }) => {
                    let argv: SmallVec<&[u8], 16> = parser.args(&data[at..]).collect();
                    at += consumed;
                    self.core.observer.request_bytes = consumed;
                    self.core.observer.start();
                    self.dispatch(id, &argv);
                    drop(argv);
                    // The parser's copy of an inline command is not charged.
                    if consumed >= SMALL_BYTES {
                        parser = Default::default();
                    }
                }
                Err(e) => {
                    tracing::debug!(
                        "Protocol error ({}) from client: {}. Query buffer: {}",
                        e.to_string().trim_start_matches("Protocol error: "),
                        client_for_log(&self.core, &self.access.users, id),
                        match self.core.config.yes("hide-user-data-from-log") {
                            true => "*redacted*".into(),
                            false => sample(&data[at..]),
                        }
                    );
                    let Some(c) = self.core.conns.get_mut(id) else {
                        break;
                    };
                    c.close_when(Close::AfterReplies);
                    let mut text = Vec::new();
                    write::error(&mut text, format!("ERR {e}").as_bytes());
                    // The error is queued after any held replies.
                    self.core.append_free(id, &text);
                    self.core.stats.count_error("ERR");
                    break;
                }
            }
        }
        self.core.end_batch();
        if parsed.is_some() {
            // The pre-parsed commands were not executed and must be parsed again.
            parser.restart();
        }
        if let Some(c) = self.core.conns.get_mut(id) {
            *c.input.parser() = parser;
            if c.close != Close::Open {
                at = data.len();
            }
        }
        self.core.mark_dirty(id);
        at
    }

    /// Whether the driver should read more from a connection. Returns `false` while unexecuted
    /// commands pile up.
    pub fn wants_bytes(&self, id: ConnId) -> bool {
        self.core.conns.get(id).is_some_and(|c| {
            c.close == Close::Open
                && !self.core.budget.suspends(c)
                && (matches!(c.state, State::Ready) && !c.is_full()
                    || c.unexecuted_bytes() < crate::connection::WAITING_QUERY_BYTES_MAX)
        })
    }

    /// If a part of a large argument is still to come, returns the buffer to which the driver should
    /// append the next bytes. The driver then calls [`Executor::on_argument`].
    pub fn argument_room(&mut self, id: ConnId) -> Option<&mut Vec<u8>> {
        let c = self.core.conns.get_mut(id).filter(|c| c.is_ready())?;
        c.input.intake().room()
    }

    /// Handles `n` more received bytes of a large argument.
    pub fn on_argument(&mut self, id: ConnId, n: usize) {
        let mono_ms = self.core.now.mono_ms();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.activity.on_received(n, mono_ms);
        self.core.stats.bytes_in += n as u64;
        self.core.stats.reads += 1;
        if c.input.intake().end_if_whole() {
            self.resume(id);
        }
        self.core.mark_dirty(id);
        self.core.bound_buffered(id);
        forwarding::claim_keys(self, id);
        self.core.account_for_input(id);
    }

    pub(crate) fn on_deferred_reply(&mut self, id: ConnId, seq: u64, bytes: &[u8]) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let is_last = matches!(c.state, State::Deferred(waiting) if waiting == seq);
        if !is_last && !c.in_turn.as_ref().is_some_and(|it| it.has_sent(seq)) {
            return;
        }
        if id == ConnId::SCRIPT {
            return on_script_reply(&mut self.core, bytes);
        }
        if is_last {
            c.state = State::Ready;
        }
        if bytes.first() == Some(&b'-') {
            self.core.stats.fail(c.activity.last_command(), bytes);
        }
        if let Some(whole) = &mut c.in_turn {
            whole.add_answer(bytes);
        } else if c.close != Close::Now {
            // The reply is queued after any held replies.
            self.core.append_answer(id, bytes, FREE);
        }
        if is_last {
            transactions::continue_sequential_exec(self, id);
            self.resume(id);
        }
    }
}

fn begin_group<'a>(
    core: &mut Core,
    access: &mut Access,
    group: &mut Group<'a>,
    reads: &mut std::slice::Iter<'_, Read>,
    buffer: &'a [u8],
) {
    let Group { ahead, begun, keys } = group;
    begun.clear();
    ahead.kept = 0;
    ahead.drop_rest();
    while begun.len() < GROUP_READS_MAX
        && ahead.has_room()
        && let Some(read) = reads.next()
    {
        begun.push(begin(core, access, *read, buffer, ahead));
    }
    ahead.keep();
    prefetch_group(core, ahead, begun, keys);
}

/// Accounts for a read, and parses its first commands if no earlier input is pending.
fn begin<'a>(
    core: &mut Core,
    access: &mut Access,
    read: Read,
    buffer: &'a [u8],
    ahead: &mut Ahead<'a>,
) -> Begun {
    if core.settings.client_certificates_authenticate_users {
        // Authenticate before parsing, because the first command may exceed the limits for
        // unauthenticated clients.
        access.log_in_by_certificate(core, read.conn);
    }
    let Some(c) = core.conns.get_mut(read.conn) else {
        return Begun { read, parsed: None };
    };
    let len = read.to - read.from;
    c.activity.on_received(len, core.now.mono_ms());
    // A proxy relays whole replies, so its buffers need no spare capacity.
    if !core.settings.is_proxy {
        c.out.make_room();
    }
    core.stats.bytes_in += len as u64;
    core.stats.reads += 1;
    if !c.input.is_empty() || !c.is_ready() {
        return Begun { read, parsed: None };
    }
    let limits = Limits {
        bulk_bytes_max: core.settings.bulk_bytes_max,
        authenticated: c.auth.may_send_large(),
    };
    let data = &buffer[read.from..read.to];
    let parsed = Some(ahead.parse(c.input.parser(), (data, 0), None, &limits, core.table));
    Begun { read, parsed }
}

/// Starts prefetching a group's keys, for the connections that use the same database as the
/// first.
fn prefetch_group(core: &Core, ahead: &Ahead<'_>, begun: &[Begun], into: &mut Option<Prefetch>) {
    let mut keys = Keys::new();
    let mut first_db = None;
    for Begun { read, parsed } in begun {
        if let Some(Share { commands, .. }) = parsed
            && let Some(c) = core.conns.get(read.conn)
            && *first_db.get_or_insert(c.db) == c.db
        {
            for (command, argv) in ahead.get(commands.clone()) {
                keys.add(command.entry, argv);
            }
        }
    }
    fetch(core, &keys, first_db, into);
}

/// Starts prefetching `keys`, if there is more than one. The state is too large to be returned.
#[inline(always)]
fn fetch(core: &Core, keys: &Keys<'_>, db: Option<u16>, into: &mut Option<Prefetch>) {
    match db {
        Some(db) if keys.0.len() > 1 && core.settings.prefetches && !core.forwards_commands() => {
            *into = Some(core.engine.prefetch_keys(db, keys.0.iter().copied()));
        }
        _ => *into = None,
    }
}

fn prefetch_entries(core: &Core, keys: &mut Option<Prefetch>) {
    if let Some(keys) = keys {
        core.engine.prefetch_entries(keys);
    }
}

fn prefetch_values(core: &Core, keys: &Option<Prefetch>) {
    if let Some(keys) = keys {
        core.engine.prefetch_values(keys);
    }
}

/// Prefetches all keys named by the given commands.
#[inline(always)]
fn fetch_parsed(core: &Core, ahead: &Ahead<'_>, commands: Range<usize>, db: Option<u16>) {
    let mut keys = Keys::new();
    for (command, argv) in ahead.get(commands) {
        keys.add(command.entry, argv);
    }
    let mut fetched = None;
    fetch(core, &keys, db, &mut fetched);
    prefetch_entries(core, &mut fetched);
    prefetch_values(core, &fetched);
}

/// Selects the next group of batches and starts prefetching the keys of their first commands.
fn begin_batches(
    core: &mut Core,
    arrived: &[(ConnId, Box<Batch>)],
    from: usize,
    into: &mut Option<Prefetch>,
) -> Range<usize> {
    let mut keys = Keys::new();
    let mut first_db = None;
    let (mut end, mut commands) = (from, 0);
    while let Some((id, batch)) = arrived.get(end)
        && commands < GROUP_MAX
    {
        end += 1;
        let first = batch.commands.len().min(AHEAD_MAX);
        commands += first.max(1);
        if let Some(c) = core.conns.get(*id)
            && *first_db.get_or_insert(c.db) == c.db
        {
            (0..first).for_each(|i| keys.add_of(batch, i));
        }
    }
    fetch_found(core, &keys, first_db, into);
    from..end
}

fn fetch_found(core: &mut Core, keys: &Keys<'_>, db: Option<u16>, into: &mut Option<Prefetch>) {
    if keys.0.len() > 1 && core.settings.prefetches {
        core.stats.prefetch_batches += 1;
        core.stats.prefetch_entries += keys.0.len() as u64;
    }
    fetch(core, keys, db, into);
}

/// Whether the next command of a connection may be executed now.
#[inline(always)]
fn may_execute(core: &Core, blocked: &BlockedClients, id: ConnId) -> bool {
    core.executes()
        && !core.control.is_congested()
        && !blocked.is_serving()
        && core.conns.get(id).is_some_and(Connection::is_ready)
}

/// Offers the next command's large arguments to the engine, which can store them without
/// copying.
fn offer(core: &mut Core, large: &[LargeArgument]) {
    core.engine.offer(large.iter().map(|a| a.bytes.clone()));
}

/// Formats an excerpt of unparsable input for the log.
fn sample(bytes: &[u8]) -> String {
    const SHOWN: usize = 128;
    let show = |bytes: &[u8]| -> String {
        let shown = bytes.iter().map(|byte| match byte {
            b' '..=b'~' => char::from(*byte),
            _ => '.',
        });
        shown.collect()
    };
    match bytes.len().checked_sub(SHOWN) {
        None => show(bytes),
        Some(more) => {
            let (first, rest) = bytes.split_at(SHOWN / 2);
            let last = &rest[more..];
            format!("{} (... more {more} bytes ...) {}", show(first), show(last))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::sample;

    #[test]
    fn long_input_is_abbreviated() {
        assert_eq!(sample(b"*1\r\n$x"), "*1..$x");
        let long = ["a".repeat(64), "b".repeat(3), "c".repeat(64)].concat();
        let shown = format!("{} (... more 3 bytes ...) {}", &long[..64], &long[67..]);
        assert_eq!(sample(long.as_bytes()), shown);
    }
}
