//! Runs its arguments in the current directory, and takes their changes back if they fail.

use std::process::ExitCode;

pub(crate) fn main() -> Result<ExitCode, nexus_run::Error> {
    if let Some(exit) = nexus_run::init() {
        return Ok(exit);
    }
    let run = nexus_run::Run::new(".", std::env::args_os().skip(1)).preset("shell").profile("timeout = '1h'").run()?;
    if run.status() != 0 {
        println!("run {} failed; restored paths: {}", run.number(), run.undo()?.restored_count);
    }
    Ok(run.status().into())
}
