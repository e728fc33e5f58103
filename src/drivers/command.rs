//! Commands of the user's that print a secret: a key, or credentials.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Up to `most` bytes of what a line for the shell prints; `None` if it was ended as it took longer than `limit`.
pub fn output(line: &str, limit: Duration, most: u64) -> Result<Option<Vec<u8>>, String> {
    let mut shell = Command::new("sh");
    // A group of its own, so that all of it can be ended.
    shell.arg("-c").arg(line).process_group(0);
    let spawned = shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn();
    let mut child = spawned.map_err(|error| error.to_string())?;
    let group = i32::try_from(child.id()).ok().and_then(rustix::process::Pid::from_raw);
    let (ended, end) = mpsc::channel();
    let waiter = std::thread::Builder::new().name("nexus-key".to_owned()).spawn(move || {
        let mut text = Vec::new();
        let read = child.stdout.take().map(|out| out.take(most).read_to_end(&mut text));
        // Nobody may listen any more.
        let _ = ended.send((read, text, child.wait()));
    });
    waiter.map_err(|error| error.to_string())?;
    match end.recv_timeout(limit) {
        Ok((Some(Err(error)), ..) | (_, _, Err(error))) => Err(error.to_string()),
        Ok((_, text, Ok(status))) if status.success() => Ok(Some(text)),
        Ok((.., Ok(status))) => Err(format!("it ended with {status}")),
        Err(_) => {
            if let Some(group) = group {
                // It may just have ended by itself.
                let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            }
            Ok(None)
        }
    }
}
