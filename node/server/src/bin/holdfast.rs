//! The `holdfast` binary: the same program as `holdfast-server`, named for interactive use.

#[global_allocator]
static ALLOCATOR: holdfast_heap::Heap = holdfast_heap::Heap;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
