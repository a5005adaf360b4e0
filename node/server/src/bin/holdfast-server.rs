//! The `holdfast-server` binary: the server and the `holdfast` subcommands.

#[global_allocator]
static ALLOCATOR: holdfast_os::memory::Counting = holdfast_os::memory::Counting;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
