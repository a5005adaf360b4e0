//! Tests logins through an LDAP directory.

mod mock;
mod slapd;

use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::proxy::Proxy;
use crate::proxy_logins::{set_user, start_proxy};
use crate::shared_settings::{check, wait};
use crate::tls::certificates::Authority;
use mock::Mock;
use slapd::Slapd;
use std::io::Write;

const UNAVAILABLE: &str = "LDAP authentication is unavailable";

fn cluster_with(servers: &str) -> Cluster {
    Cluster::new()
        .common(&format!("ldap.servers \"{servers}\""))
        .common("ldap.bind_dn_suffix ,o=test")
        .common("ldap.timeout_ldap_operation 600")
        .common("user ann on >local ~ann* +@all")
}

fn standalone(servers: &str) -> (Cluster, NodeRef) {
    let mut cluster = cluster_with(servers);
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    (cluster, node)
}

/// Sends commands, separated by `; `, in one packet on a new connection.
fn pipeline(cluster: &Cluster, node: NodeRef, commands: &str) -> Client {
    let mut client = cluster.client(node);
    let lines = commands.replace("; ", "\r\n") + "\r\n";
    client.socket().write_all(lines.as_bytes()).unwrap();
    client
}

#[track_caller]
fn expect(client: &mut Client, replies: &[&str]) {
    for expected in replies {
        let reply = words(&client.receive().unwrap());
        assert!(reply.contains(expected), "{reply} lacks {expected}");
    }
}

#[test]
fn both_modes_work_with_openldap() {
    let authority = Authority::new();
    let Some(mut slapd) = Slapd::new(&authority) else {
        return;
    };
    let (mut cluster, node) = standalone(&slapd.url());
    slapd.start(&mut cluster);
    let mut admin = cluster.client(node);
    for name in ["doe,j", "\\61nn", "ann.uid", "doe(j)", "ann*", "twin"] {
        admin.ok(&format!("ACL SETUSER {name} on +@all"));
    }
    admin.ok("CONFIG SET requirepass admin slowlog-log-slower-than 0 loglevel debug");
    let search = "ldap.auth_mode search+bind ldap.search_base o=test";
    let account = "ldap.search_bind_dn cn=service,o=test ldap.search_bind_passwd secret";
    for (directives, commands, expected) in [
        ("", "AUTH ann secret; ACL WHOAMI", "ann"),
        ("", "HELLO 3 SETNAME auth AUTH ann secret; GET x", "NOPERM"),
        ("", "AUTH ann secret; AUTH ann wrong", "WRONGPASS"),
        ("", "AUTH ann local", "OK"),
        ("", "AUTH doe,j secret", "OK"),
        ("", "AUTH \\61nn secret", "WRONGPASS"),
        ("", "AUTH service secret", "WRONGPASS"),
        ("", "AUTH default secret", "WRONGPASS"),
        // An anonymous search finds nothing.
        (search, "AUTH ann.uid secret", "WRONGPASS"),
        (account, "AUTH ann.uid secret", "OK"),
        ("", "AUTH ann.uid wrong", "WRONGPASS"),
        ("", "AUTH doe(j) secret", "OK"),
        ("", "AUTH ann* secret", "WRONGPASS"),
        ("", "AUTH twin secret", "WRONGPASS"),
        ("ldap.search_filter !(cn=twin1)", "AUTH twin secret", "OK"),
        (
            "ldap.search_dn_attribute title",
            "AUTH twin secret",
            "WRONGPASS",
        ),
        ("ldap.search_dn_attribute seeAlso", "AUTH twin secret", "OK"),
        ("ldap.search_scope base", "AUTH twin secret", "WRONGPASS"),
        (
            "ldap.search_bind_passwd secret2",
            "AUTH twin secret",
            UNAVAILABLE,
        ),
        ("", "AUTH admin; INFO ldap", "unhealthy,error=the bind as"),
        ("", "AUTH admin; INFO ldap", "49 (invalid credentials"),
    ] {
        if !directives.is_empty() {
            admin.ok(&format!("CONFIG SET {directives}"));
        }
        check(&cluster, &[node], commands, expected);
    }
    for line in [
        "'uid=ann*' in 'o=test' found no entry",
        "'uid=twin' in 'o=test' found several entries",
        "found an entry without ldap.search_dn_attribute",
    ] {
        cluster.wait(line, |it| it.log(node).contains(line));
    }
    // An outage does not clear the error of the service account.
    slapd.kill();
    check(&cluster, &[node], "AUTH twin secret", UNAVAILABLE);
    slapd.start(&mut cluster);
    cluster.wait("the earlier error", |_| {
        admin.ask("INFO ldap").contains("error=the bind as")
    });
    admin.ok("CONFIG SET ldap.auth_mode bind ldap.bind_dn_suffix o=test");
    cluster.wait("the hint", |it| it.log(node).contains("leading comma"));
    admin.ok("CONFIG SET ldap.auth_mode search+bind ldap.bind_dn_suffix ,o=test");
    for command in ["CONFIG GET *", "SLOWLOG GET -1", "ACL LOG", "INFO all"] {
        assert!(!words(&admin.run(command)).contains("secret"), "{command}");
    }
    assert!(!cluster.log(node).contains("secret"));
    assert!(
        admin
            .error("CONFIG SET ldap.search_filter ((")
            .contains("valid LDAP filter")
    );
    assert!(
        admin
            .error("CONFIG SET ldap.servers 127.0.0.1")
            .contains("ldap[s]://")
    );
}

#[test]
fn tls_verifies_the_server_and_never_falls_back_to_plaintext() {
    let (authority, stranger, mock) = (Authority::new(), Authority::new(), Mock::start());
    let Some(mut slapd) = Slapd::new(&authority) else {
        return;
    };
    let (mut cluster, node) = standalone("");
    slapd.start(&mut cluster);
    let path = |file| authority.path(file).display().to_string();
    let ldaps = |host| format!("ldaps://{host}:{}", slapd.tls_port);
    for (name, value, expected) in [
        ("tls_ca_cert_path", path("ca.crt"), "WRONGPASS"),
        ("servers", ldaps("127.0.0.1"), UNAVAILABLE),
        ("tls_cert_path", path("client.crt"), UNAVAILABLE),
        ("tls_key_path", path("client.key"), "OK"),
        ("servers", ldaps("127.0.0.2"), UNAVAILABLE),
        ("use_starttls", "yes".into(), UNAVAILABLE),
        ("servers", mock.url.clone(), UNAVAILABLE),
        ("servers", slapd.url(), "OK"),
        (
            "tls_ca_cert_path",
            stranger.path("ca.crt").display().to_string(),
            UNAVAILABLE,
        ),
    ] {
        let set = format!("CONFIG SET ldap.{name} {value}");
        check(
            &cluster,
            &[node],
            &format!("{set}; AUTH ann secret"),
            expected,
        );
    }
    assert_eq!(mock.binds(), 0);
    check(
        &cluster,
        &[node],
        "CONFIG SET ldap.tls_key_path missing",
        "No such file",
    );
}

#[test]
fn a_failed_server_is_avoided_until_it_returns() {
    let (authority, spare) = (Authority::new(), Mock::start());
    let Some(mut slapd) = Slapd::new(&authority) else {
        return;
    };
    let (mut cluster, node) = standalone(&format!("{}, {}", slapd.url(), spare.url));
    let first = |status| format!("server_0:host=127.0.0.1,status={status}");
    wait(&mut cluster, &[node], "INFO ldap", &first("unhealthy"));
    check(&cluster, &[node], "AUTH ann secret", "OK");
    slapd.start(&mut cluster);
    wait(&mut cluster, &[node], "INFO ldap", &first("healthy"));
    check(
        &cluster,
        &[node],
        "CONFIG SET ldap.failure_detector_interval 0",
        "OK",
    );
    // A refusal is final, and a pooled connection that was closed is replaced.
    check(&cluster, &[node], "AUTH ann wrong", "WRONGPASS");
    slapd.kill();
    slapd.start(&mut cluster);
    check(&cluster, &[node], "AUTH ann secret", "OK");
    assert_eq!(spare.binds(), 1);
    slapd.kill();
    check(&cluster, &[node], "AUTH ann secret", "OK");
}

#[test]
fn a_server_that_refuses_all_binds_is_unhealthy_but_a_locked_account_is_final() {
    let (authority, spare) = (Authority::new(), Mock::start());
    let Some(mut slapd) = Slapd::new(&authority) else {
        return;
    };
    let (mut cluster, node) = standalone(&format!("{} {}", slapd.url(), spare.url));
    slapd.disallow_binds();
    slapd.start(&mut cluster);
    let status = "unhealthy,error=the test bind failed with LDAP result code 53";
    wait(&mut cluster, &[node], "INFO ldap", status);
    for (commands, expected) in [
        ("CONFIG SET ldap.failure_detector_interval 0", "OK"),
        ("AUTH ann secret", "OK"),
        ("INFO ldap", status),
        ("AUTH ann locked-account", "WRONGPASS"),
        ("INFO ldap", "server_1:host=127.0.0.1,status=healthy"),
    ] {
        check(&cluster, &[node], commands, expected);
    }
}

#[test]
fn a_lax_or_faulty_directory_admits_nobody_by_mistake() {
    let mock = Mock::start();
    let (cluster, node) = standalone(&mock.url);
    let commands = r#"AUTH ann ""; HELLO 2 AUTH ann ""; AUTH ann "\x00"; AUTH nobody x"#;
    expect(&mut pipeline(&cluster, node, commands), &["WRONGPASS"; 4]);
    check(&cluster, &[node], "MULTI; AUTH ann x; EXEC", "EXECABORT");
    check(&cluster, &[node], "MULTI; AUTH ann local; EXEC", "OK");
    assert_eq!(mock.binds(), 0);
    // A verdict does not outlive a command that fails for another reason.
    check(&cluster, &[node], "HELLO 9 AUTH ann x; AUTH ann x", "OK");
    assert_eq!(mock.binds(), 2);
    check(&cluster, &[node], "INFO ldap", "0:host=127.0.0.1,");
    check(&cluster, &[node], "AUTH ann empty-response", UNAVAILABLE);
    check(&cluster, &[node], "AUTH ann huge-response", UNAVAILABLE);
    let _hang = mock.hang();
    check(
        &cluster,
        &[node],
        "CONFIG SET ldap.timeout_ldap_operation 1; AUTH ann x",
        UNAVAILABLE,
    );
}

#[test]
fn a_slow_login_delays_only_its_own_commands_and_sees_changes_of_the_user() {
    let mock = Mock::start();
    let (mut cluster, node) = standalone(&mock.url);
    for (change, replies) in [
        ("CONFIG SET io-threads 2", ["OK", "bob"]),
        ("AUTH ann local", ["OK", "bob"]),
        ("ACL SETUSER bob off", ["WRONGPASS", "default"]),
        ("ACL DELUSER bob", ["WRONGPASS", "default"]),
        ("CONFIG SET ldap.servers ,", ["WRONGPASS", "default"]),
    ] {
        cluster.client(node).ok("ACL SETUSER bob on +@all");
        let (hang, before) = (mock.hang(), mock.binds());
        let mut client = pipeline(&cluster, node, "PING; AUTH bob x; ACL WHOAMI");
        expect(&mut client, &["PONG"]);
        cluster.wait("the bind", |_| mock.binds() > before);
        cluster.client(node).ask(change);
        drop(hang);
        expect(&mut client, &replies);
    }
}

#[test]
fn one_login_lasts_through_forwarding_and_failover() {
    for is_cluster in [false, true] {
        let mock = Mock::start();
        let mut cluster = cluster_with(&mock.url)
            .common("cluster-pass-on yes")
            .common(LONG_TIMEOUT);
        let (nodes, primary) = match is_cluster {
            true => (cluster.add_durable_shard(), cluster.primary_of(0)),
            false => (cluster.add_durable_server(), cluster.primary()),
        };
        let others = nodes.into_iter().filter(|node| *node != primary);
        let commands = "SET x 1; AUTH ann x; SET ann 1; SET x 1";
        let mut clients: Vec<_> = others
            .map(|node| pipeline(&cluster, node, commands))
            .collect();
        for client in &mut clients {
            expect(client, &["OK", "OK", "OK", "NOPERM"]);
        }
        let hang = mock.hang();
        let mut waiting = pipeline(&cluster, nodes[2], "AUTH ann x; GET ann");
        cluster.client(primary).ok("ACL SETUSER ann resetpass");
        cluster.kill(primary);
        for client in &mut clients {
            cluster.wait("a new primary", |_| client.run("SET ann 2").is_ok());
            assert!(client.error("GET x").starts_with("NOPERM"));
        }
        drop(hang);
        expect(&mut waiting, &["OK", "2"]);
        assert_eq!(mock.binds(), 3);
    }
}

#[test]
fn clients_of_a_proxy_log_in_through_the_nodes() {
    let mock = Mock::start();
    let mut cluster = cluster_with(&mock.url);
    let [seed, ..] = cluster.add_durable_server();
    set_user(&mut cluster, "px own", "+holdfast|nodes");
    let restricted = start_proxy(&cluster, seed, "px");
    let proxies = [Proxy::start(&cluster, seed, ""), restricted];
    let mut clients = proxies.each_ref().map(Proxy::client);
    // The mock accepts every password, but a node refuses an empty one.
    let commands = b"AUTH ann \"\"\r\nAUTH ann remote\r\nSET ann 1\r\nGET other\r\n";
    for client in &mut clients {
        client.socket().write_all(commands).unwrap();
        expect(client, &["WRONGPASS", "OK", "OK", "NOPERM"]);
    }
    let primary = cluster.primary();
    cluster.kill(primary);
    clients.iter_mut().for_each(|it| it.ok("SET ann 2"));
}
