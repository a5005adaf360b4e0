//! `cargo sim`: runs simulated clusters.
//!
//! Each seed runs in its own process. For multiple seeds, this program spawns itself once per seed.

fn main() -> std::process::ExitCode {
    #[cfg(madsim)]
    return holdfast_sim_tests::cli::main();
    #[cfg(not(madsim))]
    {
        eprintln!("The simulator is built in a mode of its own. Run it as: cargo sim --help");
        std::process::ExitCode::from(2)
    }
}
