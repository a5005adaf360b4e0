use super::derived::{Replies, identify};
use super::*;
use holdfast_planner::status::{Status, Verdict};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

const REQUEST: &[u8] = b"*2\r\n$8\r\nHOLDFAST\r\n$6\r\nREPORT\r\n";
const UNLIMITED: Duration = Duration::from_secs(60);

fn listen(timeout: Duration) -> (TcpListener, Observer, [String; 1]) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let mut observer = Observer::new(Target::plain(Address::parse(&address).expect("valid")));
    observer.timeout = timeout;
    (listener, observer, [address])
}

fn answer(stream: &mut TcpStream, id: &str) {
    let mut request = [0; REQUEST.len()];
    stream.read_exact(&mut request).expect("a request");
    assert_eq!(request, REQUEST);
    write!(
        stream,
        "+{{\"me\":{{\"id\":\"{id}\"}},\"commit\":\"\"}}\r\n"
    )
    .expect("sent");
}

#[test]
fn options_override_a_url_in_the_environment() {
    let env: Environment = |name| (name == "HOLDFAST_NODE").then(|| "redis://ann:x@env:1".into());
    for (line, expected) in [
        ("", "env:1 ann x"),
        ("-a y", "env:1 ann y"),
        ("--user bob", "env:1 bob x"),
        ("-h db -p 2", "db:2  "),
        ("--node valkey://:y@db:2/5", "db:2  y"),
    ] {
        let command = holdfast_args::command("test", "", "").args(args());
        let found = holdfast_args::parse(command, line.split_whitespace(), |matches| {
            let login = Observer::from_matches(matches, env)?.login;
            let words = [seed(matches, env), login.user, login.password];
            Ok(words.map(Option::unwrap_or_default).join(" "))
        });
        assert_eq!(found.expect(line), expected);
    }
}

#[test]
fn a_connection_is_reused_until_it_breaks() {
    let (listener, mut observer, seeds) = listen(UNLIMITED);
    let node = std::thread::spawn(move || {
        for ids in [["a", "b"], ["c", "d"]] {
            let (mut stream, _) = listener.accept().expect("a client");
            ids.iter().for_each(|id| answer(&mut stream, id));
        }
    });
    for id in ["a", "b", "c", "d"] {
        assert!(observer.observe(&seeds).report(id).is_some(), "{id}");
    }
    node.join().expect("two connections");
}

#[test]
fn a_hanging_node_is_awaited_once_and_its_late_report_is_discarded() {
    let (listener, mut observer, seeds) = listen(Duration::from_millis(200));
    for _ in 0..3 {
        assert_eq!(observer.observe(&seeds).errors[&seeds[0]], TIMED_OUT);
        observer.timeout = UNLIMITED;
    }
    let node = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        ["late", "fresh"]
            .iter()
            .for_each(|id| answer(&mut stream, id));
    });
    let late = observer.answers.recv().expect("an answer");
    observer.sender.send(late).expect("queued again");
    assert!(observer.observe(&seeds).report("fresh").is_some());
    node.join().expect("one connection");
}

/// The status of an earlier release's durable server, whose replica also reports `extra`.
fn earlier_server(extra: &str) -> Status {
    let data = |office, silences: [&str; 3]| {
        let [a, b, w] = silences;
        format!(
            "durability_office:{office}\ndurability_shard:s\ndurability_leader:a\n\
             durability_member0:id=a,role=data{a}\ndurability_member1:id=b,role=data{b}\n\
             durability_member2:id=w,role=witness{w}"
        )
    };
    let mut round = Observation::new(vec!["hw:1".into()], false);
    for (host, witness, info) in [
        ("ha", "no", data("leader", [",silent_ms=0"; 3])),
        (
            "hb",
            "no",
            format!("{extra}\n{}", data("follower", ["", ",silent_ms=0", ""])),
        ),
        ("hw", "yes", String::new()),
    ] {
        let info = format!(
            "{info}\nrun_id:{host}\ntcp_port:1\nloading:0\nuptime_in_seconds:9\n\
             durability_mode:quorum\n\
             durability_status:quorum=yes,primary=ha:1,ha:1=up,hb:1=up,hw:1=up"
        );
        let config = [("witness", witness), ("durable-nodes", "ha:1 hb:1 hw:1")];
        let replies = Replies {
            info: info.into(),
            config: config
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            ..Replies::default()
        };
        let probe = Probe {
            ip: host.into(),
            report: Ok(replies.report()),
        };
        round.probes.insert(format!("{host}:1"), probe);
    }
    identify(&mut round);
    Status::of(&Cluster::new(&round))
}

#[test]
fn the_members_of_an_earlier_release_are_identified() {
    let status = earlier_server("");
    let nodes = status.nodes.iter().map(|it| (&*it.id, &*it.name));
    assert_eq!(
        Vec::from_iter(nodes),
        [("a", "ha:1"), ("b", "hb:1"), ("w", "hw:1")]
    );
    assert_eq!(status.verdict, Verdict::Healthy, "{status:?}");
    for extra in [
        "loading:1",
        "uptime_in_seconds:0",
        "durability_log_committed:9999",
    ] {
        assert_eq!(earlier_server(extra).shards[0].can_lose, Some(0), "{extra}");
    }
}

#[test]
fn a_name_that_leads_to_another_node_is_rejected() {
    let address = Address::parse("a:1").unwrap();
    let mut observer = Observer::new(Target::plain(address));
    observer.cluster_name = Some("shop".into());
    let seeds = ["a:1", "b:1"].map(String::from);
    for (address, cluster_name, hostname, is_accepted) in [
        ("a:1", "shop", "a", true),
        ("a:1", "blog", "a", false),
        ("a:1", "shop", "b", false),
        ("a:1", "shop", "a.example", true),
        ("10.0.0.2:1", "shop", "b", true),
    ] {
        let mut report = NodeReport::default();
        (report.cluster_name, report.me.hostname) = (cluster_name.into(), hostname.into());
        let result = observer.check_identity(address, &report, &seeds);
        assert_eq!(result.is_ok(), is_accepted, "{cluster_name} {hostname}");
    }
}

#[test]
fn the_commit_of_an_earlier_release_comes_from_info() {
    let (listener, mut observer, seeds) = listen(UNLIMITED);
    let node = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        let replies = b"+{\"me\":{\"id\":\"a\"}}\r\n+redis_git_sha1:dcdc155c\r\n";
        stream.write_all(replies).expect("sent");
        stream
    });
    let cluster = observer.observe(&seeds);
    let report = cluster.report("a").expect("a report");
    assert_eq!(report.commit.as_deref(), Some("dcdc155c"));
    node.join().expect("one connection");
}

#[test]
fn a_round_waits_for_a_slow_node_that_its_peer_hears() {
    let (seed, mut observer, seeds) = listen(Duration::from_secs(2));
    let (slow, ..) = listen(UNLIMITED);
    let port = slow.local_addr().expect("bound").port();
    let peer = format!(r#"{{"id":"b","ip":"127.0.0.1","port":{port},"is_connected":true}}"#);
    let report = format!(r#"+{{"me":{{"id":"a"}},"commit":"","peers":[{peer}]}}"#);
    std::thread::spawn(move || {
        let (mut stream, _) = seed.accept().expect("a client");
        while stream.read_exact(&mut [0; REQUEST.len()]).is_ok() {
            write!(stream, "{report}\r\n").expect("sent");
        }
    });
    let delay = observer.timeout + FALLBACK_DELAY;
    std::thread::spawn(move || {
        let (mut stream, _) = slow.accept().expect("a client");
        std::thread::sleep(delay);
        answer(&mut stream, "b");
    });
    assert!(observer.observe(&seeds).report("b").is_some());
}
