//! The command line's grammar and help. What the commands do stands beside, a file each.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use nexus::stores::parse_fsync;
use nexus_kernel::model::FsyncLevel;

use super::attach_args::{AttachArgs, DetachArgs};
use super::commands::warmup as cache;
use super::fsck_args::{FSCK_HELP, FsckArgs};
use super::mount_args::{MountArgs, RestoreArgs};
use super::store_args::StoreCommand;
use super::{examples, zone_args as zone};

/// A POSIX file system whose metadata and content lie in one folder.
#[derive(Parser, Debug)]
#[command(
    name = "nexus-fuse",
    version,
    about = "A POSIX file system whose metadata and content lie in one folder",
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "\
Examples:
  nexus-fuse mount /mnt/nexus            make or open the default volume, and mount it
  nexus-fuse status                      what is mounted, its size and health
  nexus-fuse umount /mnt/nexus           unmount, and wait until all is on disk

`nexus-fuse help COMMAND` explains each."
)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// The volume to act on: a mount point, a data folder or a name. Paths must be in it
    #[arg(long, value_name = "VOLUME", global = true)]
    pub mount: Option<PathBuf>,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Mount a volume; mount point and volume are created if missing
    #[command(after_help = examples::MOUNT_HELP)]
    Mount(Box<MountArgs>),
    /// Unmount, and wait until the volume is closed
    #[command(after_help = examples::UMOUNT_HELP, visible_alias = "unmount")]
    Umount(UmountArgs),
    /// Show what is mounted, its size and its health
    #[command(after_help = examples::STATUS_HELP)]
    Status(StatusArgs),
    /// Print figures of mounted volumes and their stores for Prometheus
    #[command(after_help = examples::METRICS_HELP)]
    Metrics(MetricsArgs),
    /// Bring a volume back from its store after its machine was lost
    #[command(after_help = examples::RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Look for damage in a volume
    #[command(after_help = FSCK_HELP)]
    Fsck(FsckArgs),
    /// Free the space of deleted content now
    #[command(after_help = examples::GC_HELP)]
    Gc(GcArgs),
    /// Read all sealed content back, and compare it with its checksums
    #[command(after_help = examples::SCRUB_HELP)]
    Scrub(ScrubArgs),
    /// Send what is only on this disk to its store now, and wait
    #[command(after_help = examples::FLUSH_HELP)]
    Flush(FlushArgs),
    /// Add stores to a mounted volume, list, change and remove them; try out a bucket
    #[command(after_help = examples::STORE_HELP, subcommand_required = true, arg_required_else_help = true)]
    Store {
        /// What to do with it.
        #[command(subcommand)]
        command: StoreCommand,
    },
    /// Choose the store for new content of a directory, and what fsync waits for there
    #[command(after_help = examples::PLACE_HELP)]
    Place(PlaceArgs),
    /// Move the content of files to a store
    #[command(after_help = examples::MIGRATE_HELP)]
    Migrate(MigrateArgs),
    /// Fetch files from their bucket into the cache on this disk
    #[command(after_help = cache::WARMUP_HELP)]
    Warmup(cache::PathsArgs),
    /// Remove files that are in a bucket from the cache on this disk
    #[command(after_help = cache::EVICT_HELP)]
    Evict(cache::PathsArgs),
    /// Show how much of files is kept on this disk
    #[command(after_help = cache::DU_HELP)]
    Du(cache::DuArgs),
    /// Show the objects of an existing bucket as files, at a directory of a mounted volume
    #[command(after_help = examples::ATTACH_HELP)]
    Attach(AttachArgs),
    /// Detach a bucket; its objects stay as they are
    #[command(after_help = examples::DETACH_HELP)]
    Detach(DetachArgs),
    /// Share a directory with other machines, as a zone that they can join
    #[command(after_help = zone::SHARE_HELP)]
    Share(zone::ShareArgs),
    /// Join a zone that another machine shares
    #[command(after_help = zone::JOIN_HELP)]
    Join(zone::JoinArgs),
    /// Manage zones: list them, invite others, remove members, leave
    #[command(after_help = zone::ZONE_HELP, subcommand_required = true, arg_required_else_help = true)]
    Zone {
        /// What to do.
        #[command(subcommand)]
        command: zone::ZoneCommand,
    },
    /// Print the completion script of a shell
    #[command(after_help = examples::COMPLETIONS_HELP)]
    Completions {
        /// Which shell.
        shell: Shell,
    },
    /// Print the manual page, or write those of all commands
    #[command(after_help = examples::MAN_HELP)]
    Man {
        /// Write nexus-fuse.1 and a page for each command into this folder
        #[arg(long, value_name = "DIR", value_parser = typed_path())]
        out: Option<PathBuf>,
    },
}

/// Arguments of `umount`.
#[derive(Args, Debug, Clone)]
pub struct UmountArgs {
    /// Where it is mounted
    pub target: PathBuf,
    /// Detach now, even if files are open; the daemon ends when the last one is closed
    #[arg(short, long)]
    pub lazy: bool,
    /// First wait until all that is only on this disk is in its store; Ctrl-C leaves it mounted
    #[arg(short, long, conflicts_with = "lazy")]
    pub wait: bool,
}

/// Arguments of `status`.
#[derive(Args, Debug, Clone)]
pub struct StatusArgs {
    /// A mount point or a data folder [default: all mounts of Nexus]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `metrics`.
#[derive(Args, Debug, Clone)]
pub struct MetricsArgs {
    /// A mount point or a data folder [default: all mounts of Nexus]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
    /// Write them to this file, replacing it in one step
    #[arg(short, long, value_name = "FILE", value_parser = typed_path())]
    pub out: Option<PathBuf>,
}

/// Arguments of `scrub`.
#[derive(Args, Debug, Clone)]
pub struct ScrubArgs {
    /// A mount point, a data folder or a volume's name [default: the default
    /// volume, else the mount around the current directory, else the only mount]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
}

/// Arguments of `gc`.
#[derive(Args, Debug, Clone)]
pub struct GcArgs {
    /// Only tell what would be freed
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// A mount point, a data folder or a volume's name [default: the default
    /// volume, else the mount around the current directory, else the only mount]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
}

/// Arguments of `place`.
#[derive(Args, Debug, Clone)]
pub struct PlaceArgs {
    /// A directory, with all below it, or a file
    pub path: PathBuf,
    /// The store's name; `default` is the one that the volume was made with
    pub store: Option<String>,
    /// What fsync waits for: local (this disk), remote (the store), store (what the store says)
    #[arg(long, value_name = "LEVEL", value_parser = parse_fsync)]
    pub fsync: Option<FsyncLevel>,
}

/// Arguments of `migrate`.
#[derive(Args, Debug, Clone)]
pub struct MigrateArgs {
    /// A directory, with all below it, or a file
    pub path: PathBuf,
    /// The store's name; `default` is the one that the volume was made with
    pub store: String,
}

/// Arguments of `flush`.
#[derive(Args, Debug, Clone)]
pub struct FlushArgs {
    /// A file or directory of a mounted volume, or all of one: a mount point, a data folder or a
    /// volume's name [default: the default
    /// volume, else the mount around the current directory, else the only mount]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
}

/// Parses a path in which no shell has expanded `~`, as in `--flag=~/file`.
pub(super) fn typed_path() -> impl clap::builder::TypedValueParser<Value = PathBuf> {
    use clap::builder::{PathBufValueParser, TypedValueParser};
    PathBufValueParser::new().try_map(|path| nexus::input::path(&path))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use nexus::config::ByteSize;

    use super::*;

    #[test]
    fn the_grammar_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_teaches_by_example() {
        let cli = Cli::command();
        for command in
            cli.get_subcommands().flat_map(|command| std::iter::once(command).chain(command.get_subcommands()))
        {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Examples:\n  "), "{}", command.get_name());
        }
    }

    #[test]
    fn a_volume_is_named_or_placed_but_not_both() {
        let parse = |words: &[&str]| Cli::try_parse_from(["nexus-fuse", "mount", "/m"].iter().chain(words));
        assert!(parse(&["--data", "/d", "--volume", "v"]).is_err());
        assert!(parse(&["--memory", "lots"]).is_err());
        let cli = parse(&["--volume", "v", "-o", "ro", "-o", "noatime", "--memory", "64M"]).unwrap();
        let Command::Mount(args) = cli.command else { panic!("mount was parsed as something else") };
        assert_eq!(args.options, ["ro", "noatime"]);
        assert_eq!(args.volume.memory, Some(ByteSize(64 << 20)));
    }
}
