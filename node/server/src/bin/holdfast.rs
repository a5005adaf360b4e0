//! The same program as `holdfast-server`, under the name that people type.

#[global_allocator]
static ALLOCATOR: holdfast_os::memory::Counting = holdfast_os::memory::Counting;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
