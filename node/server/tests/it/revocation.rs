//! Tests that revoked access stays revoked, and that a node's files change other nodes only when
//! they are edited.

use crate::harness::client::{Reply, words};
use crate::harness::{Cluster, NodeRef};
use crate::shared_settings::{check, config_file, reply, restart, wait};
use std::fs;

/// Restarts a node with this text in place of the file that the test kit generates.
fn restart_with(cluster: &mut Cluster, node: NodeRef, text: &str) {
    cluster.kill(node);
    let command = cluster.command(node);
    fs::write(config_file(cluster, node), text).unwrap();
    cluster.spawn_by(node, command);
}

#[test]
fn a_deletion_wins_over_a_stale_transaction_and_ends_logins() {
    let (mut cluster, all @ [a, b, witness]) = Cluster::durable_server();
    check(&cluster, &[a], "ACL SETUSER ann on >old ~* +@all", "OK");
    cluster.kill(b);
    check(&cluster, &[a], "ACL DELUSER ann", "1");
    cluster.kill(a);
    cluster.kill(witness);
    cluster.spawn(b);
    let stale = "MULTI; ACL SETUSER ann on >more; EXEC";
    wait(&mut cluster, &[b], stale, "nothing was changed");
    let mut ann = cluster.client(b);
    for line in ["AUTH ann old", "MULTI", "ACL SETUSER heir on >more +@all"] {
        ann.run(line);
    }
    ann.send(&[b"EXEC"]).expect("sent");
    cluster.start_all();
    assert!(!matches!(ann.receive(), Ok(Reply::Array(_))));
    check(&cluster, &all, "AUTH heir more", "WRONGPASS");
    wait(&mut cluster, &all, "AUTH ann old", "WRONGPASS");
    check(&cluster, &all, "AUTH ann more", "WRONGPASS");

    wait(&mut cluster, &[b], "ACL SETUSER ann on >old ~* +@all", "OK");
    wait(&mut cluster, &all, "AUTH ann old", "OK");
    let mut clients = all.map(|node| cluster.client(node));
    clients.iter_mut().for_each(|it| it.ok("AUTH ann old"));
    let again = "MULTI; ACL DELUSER ann; ACL SETUSER ann on >old ~* +@all; EXEC";
    check(&cluster, &[a], again, "1 OK");
    cluster.wait("the logins to end", |_| {
        clients
            .iter_mut()
            .all(|it| it.try_run("ACL WHOAMI").is_err())
    });
    check(&cluster, &all, "AUTH ann old", "OK");

    // A transaction may also write, and may delete its own user.
    let primary = [a, b]
        .into_iter()
        .find(|it| reply(&cluster, *it, "ROLE").starts_with("master"));
    let last = "AUTH ann old; MULTI; INCR k; ACL DELUSER ann; EXEC";
    check(&cluster, &[primary.unwrap()], last, "1 1");
    wait(&mut cluster, &all, "AUTH ann old", "WRONGPASS");
}

#[test]
fn a_demoted_user_cannot_promote_itself_at_a_stale_node() {
    let mut cluster = Cluster::new().common("rename-command ACL users");
    let all @ [a, b, witness] = cluster.add_durable_server();
    check(&cluster, &[a], "users SETUSER ann on >pw +@all", "OK");
    wait(&mut cluster, &all, "AUTH ann pw", "OK");
    cluster.kill(b);
    check(&cluster, &[a], "users SETUSER ann -@admin", "OK");
    cluster.kill(a);
    cluster.kill(witness);
    cluster.spawn(b);
    wait(&mut cluster, &[b], "AUTH ann pw", "OK");
    let [mut plain, mut queued] = [(); 2].map(|()| cluster.client(b));
    plain.ok("AUTH ann pw");
    for line in ["AUTH ann pw", "MULTI", "users SETUSER ann +@all"] {
        queued.run(line);
    }
    let promote: [&[u8]; 4] = [b"users", b"SETUSER", b"ann", b"+@all"];
    plain.send(&promote).expect("sent");
    queued.send(&[b"EXEC"]).expect("sent");
    cluster.start_all();
    for mut client in [plain, queued] {
        let reply = words(&client.receive().expect("a reply"));
        let refusals = ["NOPERM", "nothing was changed"];
        assert!(refusals.iter().any(|it| reply.contains(it)), "{reply}");
    }
    wait(&mut cluster, &all, "AUTH ann pw; users LIST", "NOPERM");
}

#[test]
fn a_rewritten_file_has_the_current_password_and_only_edits_reach_other_nodes() {
    let mut cluster = Cluster::new()
        .common("requirepass old")
        .common("maxmemory 1g");
    let all @ [a, b, _] = cluster.plan_durable_server();
    all.into_iter().for_each(|node| cluster.spawn(node));
    cluster.wait_joined(&all);
    wait(&mut cluster, &all, "AUTH old; SET k v", "OK");
    let path = config_file(&cluster, b);
    let original = fs::read_to_string(&path).unwrap();
    let change = "AUTH old; CONFIG SET maxmemory 2g; ACL SETUSER default >new <old -debug";
    wait(&mut cluster, &[a], change, "OK");
    let stale = r#""stale_passwords":["requirepass"]"#;
    wait(&mut cluster, &all, "AUTH new; HOLDFAST REPORT", stale);
    check(&cluster, &[b], "AUTH new; CONFIG REWRITE", "OK");
    assert!(!reply(&cluster, b, "AUTH new; HOLDFAST REPORT").contains(stale));
    let rewritten = fs::read_to_string(&path).unwrap();
    assert!(!rewritten.contains("user default"), "{rewritten}");

    // The reply to a change shows that all nodes have merged the restarted node's map.
    let sync = "AUTH new; CONFIG SET lfu-decay-time 7";
    wait(&mut cluster, &[b], sync, "OK");
    for text in [&rewritten, &original] {
        restart_with(&mut cluster, b, text);
        wait(&mut cluster, &[b], sync, "OK");
        check(&cluster, &all, "AUTH old", "WRONGPASS");
        check(
            &cluster,
            &all,
            "AUTH new; CONFIG GET maxmemory",
            "2000000000",
        );
    }
    assert!(cluster.log(b).contains("'requirepass' is not in effect"));

    // An edit applies to all nodes, and can be undone. A command cannot be undone that way.
    for (file, valid, invalid) in [
        ("edited", "edited", "new"),
        ("old", "edited", "old"),
        ("new", "new", "edited"),
    ] {
        restart_with(&mut cluster, b, &rewritten.replace("\"new\"", file));
        wait(&mut cluster, &[b], &sync.replace("new", valid), "OK");
        wait(&mut cluster, &all, &format!("AUTH {valid}"), "OK");
        check(&cluster, &all, &format!("AUTH {invalid}"), "WRONGPASS");
    }

    cluster.kill(b);
    cluster.wipe(b);
    restart_with(&mut cluster, b, &rewritten);
    wait(&mut cluster, &[b], "AUTH new; GET k", "v");
}

#[test]
fn an_acl_file_neither_hides_the_password_nor_restores_access() {
    for durability in ["durability async", "durability quorum"] {
        let mut cluster = Cluster::new();
        let users = cluster.dir().join("users.acl");
        let lines = "user shop on >old ~a\nuser gone on >old";
        fs::write(&users, lines).unwrap();
        let file = format!("aclfile {}", users.display());
        let node = [cluster.add_node(&[durability, "requirepass pw", &file])];
        restart(&mut cluster, &node);
        wait(
            &mut cluster,
            &node,
            "AUTH pw; CLUSTER ADDSLOTSRANGE 0 16383",
            "OK",
        );
        wait(&mut cluster, &node, "AUTH pw; SET k v", "OK");
        let revoke = "AUTH pw; ACL DELUSER gone; ACL SETUSER shop >new <old";
        let report = "AUTH pw; HOLDFAST REPORT";
        let lacks = format!(r#""lacks_primaryauth":{}"#, durability.ends_with("async"));
        wait(&mut cluster, &node, report, &lacks);
        check(&cluster, &node, "AUTH pw; CONFIG SET primaryauth pw", "OK");
        check(&cluster, &node, report, r#""lacks_primaryauth":false"#);
        check(&cluster, &node, revoke, "OK");
        fs::write(&users, lines.replace("~a", "~b")).unwrap();
        check(&cluster, &node, "AUTH pw; ACL LOAD", "OK");
        check(&cluster, &node, "GET k", "NOAUTH");
        check(&cluster, &node, "AUTH pw; ACL GETUSER shop", "~b");
        let is_durable = durability.ends_with("quorum");
        let [old, new] = if is_durable {
            ["WRONGPASS", "OK"]
        } else {
            ["OK", "WRONGPASS"]
        };
        check(&cluster, &node, "AUTH shop old", old);
        check(&cluster, &node, "AUTH gone old", old);
        check(&cluster, &node, "AUTH shop new", new);
        check(
            &cluster,
            &node,
            "AUTH pw; ACL SETUSER default >more; ACL SAVE",
            "OK",
        );
        restart(&mut cluster, &node);
        cluster.wait("a warning", |it| {
            it.log(node[0]).contains("not in 'requirepass'")
        });
    }
}

#[test]
fn removing_a_saved_user_from_the_acl_file_deletes_it() {
    let mut cluster = Cluster::new();
    let all @ [a, ..] = cluster.plan_durable_server();
    let file = cluster.dir().join("users.acl");
    let without = "user default on nopass ~* &* +@all\n";
    fs::write(&file, without).unwrap();
    cluster.configure(a, &format!("aclfile {}", file.display()));
    // A node that has not joined cannot promise a revocation.
    cluster.spawn(a);
    wait(&mut cluster, &[a], "ACL DELUSER ann", "has not joined");
    cluster.start_all();
    cluster.wait_joined(&all);
    check(&cluster, &[a], "ACL SETUSER ann on >pw; ACL SAVE", "OK");
    cluster.kill(a);
    fs::write(&file, without).unwrap();
    cluster.spawn(a);
    wait(&mut cluster, &all, "AUTH ann pw", "WRONGPASS");

    // The log names the way out of a lockout.
    wait(&mut cluster, &[a], "ACL SETUSER bob", "OK");
    let advice = "add 'user NEW-NAME on >PASSWORD ~* &* +@all'";
    assert!(!cluster.log(a).contains(advice));
    check(&cluster, &[a], "ACL SETUSER default off", "OK");
    cluster.wait("the advice", |it| it.log(a).contains(advice));
    cluster.kill(a);
    fs::write(&file, format!("{without}user root on >pw ~* &* +@all")).unwrap();
    cluster.spawn(a);
    wait(
        &mut cluster,
        &[a],
        "AUTH root pw; ACL SETUSER default on",
        "OK",
    );
    wait(&mut cluster, &all, "PING", "PONG");
}
