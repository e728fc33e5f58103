//! The server's side: starting and stopping it, whom it admits, and the commands that its clients may send.

mod admission;
mod commands;
mod lifecycle;
mod tree;

use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::tool::Tool;

pub fn cases(_: &Lab) -> Vec<Case> {
    [lifecycle::cases(), admission::cases(), commands::cases(), tree::cases()].into_iter().flatten().collect()
}

/// Sends commands over the network with one token. Their words are separated by spaces.
struct Caller<'a>(&'a Server, &'a Path);

impl Caller<'_> {
    fn command(&self, line: &str) -> Tool {
        self.0.remote_command(self.1, line.split(' '))
    }

    fn ok(&self, line: &str) -> Check<String> {
        self.command(line).ok().during(line)
    }

    fn prints(&self, line: &str, part: &str) -> Check {
        contains(&self.ok(line)?, part).during(line)
    }

    fn refused(&self, line: &str, message: &str) -> Check {
        fails(self.command(line), message).during(line)
    }
}

fn contains(output: &str, part: &str) -> Check {
    ensure!(output.contains(part), "expected {part:?} in {output:?}");
    Ok(())
}

/// Checks that a command fails, and that its error contains `message`.
fn fails(command: Tool, message: &str) -> Check {
    let ended = command.run()?;
    ensure!(ended.code > 0 && ended.err.contains(message), "expected a failure with {message:?}, got {ended:?}");
    Ok(())
}

/// Runs a bash script in `dir`.
fn sh(dir: &Path, script: &str) -> Check<String> {
    Tool::shell(script).within(dir).ok().during(script)
}
