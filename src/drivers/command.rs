//! Runs user-supplied commands that print a secret, such as a key or credentials.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Runs a shell command and returns up to `max_bytes` of its output, or `None` if it was killed after `timeout`.
pub fn output(line: &str, timeout: Duration, max_bytes: u64) -> Result<Option<Vec<u8>>, String> {
    let mut shell = Command::new("sh");
    // A separate process group lets a timeout kill the command's children too.
    shell.arg("-c").arg(line).process_group(0);
    let spawned = shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn();
    let mut child = spawned.map_err(|error| error.to_string())?;
    let group = i32::try_from(child.id()).ok().and_then(rustix::process::Pid::from_raw);
    let (ended, end) = mpsc::channel();
    let waiter = std::thread::Builder::new().name("nexus-key".to_owned()).spawn(move || {
        let mut text = Vec::new();
        let read = child.stdout.take().map(|out| out.take(max_bytes).read_to_end(&mut text));
        // The receiver is gone after a timeout.
        let _ = ended.send((read, text, child.wait()));
    });
    waiter.map_err(|error| error.to_string())?;
    match end.recv_timeout(timeout) {
        Ok((Some(Err(error)), ..) | (_, _, Err(error))) => Err(error.to_string()),
        Ok((_, text, Ok(status))) if status.success() => Ok(Some(text)),
        Ok((.., Ok(status))) => Err(format!("it failed with {status}")),
        Err(_) => {
            if let Some(group) = group {
                // It may have just exited.
                let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            }
            Ok(None)
        }
    }
}
