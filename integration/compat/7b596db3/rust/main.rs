//! The examples and the guide's code as release 0.5.0 has them, in one program so that they are linked only once. The
//! name that it is called by selects one, and `integration/compat/use-library` runs them all.
//!
//! The copies differ from the release only in that `main` is visible here. If one fails to compile, change the library.
#![allow(unreachable_pub, reason = "a program has no API")]

mod branches;
mod create_and_stat;
mod custom_service;
mod guide;
mod methods;
mod serve;
mod shell;
mod undo_on_failure;

use std::path::PathBuf;
use std::process::{ExitCode, Termination};

fn main() -> ExitCode {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    match program.file_name().and_then(|name| name.to_str()) {
        Some("branches") => branches::main().report(),
        Some("create_and_stat") => create_and_stat::main().report(),
        Some("custom_service") => custom_service::main().report(),
        Some("guide") => guide::main().report(),
        Some("serve") => serve::main().report(),
        Some("shell") => shell::main().report(),
        // A run starts the program again under the names of its helpers.
        _ => undo_on_failure::main().report(),
    }
}
