//! The command line of `holdfast proxy`.

use holdfast_args::{Arg, ArgAction, ArgMatches, Command, flag, option, value, value_parser};
use holdfast_client::login::{self, Login, environment};
use holdfast_client::{Endpoint, options as connection};
use holdfast_process::proxy::{self, Options, Password};
use std::env::ArgsOs;
use std::process::ExitCode;

const DETAILS: &str = "\
Runs next to an application, and presents a durable server or cluster as one standalone server.
Connections to the proxy stay open when a node fails, and each command is executed once.
Clients log in as the server's users. The proxy's own password comes from a node's URL,
--password-file, HOLDFAST_PASSWORD or REDISCLI_AUTH.";

/// The options that set the server directive of the same name.
const DIRECTIVES: [&str; 12] = [
    "bind",
    "port",
    "unixsocket",
    "unixsocketperm",
    "tls-port",
    "tls-cert-file",
    "tls-key-file",
    "maxclients",
    "metrics-port",
    "metrics-bind",
    "loglevel",
    "log-format",
];

pub fn command() -> Command {
    let nodes = Arg::new("nodes")
        .value_name("HOST:PORT")
        .help("One or more nodes, or a name that resolves to them. The proxy finds the others")
        .required(true)
        .action(ArgAction::Append)
        .value_parser(Endpoint::parse_list);
    let clients = [
        option("bind", "ADDRESSES", "The addresses to listen on").default_value("127.0.0.1 -::1"),
        option(
            "port",
            "PORT",
            "The TCP port [default: 6379, unless there is another listener]",
        )
        .short('p'),
        option("unixsocket", "PATH", "Listen on a Unix socket"),
        option(
            "unixsocketperm",
            "MODE",
            "The socket's permissions, in octal",
        )
        .default_value("700"),
        option("tls-port", "PORT", "Listen for TLS connections").requires("tls-cert-file"),
        option("tls-cert-file", "FILE", "The certificate for --tls-port")
            .requires_all(["tls-key-file", "tls-port"]),
        option("tls-key-file", "FILE", "Its private key").requires("tls-cert-file"),
        flag(
            "tls-auth-clients",
            "Require a client certificate from --cacert",
        )
        .requires_all(["cacert", "tls-port"]),
        option(
            "maxclients",
            "N",
            "The maximum number of clients [default: 10000]",
        ),
    ];
    let servers = [
        option(
            "standby",
            "HOST:PORT",
            "Nodes of the other site. The proxy uses whichever site is the source",
        )
        .action(ArgAction::Append)
        .value_parser(Endpoint::parse_list),
        option(
            "user",
            "NAME",
            "The proxy's ACL user, which needs '+holdfast|nodes' [env: HOLDFAST_USER]",
        ),
        option(
            "password-file",
            "FILE",
            "Read the proxy's password from a file",
        ),
        flag("tls", "Connect to the nodes with TLS"),
        option("cacert", "FILE", "Trusted CA certificates"),
        option("cert", "FILE", "The certificate to present to the nodes").requires("key"),
        option("key", "FILE", "Its private key").requires("cert"),
        option(
            "failover-timeout",
            "SECONDS",
            "How long commands wait for a primary",
        )
        .value_parser(value_parser!(u64).range(1..=3600))
        .default_value("30"),
        flag(
            "split-commands",
            "Split MGET, MSET, DEL and EXISTS across slots. They are then not atomic",
        ),
        option(
            "replica-reads",
            "ZONE",
            "Also read from replicas, never stale. Prefer the nodes in this availability-zone",
        )
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value(""),
    ];
    let monitoring = [
        option("metrics-port", "PORT", "Serve /metrics, /livez and /readyz"),
        option(
            "metrics-bind",
            "ADDRESSES",
            "The addresses for --metrics-port [default: loopback]",
        ),
        option("loglevel", "LEVEL", "The log level [default: notice]")
            .value_parser(["debug", "verbose", "notice", "warning", "nothing"]),
        option("log-format", "FORMAT", "The log format [default: legacy]")
            .value_parser(["legacy", "logfmt", "json"]),
    ];
    holdfast_args::command("proxy", "Hide failovers from an application", DETAILS)
        .arg(nodes)
        .args(clients.map(|arg| arg.help_heading("Clients")))
        .args(servers.map(|arg| arg.help_heading("Nodes")))
        .args(monitoring.map(|arg| arg.help_heading("Monitoring")))
}

fn options(matches: &ArgMatches) -> Result<Options, String> {
    let text = |name| value::<String>(matches, name);
    let yes_no = |is_on| Some(if is_on { "yes" } else { "no" }.to_owned());
    let sites = ["nodes", "standby"].map(|it| connection::endpoints(matches, it));
    let nodes = sites.concat();
    nodes.iter().try_for_each(Endpoint::check_no_database)?;
    let url = Endpoint::merge(&nodes)?;
    let login = Login::find(matches, &url, None, environment);
    login.check_complete()?;
    let password = match login.password.as_ref().map(login::Password::text) {
        Some(None) => Password::File(text("password-file").unwrap_or_default()),
        given => Password::Text(given.flatten().unwrap_or_default().into()),
    };
    let is_secure = connection::is_secure(matches, &url);
    let checks_clients = matches.get_flag("tls-auth-clients");
    match (is_secure, text("cacert").is_some(), text("cert").is_some()) {
        (true, false, _) | (true, _, false) => {
            return Err("TLS to the nodes needs --cacert, --cert and --key".into());
        }
        (false, _, true) => return Err("--cert needs --tls".into()),
        (false, true, _) if !checks_clients => {
            return Err("--cacert needs --tls or --tls-auth-clients".into());
        }
        _ => {}
    }
    let timeout_ms = value::<u64>(matches, "failover-timeout").map(|seconds| seconds * 1000);
    let other_listener = text("unixsocket").or_else(|| text("tls-port"));
    // An option in `DIRECTIVES` overrides these.
    let derived = [
        ("port", other_listener.map(|_| "0".into())),
        ("durability-timeout", timeout_ms.map(|it| it.to_string())),
        ("tls-cluster", yes_no(is_secure)),
        ("tls-auth-clients", yes_no(checks_clients)),
        ("tls-auto-reload-interval", Some("60".into())),
        ("tls-ca-cert-file", text("cacert")),
        ("tls-client-cert-file", text("cert")),
        ("tls-client-key-file", text("key")),
        ("tls-cert-file", text("cert")),
        ("tls-key-file", text("key")),
    ];
    let all = (derived.into_iter()).chain(DIRECTIVES.map(|name| (name, text(name))));
    let [seeds, standby_seeds] = sites.map(|nodes| {
        let places = nodes.iter().map(Endpoint::place);
        places.map(|it| (it.host, it.port)).collect::<Vec<_>>()
    });
    Ok(Options {
        seeds,
        standby_seeds,
        user: login.user.unwrap_or_default(),
        password,
        splits_commands: matches.get_flag("split-commands"),
        replica_reads: matches.get_one("replica-reads").cloned(),
        directives: all.filter_map(|(name, it)| Some((name, it?))).collect(),
    })
}

pub fn run(args: ArgsOs) -> ExitCode {
    match holdfast_args::parse(command(), args, options) {
        Ok(options) => holdfast_args::finish("proxy", proxy::run(options, crate::build())),
        Err(error) => holdfast_args::report(&error),
    }
}
