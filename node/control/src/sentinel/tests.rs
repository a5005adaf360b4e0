use super::commands::Client;
use super::view::{ClientRoute, Node, View};
use super::*;
use holdfast_resp::reply::{Reply, parse};

fn node(n: u8) -> Node {
    Node {
        id: char::from(b'0' + n).to_string().repeat(40),
        hosts: [format!("10.0.0.{n}"), format!("fd00::{n}")],
        ports: [6379, 6380],
        down_since: None,
        is_current: true,
    }
}

fn view(primary: u8, replicas: &[u8]) -> View {
    View {
        id: "9".repeat(40),
        epoch: 7,
        primary: Some(node(primary)),
        replicas: replicas.iter().map(|n| node(*n)).collect(),
        sentinels: vec![Node {
            ports: [26379; 2],
            ..node(3)
        }],
        voters: 3,
        voters_up: 3,
        is_led: true,
        is_cut_off: false,
    }
}

/// Formats a reply compactly, with `[]` for arrays, `{}` for maps and `<>` for push messages.
fn short(reply: &Reply) -> String {
    let all = |replies: &[Reply]| replies.iter().map(short).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Error(text) => format!("-{}", String::from_utf8_lossy(text)),
        Reply::Int(n) => n.to_string(),
        Reply::Null => "null".into(),
        Reply::Array(replies) => format!("[{}]", all(replies)),
        Reply::Push(replies) => format!("<{}>", all(replies)),
        Reply::Map(pairs) => {
            let pairs = pairs
                .iter()
                .map(|(name, value)| format!("{}={}", short(name), short(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(" "))
        }
        text => String::from_utf8_lossy(text.as_bytes().expect("a text")).into_owned(),
    }
}

struct TestClient {
    client: Client,
    out: Vec<u8>,
}

impl TestClient {
    fn of(view: View, tls: bool) -> TestClient {
        let way = ClientRoute {
            reach: Reach { tls, ipv6: false },
            local: "10.0.0.9".into(),
            is_loopback: false,
        };
        let names: Arc<[String]> = ["mymaster", "cache"].map(String::from).into();
        TestClient {
            client: Client::new(5, way, names, Arc::new(view)),
            out: Vec::new(),
        }
    }

    fn ask(&mut self, command: &str) -> String {
        let argv: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        let next = self.client.on_command(&argv, &mut self.out);
        assert_eq!(next, Next::Continue, "{command}");
        let replies = self.said();
        assert_eq!(replies.len(), 1, "{command}");
        replies.into_iter().next().expect("one")
    }

    fn said(&mut self) -> Vec<String> {
        let (mut replies, mut rest) = (Vec::new(), &self.out[..]);
        while let Some((reply, len)) = parse(rest).expect("a reply") {
            replies.push(short(&reply));
            rest = &rest[len..];
        }
        assert!(rest.is_empty());
        self.out.clear();
        replies
    }
}

#[test]
fn clients_find_the_primary_and_its_replicas() {
    let mut asker = TestClient::of(view(1, &[2]), false);
    for command in [
        "SENTINEL get-master-addr-by-name mymaster",
        "sentinel GET-MASTER-ADDR-BY-NAME cache",
    ] {
        assert_eq!(asker.ask(command), "[10.0.0.1 6379]");
    }
    let primary = asker.ask("SENTINEL MASTER cache");
    // Some clients read these fields by position.
    assert!(
        primary.starts_with("[name cache ip 10.0.0.1 port 6379 "),
        "{primary}"
    );
    assert!(primary.contains(" flags master "), "{primary}");
    assert!(primary.contains(" num-other-sentinels 1 "), "{primary}");
    let all = asker.ask("SENTINEL masters");
    assert!(all.starts_with("[[name mymaster ip "), "{all}");
    assert!(all.contains("] [name cache ip "), "{all}");
    for command in ["SENTINEL replicas mymaster", "SENTINEL slaves mymaster"] {
        let replicas = asker.ask(command);
        let begin = "[[name 10.0.0.2:6379 ip 10.0.0.2 port 6379 ";
        assert!(replicas.starts_with(begin), "{replicas}");
        assert!(replicas.contains(" flags slave "), "{replicas}");
    }
    let id = node(3).id;
    assert_eq!(
        asker.ask("SENTINEL sentinels mymaster"),
        format!("[[name {id} ip 10.0.0.3 port 26379 runid {id} flags sentinel]]")
    );
    let unknown = "-ERR No such master with that name";
    assert_eq!(asker.ask("SENTINEL get-master-addr-by-name other"), "null");
    for what in ["master", "replicas", "sentinels", "ckquorum"] {
        assert_eq!(asker.ask(&format!("SENTINEL {what} other")), unknown);
    }
}

#[test]
fn clients_get_reachable_endpoints() {
    let mut asker = TestClient::of(view(1, &[]), true);
    let ask = "SENTINEL get-master-addr-by-name mymaster";
    assert_eq!(asker.ask(ask), "[10.0.0.1 6380]");
    // A node that does not know its own address reports the one that the client connected to.
    let mut view = view(1, &[]);
    let nowhere = [String::new(), String::new()];
    view.primary.as_mut().expect("there is one").hosts = nowhere;
    assert_eq!(TestClient::of(view, false).ask(ask), "[10.0.0.9 6379]");
    let mut unformed = TestClient::of(View::default(), false);
    assert_eq!(unformed.ask(ask), "null");
    assert_eq!(unformed.ask("SENTINEL masters"), "[]");
}

/// The Sentinel port must answer `HELLO` with a `mode` field and send maps to RESP3 clients.
/// StackExchange.Redis needs the field, node-redis needs `HELLO`, and both, like redis-py, expect
/// maps.
#[test]
fn clients_of_protocol_3_get_maps() {
    let mut asker = TestClient::of(view(1, &[2]), false);
    assert!(asker.ask("HELLO").contains(" mode sentinel "));
    let hello = asker.ask("HELLO 3 AUTH default secret SETNAME me");
    assert!(
        hello.contains(" mode=sentinel ") && hello.contains(" proto=3 "),
        "{hello}"
    );
    assert_eq!(asker.ask("CLIENT GETNAME"), "me");
    assert!(
        asker
            .ask("SENTINEL masters")
            .starts_with("[{name=mymaster ip=10.0.0.1 port=6379 ")
    );
    assert!(
        asker
            .ask("SENTINEL replicas cache")
            .starts_with("[{name=10.0.0.2:6379 ")
    );
    assert!(asker.ask("HELLO 4").starts_with("-NOPROTO"));
}

#[test]
fn a_new_primary_is_published() {
    let switched = [
        "[message +sdown master mymaster 10.0.0.1 6379]",
        "[message +switch-master mymaster 10.0.0.1 6379 10.0.0.2 6379]",
        "[message +switch-master cache 10.0.0.1 6379 10.0.0.2 6379]",
    ];
    let mut asker = TestClient::of(view(1, &[2, 3]), false);
    assert_eq!(
        asker.ask("SUBSCRIBE +switch-master"),
        "[subscribe +switch-master 1]"
    );
    assert_eq!(asker.ask("PING"), "[pong ]");
    // The primary is lost and no successor has been elected yet.
    let unled = View {
        primary: None,
        ..view(2, &[1, 2, 3])
    }
    .after(&view(1, &[2, 3]));
    assert_eq!(unled.primary, Some(node(1)));
    asker.client.on_view(Arc::new(unled), &mut asker.out);
    assert_eq!(asker.said(), [""; 0]);
    asker
        .client
        .on_view(Arc::new(view(2, &[3])), &mut asker.out);
    assert_eq!(asker.said(), switched[1..]);

    let mut asker = TestClient::of(view(1, &[2, 3]), false);
    asker.ask("HELLO 3");
    assert_eq!(asker.ask("PSUBSCRIBE *"), "<psubscribe * 1>");
    assert_eq!(asker.ask("PING"), "PONG");
    asker
        .client
        .on_view(Arc::new(view(2, &[1, 3])), &mut asker.out);
    let said = asker.said();
    let wanted = [
        "<pmessage * +sdown master mymaster 10.0.0.1 6379>",
        "<pmessage * +switch-master mymaster 10.0.0.1 6379 10.0.0.2 6379>",
        "<pmessage * +slave slave 10.0.0.1:6379 10.0.0.1 6379 @ mymaster 10.0.0.2 6379>",
    ];
    assert_eq!(said[..3], wanted);
    assert_eq!(asker.ask("PUNSUBSCRIBE"), "<punsubscribe * 0>");
    asker
        .client
        .on_view(Arc::new(view(1, &[2, 3])), &mut asker.out);
    assert_eq!(asker.said(), [""; 0]);
}

#[test]
fn a_lost_primary_is_published_and_keeps_its_down_time() {
    let lost_at = |at| {
        let mut unled = view(2, &[1, 2]);
        (unled.primary, unled.replicas[0].down_since) = (None, Some(at));
        unled
    };
    let (well, at) = (view(1, &[2]), std::time::Instant::now());
    let lost = lost_at(at).after(&well);
    assert_eq!(lost_at(at + Duration::from_secs(1)).after(&lost), lost);

    let mut asker = TestClient::of(well.clone(), false);
    asker.ask("PSUBSCRIBE *");
    for (view, channel) in [(lost, "+sdown"), (well, "-sdown")] {
        asker.client.on_view(Arc::new(view), &mut asker.out);
        let event = |name| format!("[pmessage * {channel} master {name} 10.0.0.1 6379]");
        assert_eq!(asker.said(), ["mymaster", "cache"].map(event));
    }
}

#[test]
fn unsupported_commands_are_rejected() {
    let mut asker = TestClient::of(view(1, &[2]), false);
    assert!(
        asker
            .ask("GET key")
            .starts_with("-ERR unknown command 'get'")
    );
    assert!(
        asker
            .ask("SENTINEL remove mymaster")
            .starts_with("-ERR SENTINEL REMOVE is not supported")
    );
    assert!(
        asker
            .ask("SENTINEL master")
            .starts_with("-ERR wrong number of arguments")
    );
    assert!(asker.ask("HELLO x").starts_with("-ERR"));
    let long = "x".repeat(COMMAND_MAX);
    assert!(asker.ask(&format!("SUBSCRIBE {long}")).starts_with("-ERR"));
    assert!(
        asker
            .ask("SENTINEL ckquorum mymaster")
            .starts_with("OK 3 usable")
    );
    let alone = View {
        voters_up: 1,
        ..view(1, &[2])
    };
    let mut asker = TestClient::of(alone, false);
    assert!(
        asker
            .ask("SENTINEL ckquorum mymaster")
            .starts_with("-NOQUORUM 1 usable")
    );
}

#[test]
fn ckquorum_names_a_missing_primary() {
    let electing = View {
        is_led: false,
        ..view(1, &[2])
    };
    let reply = TestClient::of(electing, false).ask("SENTINEL ckquorum mymaster");
    assert!(reply.starts_with("-NOQUORUM This node knows no primary"));
}

#[test]
fn first_primary_after_a_restart_is_announced_unless_guessed() {
    let started = View {
        primary: None,
        ..view(1, &[1, 2])
    };
    let events = |next: View| {
        next.after(&started)
            .events(&started, "m", &ClientRoute::default())
    };
    let switch = ("+switch-master", "m 10.0.0.1 6379 10.0.0.2 6379".to_owned());
    assert_eq!(events(view(2, &[1])), [switch]);
    assert!(
        events(View {
            is_cut_off: true,
            ..started.clone()
        })
        .is_empty()
    );
}

async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let len = timeout(IO_TIMEOUT, stream.read_buf(&mut read)).await;
        let len = len
            .expect("it says something")
            .expect("the connection is there");
        assert!(
            len > 0,
            "it ended behind {:?}",
            String::from_utf8_lossy(&read)
        );
    }
    String::from_utf8(read).expect("a text")
}

async fn start(seen: watch::Receiver<Arc<View>>, connections: usize) -> std::net::SocketAddr {
    let shared = Shared {
        guard: Arc::default(),
        names: ["mymaster".to_owned()].into(),
        view: seen,
        tls: Tls::default(),
        clients: Arc::default(),
        excess: Account::default(),
        buffers: Account::default(),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let at = listener.local_addr().expect("its address");
    tokio::spawn(accept(
        listener,
        shared,
        Arc::new(Semaphore::new(connections)),
    ));
    at
}

#[tokio::test]
async fn connections_share_a_limit_on_memory() {
    let (_shown, seen) = watch::channel(Arc::new(view(1, &[2])));
    let (at, mut open) = (start(seen, 200).await, Vec::new());
    for (command, kept) in [("PING a", 50..51), ("CLIENT SETNAME", 60..100)] {
        for _ in 0..50 {
            let mut stream = TcpStream::connect(at).await.expect("it listens");
            let request = format!("{command} {:060000}\r\n", 0);
            if stream.write_all(request.as_bytes()).await.is_ok() && stream.read_u8().await.is_ok()
            {
                open.push(stream);
            }
        }
        assert!(kept.contains(&open.len()), "{command}: {}", open.len());
    }
    let mut stream = TcpStream::connect(at).await.expect("it listens");
    let request = "INFO\r\n".repeat(100) + "PING\r\n";
    stream
        .write_all(request.as_bytes())
        .await
        .expect("it reads");
    read_until(&mut stream, "+PONG\r\n").await;
}

#[tokio::test]
async fn handles_fragmented_commands_and_events() {
    let (shown, seen) = watch::channel(Arc::new(view(1, &[2])));
    let at = start(seen, 1).await;
    let mut stream = TcpStream::connect(at).await.expect("it listens");
    for piece in [
        "PI",
        "NG\r\nPING\r\n*2\r\n$9\r\nSUBSCRIBE\r\n$14\r\n+switch",
        "-master\r\n",
    ] {
        stream.write_all(piece.as_bytes()).await.expect("it reads");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let answers = read_until(&mut stream, ":1\r\n").await;
    assert!(answers.starts_with("+PONG\r\n+PONG\r\n*3\r\n"), "{answers}");
    shown.send_replace(Arc::new(view(2, &[1])));
    let news = "$36\r\nmymaster 10.0.0.1 6379 10.0.0.2 6379\r\n";
    read_until(&mut stream, news).await;

    // The connection limit is 1, so a second client is disconnected.
    let mut second = TcpStream::connect(at).await.expect("it listens");
    assert_eq!(second.read(&mut [0; 9]).await.expect("an end"), 0);
    stream.write_all(b"QUIT\r\n").await.expect("it reads");
    read_until(&mut stream, "+OK\r\n").await;
    assert_eq!(stream.read(&mut [0; 9]).await.expect("an end"), 0);
}
