//! `nexus-sim`: the simulator's command line.

use std::process::ExitCode;

#[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
fn main() -> ExitCode {
    nexus_sim::main()
}

#[cfg(not(all(target_arch = "x86_64", target_env = "gnu")))]
fn main() -> ExitCode {
    eprintln!("the simulator needs x86-64 and glibc");
    println!("sim: 0 passed, 0 failed, 1 skipped");
    ExitCode::SUCCESS
}
