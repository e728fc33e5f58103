//! `nexus-fuse store`: the subcommands that manage a volume's stores.

mod add;
mod ls;
mod rm;
mod set;
mod test;

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::CommandResult;
use crate::output::{count, size, table};
use nexus_control::SpecLimits;
use nexus_control::StoreStatus;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store test s3://bucket/prefix --region eu-west-1
  nexus-fuse store add archive s3://bucket/prefix --region eu-west-1 --mount /mnt/nexus
  nexus-fuse store ls --mount /mnt/nexus
  nexus-fuse place /mnt/nexus/old archive
  nexus-fuse store rm archive --mount /mnt/nexus
  nexus-fuse mount /mnt/far --volume far --store s3://bucket/prefix --region eu-west-1";

/// Manage a volume's stores, and test a bucket
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

/// Runs the command.
pub fn run(args: &StoreArgs) -> CommandResult {
    match &args.command {
        StoreCommand::Test(args) => test::run(args),
        StoreCommand::Add(args) => add::run(args),
        StoreCommand::Set(args) => set::run(args),
        StoreCommand::Ls(args) => ls::run(args),
        StoreCommand::Rm(args) => rm::run(args),
    }
}

#[derive(Subcommand, Debug, Clone)]
enum StoreCommand {
    Test(test::TestArgs),
    Add(add::AddArgs),
    Set(set::SetArgs),
    Ls(ls::LsArgs),
    Rm(rm::RmArgs),
}

/// The timeout of requests about stores. Removing a store first collects its garbage.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A table of stores, for `store ls` and `status`.
pub(super) fn store_table<'a>(stores: impl Iterator<Item = &'a StoreStatus>) -> Vec<String> {
    let rows = stores.map(|store| {
        let volatile = if store.volatile { " (in memory: LOST when the daemon exits)" } else { "" };
        let url = format!("{}{volatile}", store.url);
        [
            store.name.clone(),
            url,
            size(store.waiting_bytes),
            size(store.cached_bytes),
            describe_limits(limits_of(store)),
        ]
    });
    table(["STORE", "URL", "PENDING", "CACHED", "LIMITS"], rows)
}

fn limits_of(store: &StoreStatus) -> SpecLimits {
    SpecLimits { max_requests: store.max_requests, upload: store.upload_limit, download: store.download_limit }
}

/// Request and bandwidth limits as text.
pub(super) fn describe_limits(limits: SpecLimits) -> String {
    let requests = limits.max_requests.map(|requests| count(requests.into(), "request"));
    let up = limits.upload.map(|rate| format!("{}/s up", size(rate)));
    let down = limits.download.map(|rate| format!("{}/s down", size(rate)));
    let all: Vec<String> = [requests, up, down].into_iter().flatten().collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_limits_that_are_set_are_described() {
        let mut store = StoreStatus::default();
        assert_eq!(describe_limits(limits_of(&store)), "none");
        store.max_requests = Some(4);
        store.download_limit = Some(10 << 20);
        assert_eq!(describe_limits(limits_of(&store)), "4 requests, 10 MiB/s down");
    }
}
