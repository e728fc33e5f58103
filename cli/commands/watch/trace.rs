//! `nexus-fuse trace`: prints each request as it finishes.

use std::time::Duration;

use clap::Args;
use nexus::config::input;
use nexus_control::{Reply, Request, TracedRequest, calls};
use nexus_kernel::util::text::printable;
use serde_json::json;

use super::stream::{json_line, latency, watch};
use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, count};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse trace /mnt/nexus             # until interrupted
  nexus-fuse trace --slower-than 10ms
  nexus-fuse trace --errors --json --count 100

Covers all mounts of the volume. Each line has the time in UTC, the process, the user or agent, the
operation, its path, its result and its duration. What Linux answers from its caches never reaches
the daemon. If the output is read too slowly, requests are left out and a line says how many; the
mount never waits.";

/// Print each file operation as it happens
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TraceArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Only requests that failed
    #[arg(long)]
    errors: bool,
    /// Only requests that took longer than this, such as 10ms
    #[arg(long, value_name = "DURATION", value_parser = input::duration_with_unit)]
    slower_than: Option<Duration>,
    /// Exit after this many requests
    #[arg(short = 'n', long, value_name = "N", value_parser = input::count)]
    count: Option<u64>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &TraceArgs) -> CommandResult {
    let (mut left, json) = (args.count.unwrap_or(u64::MAX), args.format.json);
    let is_wanted = |request: &&TracedRequest| {
        (!args.errors || request.has_failed())
            && args.slower_than.is_none_or(|limit| Duration::from_nanos(request.duration_ns) > limit)
    };
    watch(&args.volume, &Request::Trace, |part| {
        let Reply::Trace { requests, lost } = part else { return Err(calls::unexpected(&part)) };
        let mut text = match lost {
            0 => String::new(),
            _ if json => json_line(&json!({ "lost": lost }))?,
            _ => format!("lost {}: the output is not read fast enough\n", count(lost, "request")),
        };
        for request in requests.iter().filter(is_wanted).take(usize::try_from(left).unwrap_or(usize::MAX)) {
            text += &if json { json_line(request)? } else { format!("{}\n", printable(&line(request))) };
            left -= 1;
        }
        Ok((text, left == 0))
    })
}

fn line(request: &TracedRequest) -> String {
    let TracedRequest { process, pid, agent, operation, path, .. } = request;
    let time = jiff::Timestamp::from_microsecond(request.time_us).unwrap_or_default().strftime("%H:%M:%S%.6f");
    let to = request.to.as_ref().map(|to| format!(" -> {to}")).unwrap_or_default();
    let offset = request.offset.map(|offset| format!(" at {offset}")).unwrap_or_default();
    let result = match (&request.error, request.offset) {
        (Some(error), _) => error.clone(),
        (None, Some(_)) => count(request.bytes, "byte"),
        (None, None) => "ok".to_owned(),
    };
    format!(
        "{time} {process}[{pid}] {agent} {operation} {path}{to}{offset} = {result} ({})",
        latency(request.duration_ns)
    )
}
