//! Starts the process of one run, and collects its log and its verdict.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use super::PLAY;
use crate::plan::Plan;
use crate::run::{Check, DEBUG_VARIABLE, Job, Verdict, Violation};

/// The exit status of a run that could not start the simulation.
const CANNOT_START: i32 = 2;
/// How many lines at the end of its log explain a crash.
const CRASH_LINES: usize = 2;

pub(crate) struct Finished {
    pub job: Job,
    pub verdict: Verdict,
    /// The logs of all hosts, on one clock.
    pub log: String,
}

pub(super) fn run(job: &Job, is_debug: bool) -> io::Result<Finished> {
    // The sizes of the program's path, arguments and environment decide its addresses, so they depend on the job alone.
    let output = Command::new("/proc/self/exe")
        .arg0("nexus-sim")
        .args([PLAY, &serde_json::to_string(job)?])
        .env_clear()
        .env(DEBUG_VARIABLE, if is_debug { "1" } else { "0" })
        .stdin(Stdio::null())
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.code() == Some(CANNOT_START) {
        return Err(io::Error::other(log.trim_end()));
    }
    let verdict = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let message = format!("the process has ended with {}: {}", output.status, last_lines(&log, CRASH_LINES));
        Verdict { violation: Some(Violation { check: Check::Crash, message }), ..Verdict::default() }
    });
    Ok(Finished { job: job.clone(), verdict, log })
}

pub(super) fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

impl Finished {
    /// One line, which ends with the hash of the trace.
    pub(super) fn summary(&self) -> String {
        let subject = match &self.job.scenario {
            Some(name) => name.clone(),
            None => format!("{:?}", Plan::of(&self.job).setup.topology),
        };
        let result = self.verdict.violation.as_ref().map_or("passed", |_| "failed");
        let Verdict { simulated, trace_hash, .. } = self.verdict;
        format!(
            "seed {} ({subject}) {result} after {} simulated seconds; trace {trace_hash:016x}",
            self.job.seed,
            simulated.as_secs()
        )
    }
}
