//! The `nexus-fuse` program. Everything that it does is in `nexus-cli`.

fn main() -> std::process::ExitCode {
    nexus_cli::run(std::env::args_os())
}
