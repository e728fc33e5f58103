//! Prints jobs, their attempts and their output.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use nexus_client::find::Volume;
use nexus_control::calls;
use nexus_errors::Context;
use nexus_kernel::util::text::printable;
use nexus_services::api::Blob;
use nexus_services::api::jobs::{AttemptInfo, JobInfo, JobState, Outcome};

use crate::confined::command_line;
use crate::exit::CommandResult;
use crate::output::{Format, field, print_line, size, table, warn};
use crate::services::{or_dash, time};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// How many digits of a digest are shown.
const DIGITS: usize = 12;

pub(super) fn list(volume: &Volume, state: Option<JobState>, limit: u64, format: Format) -> CommandResult {
    let mut jobs = Vec::<JobInfo>::new();
    while (jobs.len() as u64) < limit {
        let page = volume.call(calls::list_jobs(state, jobs.last().map(|job| job.id), limit - jobs.len() as u64))?;
        if page.is_empty() {
            break;
        }
        jobs.extend(page);
    }
    let row = |job: &JobInfo| {
        let attempts = job.attempts.last().map_or(0, |attempt| attempt.number);
        [
            job.id.to_string(),
            job.state.to_string(),
            attempts.to_string(),
            job.runs_as.clone(),
            or_dash(job.trigger.as_ref()),
            time(job.submitted_ms / 1000),
            command_line(&job.command),
        ]
    };
    let lines = match jobs.is_empty() {
        true => vec!["no jobs".to_owned()],
        false => {
            table(["JOB", "STATE", "ATTEMPTS", "RUNS AS", "TRIGGER", "SUBMITTED", "COMMAND"], jobs.iter().map(row))
        }
    };
    format.print(&lines, &jobs)
}

pub(super) fn describe(job: &JobInfo) -> Vec<String> {
    let state = match job.ready_ms {
        Some(ready_ms) if !job.attempts.is_empty() => format!("queued, next attempt from {}", time(ready_ms / 1000)),
        _ if job.is_cancelling => "running, being cancelled".to_owned(),
        _ => job.state.to_string(),
    };
    let mut lines = vec![field("job", job.id), field("state", state), field("command", command_line(&job.command))];
    lines.extend(job.script.iter().map(|hash| field("script", short(hash))));
    lines.extend([field("owner", &job.owner), field("runs as", &job.runs_as), field("priority", job.priority)]);
    lines.push(field("submitted", time(job.submitted_ms / 1000)));
    lines.extend(job.key.iter().map(|key| field("key", printable(key))));
    lines.extend(job.rerun_of.map(|id| field("rerun of", id)));
    lines.extend(job.trigger.iter().map(|name| field("trigger", name)));
    lines.extend(job.variables.get("event.path").map(|path| field("file", printable(&path.0))));
    lines.extend(job.attempts.iter().map(attempt_line));
    lines
}

fn short(digest: &str) -> &str {
    digest.get(..DIGITS).unwrap_or(digest)
}

fn attempt_line(attempt: &AttemptInfo) -> String {
    let detail = if attempt.detail.is_empty() { String::new() } else { format!(" ({})", printable(&attempt.detail)) };
    let mut parts = vec![match attempt.outcome {
        None => format!("running on {}", attempt.worker.as_deref().unwrap_or(&attempt.node)),
        Some(outcome @ (Outcome::Merged | Outcome::Finished)) => format!("{outcome}{detail}"),
        Some(outcome) => format!("{}{detail}, branch dropped", outcome.to_string().replace('_', " ")),
    }];
    let inputs = attempt.inputs.clone().unwrap_or_default();
    let skills: Vec<_> =
        inputs.skills.iter().map(|skill| format!("{}@{}", printable(&skill.name), short(&skill.digest))).collect();
    let context = inputs.context.map(|digest| format!("context {}", short(&digest)));
    let given: Vec<_> =
        context.into_iter().chain((!skills.is_empty()).then(|| format!("skills {}", skills.join(" ")))).collect();
    parts.extend((!given.is_empty()).then(|| given.join(", ")));
    format!("attempt {}: {}", attempt.number, parts.join("; "))
}

/// Prints the output of an attempt. On a terminal, control characters are escaped.
pub(super) fn logs(volume: &Volume, id: u64, mut attempt: Option<u64>, follow: bool, format: Format) -> CommandResult {
    let (mut next, mut stdout) = (0, std::io::stdout());
    loop {
        let calls::Output { attempt: number, offset, bytes: Blob(bytes), is_complete } =
            volume.call(calls::job_output(id, attempt, next))?;
        if format.json {
            let output = String::from_utf8_lossy(&bytes);
            let value = serde_json::json!({"job": id, "attempt": number, "dropped_bytes": offset, "output": output, "complete": is_complete});
            return format.print(&[], &value);
        }
        if offset > next {
            warn(&format!("{} of output are no longer kept", size(offset - next)));
        }
        let shown = if stdout.is_terminal() { harmless(&bytes).into_bytes() } else { bytes.clone() };
        match stdout.write_all(&shown).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
            written => written.context("cannot write the output")?,
        }
        if is_complete || !follow {
            return if number == 0 && stdout.is_terminal() {
                print_line("the job has not run")
            } else {
                Ok(ExitCode::SUCCESS)
            };
        }
        (attempt, next) = (Some(number).filter(|number| *number > 0), offset + bytes.len() as u64);
        std::thread::sleep(FOLLOW_INTERVAL);
    }
}

fn harmless(bytes: &[u8]) -> String {
    let escape =
        |c: char| if matches!(c, '\n' | '\t' | '\\') { c.to_string() } else { printable(&c.to_string()).to_string() };
    String::from_utf8_lossy(bytes).chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn output_cannot_control_the_terminal() {
        let shown = super::harmless(b"a\\\tb\x1b]0;title\x07\r\n");
        assert!(
            shown.starts_with("a\\\tb") && shown.ends_with('\n') && !shown.contains(['\x1b', '\x07', '\r']),
            "{shown:?}"
        );
    }
}
