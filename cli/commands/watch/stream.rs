//! Prints the parts that the daemon streams to `top` and `trace`.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::time::Duration;

use nexus_client::find;
use nexus_control::{ControlError, Reply, Request};
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use serde::Serialize;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{escape_json, warn};

/// The daemon sends something every second, so a longer silence means that it hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The text to print for a part of the reply, and whether it is the last.
pub(crate) type Shown = (String, bool);

/// Prints what `show` makes of each part, until it has had enough, the output is closed or the daemon exits.
pub(super) fn watch(
    volume: &VolumeSelector,
    request: &Request,
    mut show: impl FnMut(Reply) -> CodedResult<Shown>,
) -> CommandResult {
    let volume = find::by_name(volume.name(), None)?;
    let (mut has_started, mut is_done) = (false, false);
    let mut print = |part| {
        if !std::mem::replace(&mut has_started, true) {
            warn(&format!("watching {}", volume.name()));
        }
        let (text, is_last) = show(part)?;
        let mut out = std::io::stdout().lock();
        is_done = match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
            Ok(()) => is_last,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => true,
            Err(error) => return Err(CodedError::from(error).context("cannot write the output")),
        };
        // Only an error ends a stream early.
        if is_done { Err(error!(Interrupted, "the output has ended")) } else { Ok(()) }
    };
    match volume.client().and_then(|client| client.stream(request, TIMEOUT, &mut print)) {
        _ if is_done => {}
        Ok(_) => warn("the daemon has stopped"),
        Err(ControlError::Io { error, .. }) if has_started && error.kind() == ErrorKind::UnexpectedEof => {
            warn("the daemon has stopped");
        }
        Err(error) => return Err(volume.explain(error)),
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn json_line(value: &impl Serialize) -> CodedResult<String> {
    serde_json::to_string(value).map(|json| escape_json(&json) + "\n").or_code(ErrorCode::Protocol)
}

/// A latency in a suitable unit.
pub(super) fn latency(nanoseconds: u64) -> String {
    match nanoseconds {
        ..1_000_000 => format!("{}us", nanoseconds / 1000),
        1_000_000..1_000_000_000 => format!("{:.1}ms", nanoseconds as f64 / 1e6),
        _ => format!("{:.2}s", nanoseconds as f64 / 1e9),
    }
}
