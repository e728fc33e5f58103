//! `nexus-fuse index`: the subcommands that choose what `search` can find.

mod embeddings;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use nexus_client::find::Volume;
use nexus_client::values::ttl;
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_services::api::RawPath;
use nexus_services::api::search::{IndexInfo, SearchRequest};

use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, size, table, warn};
use crate::services::{MountFlag, or_dash};

/// The exit status of `index wait` when its time is up, as that of timeout(1).
const TIMED_OUT: u8 = 124;
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  nexus-fuse index add /mnt/nexus/docs
  nexus-fuse search notice period

An index follows the changes to the text files in its directory.";

const ADD: &str = "\
Examples:
  nexus-fuse index add /mnt/nexus/docs

It waits until keyword search finds the files that are there. Interrupting it does not stop the work.";

const WAIT: &str = "\
Examples:
  nexus-fuse index wait /mnt/nexus/docs --semantic --timeout 10m

It compares the indexes with their files, so it also covers files that are still open. The exit status is
1 if the work fails, and 124 if the time is up.";

/// Keep the text files of directories searchable
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct IndexArgs {
    #[command(subcommand)]
    command: IndexCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum IndexCommand {
    /// Index a directory
    #[command(after_help = ADD)]
    Add {
        /// The directory
        dir: PathBuf,
        /// Return before its files are indexed
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        format: Format,
    },
    /// List the indexes, with their state
    #[command(after_help = "Examples:\n  nexus-fuse index ls")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Wait until searches see all changes so far
    #[command(after_help = WAIT)]
    Wait {
        /// Only the indexes above, at and below this directory
        dir: Option<PathBuf>,
        /// Wait for semantic search too
        #[arg(long)]
        semantic: bool,
        /// Give up after this time [default: never]
        #[arg(long, value_name = "DURATION", value_parser = ttl)]
        timeout: Option<u64>,
        #[command(flatten)]
        format: Format,
    },
    /// Remove an index. Its files stay
    #[command(after_help = "Examples:\n  nexus-fuse index rm /mnt/nexus/docs")]
    Rm {
        /// The directory
        dir: PathBuf,
        #[command(flatten)]
        format: Format,
    },
    Embeddings(embeddings::EmbeddingsArgs),
}

/// Runs the command.
pub(super) fn run(args: &IndexArgs) -> CommandResult {
    match &args.command {
        IndexCommand::Add { dir, no_wait, format } => {
            let (volume, dir) = args.mount.locate(dir)?;
            let added = volume.call(calls::add_index(dir))?;
            if *no_wait { print(&added, *format) } else { wait(&volume, added, false, None, *format) }
        }
        IndexCommand::Ls { format } => print(&args.mount.volume()?.call(calls::list_indexes())?, *format),
        IndexCommand::Wait { dir, semantic, timeout, format } => {
            let (volume, dir) = locate(&args.mount, dir.as_deref())?;
            wait(&volume, volume.call(calls::scan_indexes(dir))?, *semantic, *timeout, *format)
        }
        IndexCommand::Rm { dir, format } => {
            let (volume, dir) = args.mount.locate(dir)?;
            volume.send(SearchRequest::Remove { dir: dir.clone() })?;
            format.print(&[format!("removed the index of {}", printable(&dir.0))], &serde_json::json!({"removed": dir}))
        }
        IndexCommand::Embeddings(own) => embeddings::run(own, &args.mount.volume()?),
    }
}

/// Finds the volume of a command that may name a directory.
pub(super) fn locate(mount: &MountFlag, dir: Option<&Path>) -> CodedResult<(Volume, Option<RawPath>)> {
    match dir {
        Some(dir) => mount.locate(dir).map(|(volume, dir)| (volume, Some(dir))),
        None => mount.volume().map(|volume| (volume, None)),
    }
}

fn wait(
    volume: &Volume,
    mut indexes: Vec<IndexInfo>,
    is_semantic: bool,
    timeout: Option<u64>,
    format: Format,
) -> CommandResult {
    let (started, mut pause) = (Instant::now(), FIRST_PAUSE);
    let paths: Vec<_> = indexes.iter().map(|index| index.path.clone()).collect();
    loop {
        if is_semantic && indexes.iter().any(|index| index.files_to_embed.is_none()) {
            return Err(error!(InvalidState, "semantic search needs an endpoint")
                .hint("see `nexus-fuse index embeddings --help`"));
        }
        let has_failed =
            indexes.iter().any(|index| index.error.is_some() || is_semantic && index.embedding_error.is_some());
        if has_failed || !indexes.iter().any(|index| index.is_scanning || is_semantic && index.files_to_embed > Some(0))
        {
            return print(&indexes, format).map(|_| check_status(!has_failed));
        }
        if timeout.is_some_and(|timeout| started.elapsed().as_secs() >= timeout) {
            warn("the index is not current yet");
            return print(&indexes, format).map(|_| ExitCode::from(TIMED_OUT));
        }
        std::thread::sleep(pause);
        pause = LONGEST_PAUSE.min(pause * 5 / 4);
        indexes = volume.call(calls::list_indexes())?;
        indexes.retain(|index| paths.contains(&index.path));
    }
}

fn print(indexes: &[IndexInfo], format: Format) -> CommandResult {
    let row = |index: &IndexInfo| {
        let keywords = match index {
            IndexInfo { error: Some(_), .. } => "failing",
            IndexInfo { is_scanning: true, .. } => "scanning",
            IndexInfo { is_full: true, .. } => "full",
            _ => "ready",
        };
        let semantic = index.files_to_embed.map(|files| match files {
            0 => "ready".to_owned(),
            _ if index.embedding_error.is_some() => format!("failing, {} to embed", count(files, "file")),
            _ => format!("{} to embed", count(files, "file")),
        });
        let path = printable(&index.path.0).to_string();
        let files = index.files.to_string();
        let skipped = index.skipped.to_string();
        [path, files, size(index.bytes), skipped, keywords.to_owned(), or_dash(semantic)]
    };
    let mut lines = table(["DIRECTORY", "FILES", "SIZE", "SKIPPED", "KEYWORDS", "SEMANTIC"], indexes.iter().map(row));
    for index in indexes {
        let errors = index.error.iter().chain(&index.embedding_error);
        lines.extend(errors.map(|error| format!("{}: {error}", printable(&index.path.0))));
    }
    format.print(&lines, &indexes)
}
