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
