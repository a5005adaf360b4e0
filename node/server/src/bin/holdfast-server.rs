//! The `holdfast-server` binary: the server and the `holdfast` subcommands.

#[global_allocator]
static ALLOCATOR: holdfast_heap::Heap = holdfast_heap::Heap;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
