//! `nexus-fuse quota`: sets, lists and removes the quotas of directories and branches.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use nexus_control::{QuotaRequest, QuotaStatus, calls};
use nexus_kernel::util::text::printable;
use nexus_run::rules::limit::{self, SizeLimit};

use crate::exit::CommandResult;
use crate::output::{size, table, warn};
use crate::snapshots::{CommonArgs, directory};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse quota set /mnt/nexus/builds --size 10G --inodes 100000
  nexus-fuse quota ls
  df -h /mnt/nexus/builds
  nexus-fuse quota rm /mnt/nexus/builds";

const SET_EXAMPLES: &str = "\
Examples:
  nexus-fuse quota set /mnt/nexus/builds --size 10G --inodes 100000
  nexus-fuse quota set /mnt/nexus/builds --inodes none    # keeps the size limit
  nexus-fuse quota set /mnt/attempt --size 1G             # how much a branch may grow

Beyond a limit, programs get EDQUOT. Zones and buckets that are mounted below the directory do not count.";

const LS_EXAMPLES: &str = "\
Examples:
  nexus-fuse quota ls
  nexus-fuse quota ls /mnt/nexus/builds --json";

const RM_EXAMPLES: &str = "\
Examples:
  nexus-fuse quota rm /mnt/nexus/builds";

/// Limit the size and the number of files of a directory or branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Subcommand, Debug, Clone)]
enum QuotaCommand {
    /// Create a quota, or change its limits
    #[command(after_help = SET_EXAMPLES, group = ArgGroup::new("limits").required(true).multiple(true))]
    Set {
        /// A directory in a volume or zone, or the mount point of a branch
        dir: PathBuf,
        /// The limit of the content, such as 500M or 10G, or `none`
        #[arg(long, value_name = "SIZE", group = "limits")]
        size: Option<SizeLimit>,
        /// The limit of the number of files, directories and symbolic links, or `none`
        #[arg(long, value_name = "COUNT", group = "limits", value_parser = limit::inodes)]
        inodes: Option<u64>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List quotas and their usage
    #[command(after_help = LS_EXAMPLES)]
    Ls {
        /// Only the quotas above, at and below this directory
        dir: Option<PathBuf>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a quota. The files, and the quotas of subdirectories, stay
    #[command(after_help = RM_EXAMPLES)]
    Rm {
        /// The directory, or the mount point of the branch
        dir: PathBuf,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// Runs the command.
pub(super) fn run(args: &QuotaArgs) -> CommandResult {
    match &args.command {
        QuotaCommand::Set { dir, size, inodes, common } => {
            let (volume, dir) = common.directory(dir)?;
            volume.check_writable()?;
            let quotas = volume.call(calls::set_quota(dir, size.map(|size| size.bytes), *inodes))?;
            if quotas.iter().any(is_exceeded) {
                warn("the usage is already above the limit: the files stay, but cannot grow");
            }
            common.format.print(&lines(&quotas), &quotas.first())
        }
        QuotaCommand::Ls { dir, common } => {
            let dir = dir.as_deref().map(directory).transpose()?;
            let volume = common.volume(dir.iter().map(|dir| dir.path.0.as_path()))?;
            let quotas = volume.call(calls::list_quotas(dir))?;
            common.format.print(&lines(&quotas), &quotas)
        }
        QuotaCommand::Rm { dir, common } => {
            let (volume, dir) = common.directory(dir)?;
            volume.check_writable()?;
            volume.send(QuotaRequest::Remove { dir: dir.clone() })?;
            let line = format!("removed the quota of {}", printable(&dir.path.0));
            common.format.print(&[line], &serde_json::json!({ "removed": dir.path }))
        }
    }
}

fn is_exceeded(quota: &QuotaStatus) -> bool {
    quota.limit_bytes.is_some_and(|limit| quota.used_bytes > limit)
        || quota.limit_inodes.is_some_and(|limit| quota.used_inodes > limit)
}

fn lines(quotas: &[QuotaStatus]) -> Vec<String> {
    if quotas.is_empty() {
        return vec!["there are no quotas".to_owned()];
    }
    table(["DIRECTORY", "USED", "SIZE", "USE%", "IUSED", "INODES", "IUSE%"], quotas.iter().map(row))
}

fn row(quota: &QuotaStatus) -> [String; 7] {
    let or_dash = |text: Option<String>| text.unwrap_or("-".to_owned());
    let percent = |used: u64, limit: Option<u64>| {
        or_dash(limit.map(|limit| format!("{}%", u128::from(used) * 100 / u128::from(limit.max(1)))))
    };
    let name = [
        quota.directory.as_ref().map(|dir| printable(&dir.0).to_string()),
        quota.branch.as_ref().map(|branch| format!("(branch {branch})")),
        quota.counting.then(|| "(counting)".to_owned()),
    ];
    [
        name.into_iter().flatten().collect::<Vec<_>>().join(" "),
        size(quota.used_bytes),
        or_dash(quota.limit_bytes.map(size)),
        percent(quota.used_bytes, quota.limit_bytes),
        quota.used_inodes.to_string(),
        or_dash(quota.limit_inodes.map(|limit| limit.to_string())),
        percent(quota.used_inodes, quota.limit_inodes),
    ]
}
