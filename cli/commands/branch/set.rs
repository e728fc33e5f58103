//! `nexus-fuse branch set`: changes the time limit or quota of a branch.

use clap::{ArgGroup, Args};
use nexus::config::input;
use nexus_client::values::ttl;
use nexus_control::format::size;
use nexus_control::{RunRequest, calls};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_run::rules::limit::SizeLimit;
use serde_json::{Map, json};

use crate::exit::CommandResult;
use crate::services::time;
use crate::snapshots::CommonArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch set task-17 --ttl 4h
  nexus-fuse branch set task-17 --ttl none --quota 20G

It works while the branch is in use. --ttl also brings back a branch that has expired, with its tokens.";

/// Change the time limit or quota of a branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    /// The branch
    name: String,
    /// Let it expire this long from now, such as 12h, or `none`
    #[arg(long, value_name = "DURATION", value_parser = ttl_or_none, group = "limits")]
    ttl: Option<u64>,
    /// Let it grow by at most this much since its creation, such as 10G, or `none`
    #[arg(long, value_name = "SIZE", group = "limits")]
    quota: Option<SizeLimit>,
    #[command(flatten)]
    common: CommonArgs,
}

fn ttl_or_none(text: &str) -> CodedResult<u64> {
    if input::is_unlimited(text) { Ok(u64::MAX) } else { ttl(text) }
}

/// Runs the command.
pub(super) fn run(args: &SetArgs) -> CommandResult {
    let volume = args.common.volume([])?;
    volume.check_writable()?;
    let name = printable(&args.name);
    let mut lines = Vec::new();
    let mut changed = Map::from_iter([("name".to_owned(), json!(args.name))]);
    if let Some(ttl_sec) = args.ttl {
        let expires = volume.call(calls::expire_branch(args.name.clone(), ttl_sec))?.expires;
        lines.push(match expires {
            Some(expires) => format!("{name} expires at {}", time(expires)),
            None => format!("{name} does not expire"),
        });
        changed.insert("expires".to_owned(), json!(expires));
    }
    if let Some(quota) = args.quota {
        if let Err(error) = volume.send(RunRequest::LimitBranch { name: args.name.clone(), quota_bytes: quota.bytes }) {
            let done = if args.ttl.is_some() { "; only --ttl has taken effect" } else { "" };
            return Err(error.reword(|error| format!("{error}{done}")));
        }
        lines.push(match quota.finite() {
            Some(bytes) => format!("{name} may grow by {}", size(bytes)),
            None => format!("{name} may grow without a limit"),
        });
        changed.insert("quota_bytes".to_owned(), json!(quota.finite()));
    }
    args.common.format.print(&lines, &changed)
}
