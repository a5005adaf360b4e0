//! The `MODULE` command. All modules are built in: the Lua scripting module and those that provide
//! value types.

use crate::connection::ConnId;
use crate::core::describe::{modules, write_modules};
use crate::executor::Executor;
use crate::rows::*;
use holdfast_config::{NO_MODULES, is_built_in};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::write;

fn module_list(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let c = &mut ex.core.conns[id];
    write_modules(&mut c.out.buf, c.proto);
}

fn module_load(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if is_built_in(&excerpt(argv[2])) {
        return write::ok(ex.core.out(id));
    }
    tracing::warn!("{NO_MODULES}");
    // Clients match on this message.
    ex.core.reply_error(
        id,
        "ERR Error loading the extension. Please check the server logs.",
    );
}

fn module_unload(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let is_it = |(name, _): &(&str, u32)| argv[2].eq_ignore_ascii_case(name.as_bytes());
    let reason = match modules().iter().any(is_it) {
        true => "the module is built into the server",
        false => "no such module with that name",
    };
    ex.core
        .reply_error(id, &format!("ERR Error unloading module: {reason}"));
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("module", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .docs("4.0.0", "")
        .summary("Manages modules.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::help("5.0.0", help).policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded),
    Row::command("list", 2, module_list)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript")
        .tips("nondeterministic_output_order")
        .docs("4.0.0", "O(N)")
        .summary("Lists the modules."),
    Row::command("load", -3, module_load)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript protected no_async_loading")
        .args("path [arg...]")
        .docs("4.0.0", "O(1)")
        .summary("Loads a module."),
    Row::command("loadex", -3, module_load)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript protected no_async_loading")
        .args("path [CONFIG={name value}<configs>...+] [ARGS=args...]")
        .docs("7.0.0", "O(1)")
        .summary("Loads a module using extended parameters."),
    Row::command("unload", 3, module_unload)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript protected no_async_loading")
        .args("name")
        .docs("4.0.0", "O(1)")
        .summary("Unloads a module."),
]);
