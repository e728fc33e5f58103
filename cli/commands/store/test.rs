//! `nexus-fuse store test`: checks that a bucket can hold a volume, and measures its speed.

use std::process::ExitCode;

use clap::Args;
use nexus::cloud::{NO_FENCING_RISK, ProbeStep, probe};
use nexus::config::{Codec, StoreLocation};
use nexus_errors::error;
use serde_json::{Value, json};

use crate::args::{LocationArgs, hidden_mount_flag};
use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store test s3://bucket/prefix --region eu-west-1
  nexus-fuse store test s3://bucket/prefix --endpoint http://127.0.0.1:9000
  nexus-fuse store test gs://bucket/prefix

Uses the same credentials as a mount from this shell would. Tests listing, uploads, conditional
writes, range reads, multipart uploads and deletion. Prints latency and throughput, and leaves
nothing behind. Exits with 1 if a step fails.";

/// Check that a bucket can hold a volume, and measure its speed
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct TestArgs {
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &TestArgs) -> CommandResult {
    let LocationArgs { url, endpoint, region, no_fencing, .. } = args.location.clone();
    let credentials = args.location.credentials()?;
    let place = StoreLocation { coding: Codec::default(), url: url.clone(), endpoint, region, credentials };
    let steps = Progress::during(&format!("testing {url}"), || probe(&place, !no_fencing))?;
    let (mut lines, ok) = (step_table(&steps), steps.iter().all(|step| step.outcome.is_ok()));
    if ok {
        lines.push(format!("{url} can hold a volume"));
        lines.extend(no_fencing.then(|| NO_FENCING_RISK.to_owned()));
    }
    let steps =
        steps.iter().map(|step| json!({ "step": step.what, "ok": step.outcome.is_ok(), "detail": detail(step) }));
    let _ =
        args.format.print(&lines, &json!({ "url": url.to_string(), "ok": ok, "steps": steps.collect::<Value>() }))?;
    if ok {
        Ok(ExitCode::SUCCESS)
    } else {
        Err(error!(Unsupported, "{url} can't hold a volume").hint("see the failed steps"))
    }
}

fn step_table(steps: &[ProbeStep]) -> Vec<String> {
    let row = |step: &ProbeStep| {
        [if step.outcome.is_ok() { "ok" } else { "FAILED" }, step.what, detail(step)].map(str::to_owned)
    };
    table(["RESULT", "STEP", "DETAIL"], steps.iter().map(row))
}

fn detail(step: &ProbeStep) -> &str {
    match &step.outcome {
        Ok(text) | Err(text) => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_has_a_line() {
        let steps = [
            ProbeStep { what: "list", outcome: Ok("1.5 ms".to_owned()) },
            ProbeStep { what: "store", outcome: Err("access is denied".to_owned()) },
        ];
        assert_eq!(
            step_table(&steps),
            ["RESULT  STEP   DETAIL", "ok      list   1.5 ms", "FAILED  store  access is denied"]
        );
    }
}
