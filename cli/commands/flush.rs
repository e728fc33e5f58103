//! `nexus-fuse flush`: uploads the pending content of a volume or subtree, and waits for it.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use nexus::state::ConditionKind;
use nexus_client::{find, lookup};
use nexus_control::calls::{self, Flushed};
use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{print_line, size, warn};
use crate::progress::Progress;
use crate::walk::walk_files;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse flush /mnt/nexus && echo everything is in the bucket
  nexus-fuse flush /mnt/nexus/project    # only this directory

The daemon uploads content by itself soon after it is written. Flushing a whole volume also backs
up its metadata, after checking the backups that it builds on. Files that are open in an attached
bucket are uploaded as they are. Writes made during the flush are not waited for. Ctrl-C only stops
the waiting: the daemon keeps uploading. On a volume without a store, the command makes everything
durable.";

/// Upload pending content now, and wait for it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_arg("target", |target| target.help(
    "A file or directory on a mount, or a whole volume by mount point, data directory or name [default: the default \
     volume, else the mount that contains the current directory, else the only mount]"
)))]
pub(crate) struct FlushArgs {
    #[command(flatten)]
    volume: VolumeSelector,
}

/// Runs the command.
pub(super) fn run(args: &FlushArgs) -> CommandResult {
    let target = args.volume.name();
    if let Some((volume, path)) = target.and_then(subtree) {
        // The files of an attached bucket are not the volume's, and only a flush of everything reaches them.
        let attachments = volume.call(calls::status())?.attachments;
        if attachments.iter().any(|bucket| bucket.target.starts_with(&path) || path.starts_with(&bucket.target)) {
            flush_all(&volume)?;
        } else {
            flush_subtree(&volume, &path)?;
        }
        return print_line(&format!("no uploads pending for {}", printable(&path)));
    }
    let volume = find::by_name(target, None)?;
    flush_all(&volume)?;
    // The flush has succeeded even if there is no status.
    let conditions = volume.call(calls::status()).map(|status| status.health.conditions).unwrap_or_default();
    for lost in conditions.iter().filter(|condition| condition.kind == ConditionKind::ContentMissing) {
        warn(&format!("a backup cannot have what is lost: {}", lost.message));
    }
    print_line("no uploads pending")
}

/// Resolves `target` if it is a file or directory below the root of a mounted volume.
fn subtree(target: &Path) -> Option<(find::Volume, PathBuf)> {
    let (volume, path) = lookup::containing_zones(target).ok()?;
    let is_root = volume.mount.as_ref().is_some_and(|mount| mount.target == path && !mount.is_zone());
    (!is_root && !find::is_data_dir(&path)).then_some((volume, path))
}

/// Waits until everything written to the volume so far is in its stores.
pub(super) fn flush_all(volume: &find::Volume) -> CodedResult<()> {
    let mut upload = Upload::start()?;
    // The first step can take long, so get the total beforehand.
    if let Some(left) = pending_bytes(volume) {
        upload.set_left(left);
    }
    let mut mark = None;
    loop {
        let Flushed { left_bytes: left, mark: first_mark } = volume.call(calls::flush(mark))?;
        mark = Some(first_mark);
        upload.set_left(left);
        if left == 0 {
            return Ok(());
        }
    }
}

/// The bytes that await upload, or `None` if the daemon does not respond.
pub(super) fn pending_bytes(volume: &find::Volume) -> Option<u64> {
    let status = volume.status(Duration::from_secs(5)).ok()?;
    // A volume in memory is lost with its daemon, and uploads nothing at the next mount.
    if status.store.as_ref().is_some_and(|store| store.volatile) {
        return Some(0);
    }
    Some(status.store.iter().chain(&status.stores).map(|store| store.waiting_bytes).sum())
}

/// Waits until the current content of the files at or below `path` is in their stores.
fn flush_subtree(volume: &find::Volume, path: &Path) -> CodedResult<()> {
    let (mut mark, mut total) = (None, 0u64);
    let mut batches: Vec<(Vec<u64>, u64)> = Vec::new();
    let scanning = Progress::spinner("scanning");
    walk_files(path, |inodes| {
        let Flushed { left_bytes: left, mark: newest } =
            volume.call(calls::flush_files(inodes.to_vec(), mark, false))?;
        mark = mark.or(Some(newest));
        total = total.saturating_add(left);
        if left > 0 {
            batches.push((inodes.to_vec(), left));
        }
        Ok(())
    })?;
    drop(scanning);
    let mut upload = Upload::start()?;
    upload.set_left(total);
    for (inodes, batch_bytes) in batches {
        total = total.saturating_sub(batch_bytes);
        loop {
            let left = volume.call(calls::flush_files(inodes.clone(), mark, true))?.left_bytes;
            upload.set_left(total.saturating_add(left));
            if left == 0 {
                break;
            }
        }
    }
    Ok(())
}

/// Reports the progress of an upload: a bar on a terminal, otherwise a line for each tenth, for the logs of shutdown
/// scripts. While it exists, SIGINT and SIGTERM exit with a message that the daemon keeps uploading.
struct Upload {
    progress: Progress,
    /// The first value of `left`.
    total: Option<u64>,
    last_tenth: Option<u128>,
    /// The bytes left, or `u64::MAX` while that is unknown.
    left: Arc<AtomicU64>,
    signals: Handle,
}

impl Upload {
    fn start() -> CodedResult<Upload> {
        let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot install signal handlers")?;
        let (handle, left) = (signals.handle(), Arc::new(AtomicU64::new(u64::MAX)));
        let shared_left = left.clone();
        std::thread::spawn(move || {
            if let Some(signal) = signals.forever().next() {
                let left = match shared_left.load(Ordering::Relaxed) {
                    u64::MAX => "content may still be".to_owned(),
                    left => format!("{} still", size(left)),
                };
                eprintln!();
                warn(&format!("interrupted: {left} pending upload, and the daemon keeps uploading"));
                // The status that shells report for a program killed by the signal.
                std::process::exit(128 + signal);
            }
        });
        Ok(Upload { progress: Progress::spinner("uploading"), total: None, last_tenth: None, left, signals: handle })
    }

    fn set_left(&mut self, left: u64) {
        self.left.store(left, Ordering::Relaxed);
        let total = *self.total.get_or_insert(left);
        let done = total.saturating_sub(left);
        self.progress.set_bytes(done, total);
        let tenth = Some(tenths(done, total));
        if total > 0 && !std::io::stderr().is_terminal() && self.last_tenth != tenth {
            eprintln!("{}", progress_line(done, total));
        }
        self.last_tenth = tenth;
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.signals.close();
    }
}

fn tenths(done: u64, total: u64) -> u128 {
    u128::from(done) * 10 / u128::from(total.max(1))
}

fn progress_line(done: u64, total: u64) -> String {
    format!("{} of {} sent", size(done), size(total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_without_a_terminal_is_at_most_eleven_lines() {
        let steps: std::collections::BTreeSet<_> = (0..=1000).map(|done| tenths(done, 1000)).collect();
        assert_eq!(steps.len(), 11);
        assert_eq!((tenths(999, 1000), tenths(u64::MAX, u64::MAX)), (9, 10));
        assert_eq!(progress_line(1 << 20, 3 << 20), "1 MiB of 3 MiB sent");
    }
}
