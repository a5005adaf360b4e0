//! Tests of the turns in which interrupted commands are repeated. The server's end-to-end tests
//! cover recorded sessions.

use super::durable_server::Server;

#[test]
fn a_slow_suspect_delays_the_others_only_briefly() {
    let mut server = Server::new();
    server.nodes[2].t.slice_scripts();
    let commands = ["EVAL_RO \"while true do end\" 0", "KEYS *", "GET k"];
    let clients = commands.map(|_| server.connect(1));
    server.say(clients[0], "GET k");
    server.nodes[0].is_alive = false;
    for (client, command) in clients.into_iter().zip(commands) {
        server.say(client, command);
    }
    server.kill(0);
    server.elect(2);
    let sent = |server: &Server| {
        let conns = &server.nodes[1].t.ex.core.conns;
        clients.map(|it| conns[it.1].forward_queue().unwrap().lanes[0].sent)
    };
    server.wait(100);
    assert_eq!(sent(&server), [1, 0, 1]);
    server.wait(200);
    assert_eq!(sent(&server), [1, 1, 1]);
}

#[test]
fn a_command_that_blocks_in_a_later_turn_loses_its_strikes() {
    let mut server = Server::new();
    server.nodes[2].t.slice_scripts();
    let client = server.connect(1);
    server.say(client, "GET k");
    server.nodes[0].is_alive = false;
    server.say(client, "EVAL_RO \"for i = 1, 1e6 do end\" 0");
    server.say(client, "XREAD BLOCK 0 STREAMS s 0");
    server.kill(0);
    server.elect(2);
    let strikes = |server: &Server| {
        let queue = server.nodes[1].t.ex.core.conns[client.1].forward_queue();
        let commands = &queue.unwrap().lanes[0].commands;
        Vec::from_iter(commands.iter().map(|it| it.strikes))
    };
    server.wait(20);
    assert_eq!(strikes(&server), [1, 1]);
    server.nodes[2].t.finish_scripts();
    server.wait(20);
    assert_eq!(strikes(&server), [0]);
}
