//! The program: the server, and the commands of `holdfast`.

#[global_allocator]
static ALLOCATOR: holdfast_os::memory::Counting = holdfast_os::memory::Counting;

fn main() -> std::process::ExitCode {
    holdfast_server::main()
}
