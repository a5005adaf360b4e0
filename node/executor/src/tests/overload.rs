//! Tests of the budget for waiting work, and of connections that are closed while they wait.

use super::Test;
use super::durable_server::Server;
use crate::connection::flow::Flow;
use crate::connection::forward_queue::lane::Command;
use crate::connection::{AcceptInfo, Close, ConnId, State};
use crate::core::budget::STALL_MS;
use crate::journal::MIB;
use std::sync::Arc;

/// The size of a large value.
const LEN: usize = MIB / 2;

fn large_set() -> Vec<u8> {
    let mut bytes = Vec::new();
    holdfast_resp::write::command(&mut bytes, &[&b"SET"[..], b"k", &vec![b'x'; LEN]]);
    bytes
}

/// Returns a primary with the smallest budget.
fn small_node() -> Test {
    Test::with(true, &[("maxmemory", "100mb")])
}

/// Runs a turn after `ms`, and closes connections and sockets as a driver does.
fn turn(t: &mut Test, ms: u64) {
    t.pass(ms);
    let mut dirty = Vec::new();
    t.ex.take_dirty(&mut dirty);
    for id in dirty {
        if (t.ex.core.conns.get(id)).is_some_and(|c| c.close == Close::Now) {
            t.ex.on_closed(id);
        }
    }
    while t.ex.next_detached().is_some() {}
}

/// Feeds as much of `rest` as the executor wants.
fn feed(t: &mut Test, id: ConnId, rest: &mut &[u8]) {
    while !rest.is_empty() && t.ex.wants_bytes(id) {
        let len = t.ex.read_bytes(64 << 10).min(rest.len());
        t.ex.on_bytes(id, rest.split_off(..len).unwrap());
    }
}

/// Connects clients that each send `bytes`. Returns them with their unread input.
fn crowd<'a>(t: &mut Test, count: usize, bytes: &'a [u8]) -> Vec<(ConnId, &'a [u8])> {
    let start = |_| {
        let (id, mut rest) = (t.connect(), bytes);
        feed(t, id, &mut rest);
        (id, rest)
    };
    (0..count).map(start).collect()
}

#[test]
fn patient_clients_wait_within_the_budget_and_get_no_error() {
    let (mut t, set) = (small_node(), large_set());
    let mut clients = crowd(&mut t, 200, &set);
    turn(&mut t, 2 * STALL_MS);
    assert!(t.ex.core.stats.bytes_in < 56 << 20);
    let probe = crowd(&mut t, 1, b"PING\r\n")[0].0;
    assert_eq!(t.read(probe), "+PONG\n");
    for _ in 0..30 {
        t.commit_all();
        t.journal().entries.clear();
        turn(&mut t, 1);
        for (id, rest) in &mut clients {
            feed(&mut t, *id, rest);
        }
    }
    for (id, _) in clients {
        assert_eq!(t.read(id), "+OK\n");
        t.ex.on_closed(id);
    }
    t.ex.on_closed(probe);
    let budget = &t.ex.core.budget;
    assert_eq!((budget.waiting_bytes(), budget.io.buffers.get()), (0, 0));
}

#[test]
fn closed_connections_give_way_only_during_a_stall() {
    let (mut t, set) = (small_node(), large_set());
    for (id, _) in crowd(&mut t, 120, &set) {
        t.ex.on_hang_up(id);
    }
    let live = crowd(&mut t, 1, &set)[0].0;
    turn(&mut t, 1);
    turn(&mut t, STALL_MS / 2);
    assert!(t.ex.core.conns.len() == 121 && !t.ex.wants_bytes(live));
    turn(&mut t, STALL_MS);
    assert!(t.ex.core.conns.len() <= 65 && t.ex.wants_bytes(live));
}

#[test]
fn unread_connections_do_not_pile_up() {
    let (mut t, set) = (small_node(), large_set());
    let old = t.connect();
    let clients = crowd(&mut t, 500, &set);
    feed(&mut t, old, &mut &set[..]);
    turn(&mut t, 1);
    turn(&mut t, 2 * STALL_MS);
    assert!(t.read(clients[150].0).starts_with("-TRYAGAIN "));
    assert_eq!(t.read(old) + &t.read(clients[499].0), "");
    // Fewer are kept once clients are seen to give up.
    assert_eq!(t.read(clients[400].0), "");
    t.ex.on_hang_up(clients[50].0);
    (0..2).for_each(|_| turn(&mut t, STALL_MS));
    assert!(t.read(clients[400].0).starts_with("-TRYAGAIN "));
}

#[test]
fn silent_senders_do_not_keep_their_reservations() {
    let (mut t, set) = (small_node(), large_set());
    crowd(&mut t, 70, &set[..100]);
    let live = crowd(&mut t, 1, &set)[0].0;
    assert!(!t.ex.wants_bytes(live));
    turn(&mut t, 1000);
    turn(&mut t, 1000);
    assert!(t.ex.wants_bytes(live));
}

#[test]
fn each_large_command_of_a_pipeline_needs_its_own_admission() {
    let (mut t, set) = (small_node(), large_set());
    let (head, tail) = set.split_at(set.len() - 100);
    let sender = crowd(&mut t, 1, head)[0].0;
    let queued = crowd(&mut t, 70, &set[..100])[69].0;
    assert!(t.ex.wants_bytes(sender) && !t.ex.wants_bytes(queued));
    t.send_bytes(sender, &[tail, &set[..100]].concat());
    t.commit_all();
    turn(&mut t, 1);
    assert_eq!(t.read(sender), "+OK\n");
    assert!(!t.ex.wants_bytes(sender) && !t.ex.wants_bytes(queued));
}

#[test]
fn slow_senders_cost_other_clients_no_command() {
    let (mut t, set) = (Test::with(true, &[("maxmemory", "100mb")]), large_set());
    let slow = crowd(&mut t, 64, &set[..100]);
    let queued = crowd(&mut t, 300, &set[..100]);
    t.ex.on_hang_up(queued[0].0);
    for _ in 0..10 {
        turn(&mut t, 100);
        slow.iter().for_each(|(id, _)| t.ex.on_bytes(*id, b"x"));
    }
    assert!(t.ex.core.budget.is_exhausted());
    let open = t.ex.core.conns.iter().filter(|c| c.close == Close::Open);
    assert_eq!(open.count(), slow.len() + queued.len());
}

#[test]
fn held_replies_are_within_the_budget() {
    let mut t = small_node();
    let writer = t.connect();
    t.send(writer, &format!("RPUSH l {}\n", "x".repeat(10_000)));
    let reads = b"LINDEX l 0\r\n".repeat(100);
    let clients = crowd(&mut t, 80, &reads);
    assert!(t.ex.core.budget.waiting_bytes() < 36 << 20);
    t.commit_all();
    (0..3).for_each(|_| turn(&mut t, 0));
    assert_eq!(t.read(clients[79].0).lines().count(), 200);
}

#[test]
fn commands_wait_while_held_replies_fill_the_budget() {
    let mut t = small_node();
    let writer = t.connect();
    t.send(
        writer,
        &format!("RPUSH l {}\n", "x".repeat(50_000)).repeat(10),
    );
    let clients = crowd(&mut t, 100, b"LRANGE l 0 -1\r\n");
    assert!(t.ex.core.budget.waiting_bytes() < 36 << 20);
    let probe = crowd(&mut t, 1, b"PING\r\n")[0].0;
    assert_eq!(t.read(probe), "+PONG\n");
    t.commit_all();
    (0..3).for_each(|_| turn(&mut t, 0));
    assert_eq!(t.read(clients[99].0).lines().count(), 21);
}

#[test]
fn names_of_keys_are_charged_with_their_padding() {
    const NAME_LEN: usize = 16_400;
    let names = Vec::from_iter((0..20).map(|n| format!("{n:0NAME_LEN$}")));
    for (command, copies) in [("WATCH", 2), ("BLPOP", 3)] {
        let mut argv = vec![command.as_bytes()];
        argv.extend(names.iter().map(String::as_bytes));
        argv.push(b"0");
        let (mut t, mut bytes) = (Test::new(false), Vec::new());
        holdfast_resp::write::command(&mut bytes, &argv[..]);
        let id = t.connect();
        t.send_bytes(id, &bytes);
        let used = copies * names.len() * holdfast_heap::block_bytes(NAME_LEN);
        assert!(t.ex.core.conns[id].buffer_bytes() >= used, "{command}");
    }
}

#[test]
fn replies_to_blocked_clients_are_within_the_budget() {
    let (mut t, reader) = node_with_delayed_reader();
    assert!((30 << 20..36 << 20).contains(&t.ex.core.budget.waiting_bytes()));
    t.commit_all();
    (0..30).for_each(|_| turn(&mut t, 0));
    assert!(t.read(reader).len() > 500_000);
}

#[test]
fn clients_stay_blocked_while_the_budget_is_full() {
    let mut t = small_node();
    let [writer, timed, idle, late] = [(); 4].map(|()| t.connect());
    let workers = crowd(&mut t, 800, b"BRPOPLPUSH q q 0\r\n");
    t.send(timed, "BRPOPLPUSH q q 0.01\n");
    t.send(idle, "BLPOP other 0.01\n");
    let unserved = crowd(&mut t, 1, b"BZPOPMIN q 0.01\r\n")[0].0;
    t.send(writer, &format!("RPUSH q {:050000}\n", 0));
    (0..30).for_each(|_| turn(&mut t, 0));
    let is_blocked = |t: &Test, id: ConnId| matches!(t.ex.core.conns[id].state, State::Blocked(_));
    assert!(is_blocked(&t, workers[799].0) && is_blocked(&t, timed));
    turn(&mut t, 20);
    assert!(is_blocked(&t, timed) && !is_blocked(&t, idle));
    assert_eq!(t.ex.blocked.next_deadline_ms(), None);
    t.send(late, "DEL q\n");
    for _ in 0..30 {
        t.commit_all();
        turn(&mut t, 0);
    }
    assert!(t.read(workers[799].0).len() > 50_000);
    assert!(t.read(timed).len() > 50_000 && !is_blocked(&t, unserved));
    assert_eq!(t.read(late), ":1\n");
}

/// Returns a node whose held replies fill the budget, and a reader that is delayed by them.
fn node_with_delayed_reader() -> (Test, ConnId) {
    let mut t = small_node();
    let clients = crowd(&mut t, 100, b"XREAD BLOCK 0 STREAMS s $\r\n");
    let (writer, add) = (t.connect(), format!("XADD s * f {:050000}\n", 0));
    t.send(writer, &format!("MULTI\n{}EXEC\n", add.repeat(10)));
    (0..30).for_each(|_| turn(&mut t, 0));
    (t, clients[99].0)
}

#[test]
fn a_client_that_closes_while_the_budget_is_full_pops_nothing() {
    let (mut t, _) = node_with_delayed_reader();
    let writer = t.connect();
    t.send(writer, "RPUSH q a b\n");
    for input in ["BLPOP q 0\n", "RPUSH q c\nBLPOP q 0\n"] {
        let id = t.connect();
        t.send(id, input);
        assert!(matches!(t.ex.core.conns[id].state, State::Parked(_)));
        if t.ex.on_input_over(id) {
            t.ex.on_closed(id);
        }
    }
    for _ in 0..60 {
        t.commit_all();
        turn(&mut t, 1);
    }
    t.send(writer, "LLEN q\n");
    t.commit_all();
    turn(&mut t, 0);
    // The closed client's push runs first, and neither pop runs.
    assert_eq!(t.read(writer), ":3\n:3\n");
}

#[test]
fn read_only_scripts_wait_while_the_budget_is_full() {
    let (mut t, _) = node_with_delayed_reader();
    let eval = r##"EVAL "#!lua flags=no-writes\nreturn 1" 0"##;
    for input in [format!("{eval}\n"), format!("MULTI\n{eval}\nEXEC\n")] {
        let id = t.connect();
        t.send(id, &input);
        assert!(matches!(t.ex.core.conns[id].state, State::Parked(_)));
    }
}

#[test]
fn a_script_can_be_killed_while_clients_are_delayed() {
    let (mut t, reader) = node_with_delayed_reader();
    let (clock, caller, killer) = (t.slice_scripts(), t.connect(), t.connect());
    t.commit_all();
    t.ex.core.settle_accounts();
    // Admit the script like a command that must not be delayed.
    t.ex.core.budget.holds_too_much = false;
    t.send(caller, "EVAL \"while true do end\" 0\n");
    t.ex.core.budget.holds_too_much = true;
    clock.fetch_add(6_000_000_000, std::sync::atomic::Ordering::Relaxed);
    turn(&mut t, 0);
    assert!(t.ex.scripts.is_paused() && t.ex.blocked.has_delayed() && t.ex.takes_input());
    t.send(killer, "SCRIPT KILL\n");
    (0..30).for_each(|_| turn(&mut t, 0));
    assert!(t.read(reader).len() > 500_000);
}

#[test]
fn many_small_commands_are_within_the_budget() {
    let mut t = small_node();
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$15000\r\n{:015000}\r\n", 0);
    let mut clients = crowd(&mut t, 5000, set.as_bytes());
    assert!(t.ex.core.stats.bytes_in < 56 << 20);
    for _ in 0..40 {
        t.commit_all();
        t.journal().entries.clear();
        turn(&mut t, 1);
        for (id, rest) in &mut clients {
            feed(&mut t, *id, rest);
        }
    }
    assert!(clients.iter().all(|(id, _)| t.read(*id) == "+OK\n"));
}

#[test]
fn closed_connections_do_not_count_towards_maxclients() {
    let mut t = Test::with(true, &[("maxclients", "2")]);
    let clients = crowd(&mut t, 2, b"INCR n\r\n");
    assert!(!t.ex.on_input_over(clients[0].0));
    t.connect();
    assert!(t.ex.on_accept(AcceptInfo::default()).is_err());
}

/// The I/O thread's message about the hang-up can arrive after the client's newer write.
#[test]
fn an_abandoned_write_goes_first_once_an_io_thread_has_seen_its_client_close() {
    let (mut t, flow) = (Test::new(false), Arc::new(Flow::default()));
    let [admin, open, closed] = [(); 3].map(|()| t.connect());
    t.ex.core.conns[closed].out.write_elsewhere(flow.clone());
    t.send(admin, "CLIENT PAUSE 10000 WRITE\n");
    t.send(open, "SET other v\n");
    t.send(closed, "SET k old\n");
    flow.on_hang_up();
    t.send(open, "SET k new\n");
    t.send(admin, "CLIENT UNPAUSE\n");
    (0..4).for_each(|_| t.pass(0));
    t.send(open, "GET k\n");
    assert_eq!(t.read(open), "+OK\n+OK\n$3\nnew\n");
}

#[test]
fn short_forwarded_commands_are_charged_with_their_bookkeeping() {
    const COUNT: usize = 500;
    let mut server = Server::new();
    let client = server.connect(1);
    server.stall(&[(1, 0)]);
    assert_eq!(server.ask(client, &"INCR n\n".repeat(COUNT)), "");
    let core = &mut server.nodes[1].t.ex.core;
    core.settle_accounts();
    assert!(core.budget.waiting_bytes() >= (COUNT * size_of::<Command>()) as u64);
}

#[test]
fn commands_outlive_the_sockets_of_closed_connections() {
    let mut server = Server::new();
    server.commits = false;
    for _ in 0..100 {
        let client = server.connect(1);
        // `PING` waits for the first reply, so the second write has not been forwarded.
        server.ask(client, "INCR n\nPING\nINCR n\n");
        server.nodes[1].t.ex.on_input_over(client.1);
    }
    let t = &mut server.nodes[1].t;
    (0..2).for_each(|_| turn(t, STALL_MS));
    assert_eq!(t.ex.overload.detached(), 36);
    server.commits = true;
    (0..5).for_each(|_| server.pass(5));
    let reader = server.connect(0);
    assert_eq!(server.ask(reader, "GET n\n"), "$3\n200\n");
    assert_eq!(server.nodes[1].t.ex.core.conns.len(), 64);
}

#[test]
fn a_stalled_primary_refuses_forwarded_writes_beyond_its_budget() {
    let (mut server, set) = (Server::new(), large_set());
    let admin = server.connect(0);
    server.nodes[0].t.ex.core.settings.memory_bytes_max = 100 << 20;
    server.nodes[0].t.ex.core.size_budget(0);
    server.ask(admin, "CLIENT PAUSE 10000 WRITE\n");
    let clients = crowd(&mut server.nodes[1].t, 110, &set);
    server.run();
    assert!(server.read((1, clients[109].0)).starts_with("-NOREPLICAS "));
    server.ask(admin, "CLIENT UNPAUSE\n");
    (0..5).for_each(|_| server.pass(5));
    assert_eq!(server.read((1, clients[0].0)), "+OK\n");
}

#[test]
fn slow_senders_delay_nobody_where_commands_do_not_wait() {
    let mut t = Test::with(false, &[("maxmemory", "100mb")]);
    let set = large_set();
    let slow = crowd(&mut t, 300, &set[..100]);
    assert!(slow.iter().all(|(id, _)| t.ex.wants_bytes(*id)));
}
