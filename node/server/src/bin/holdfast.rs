//! The `holdfast` binary: the same program as `holdfast-server`, named for interactive use.

#[global_allocator]
static ALLOCATOR: holdfast_os::memory::Counting = holdfast_os::memory::Counting;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
