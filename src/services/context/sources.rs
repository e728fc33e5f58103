//! Runs one source within its timeout, and implements those that describe a directory: diff, events, command and search.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::OpenFlags;
use nexus_kernel::{Error as KernelError, FileId};
use parking_lot::Mutex;
use serde::Serialize;

use super::manifest::Source;
use super::output::Output;
use super::paths::Pattern;
use super::snapshot::Snapshot;
use super::{Variables, files, template};
use crate::agents::{Anchor, Limits};
use crate::api::context::SourceKind;
use crate::api::{Action, CommandSpec, Exit, RawPath};
use crate::error::{Error, Result, refused};
use crate::host::{PatchRequest, join};
use crate::search::SearchIndex;
use crate::tasks::{Capture, Program};
use crate::tree::FileKey;

/// The most copied and skipped files of a context, and the most bytes of their paths.
const MAX_LISTED: (usize, usize) = (10_000, 2 << 20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much of a failed command's last message is reported, in characters.
const MAX_MESSAGE: usize = 500;

/// What the sources of one manifest share.
pub(crate) struct Resolution<'a> {
    pub snapshot: Snapshot<'a>,
    pub search: &'a Arc<dyn SearchIndex>,
    pub variables: Variables,
    pub may_continue: &'a (dyn Fn() -> bool + Sync),
    /// Stops all sources.
    pub failure: OnceLock<Error>,
    /// What counts towards [`MAX_LISTED`].
    pub listed: Mutex<(usize, usize)>,
}

impl Resolution<'_> {
    /// Fails the whole context, unless it has failed already.
    pub(super) fn fail(&self, error: Error) {
        let _ = self.failure.set(error);
    }

    pub(super) fn check(&self) -> Result<()> {
        if !(self.may_continue)() {
            self.fail(refused!(Interrupted, "resolving the context was stopped"));
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Counts a file. One too many fails the whole context, because which source has it depends on their speeds.
    pub(super) fn count(&self, path: &Path) -> Result<()> {
        let mut listed = self.listed.lock();
        *listed = (listed.0 + 1, listed.1 + path.as_os_str().len());
        if listed.0 > MAX_LISTED.0 || listed.1 > MAX_LISTED.1 {
            self.fail(
                refused!(LimitExceeded, "a context has at most {} files, with 2 MiB of paths", MAX_LISTED.0)
                    .hint("name fewer"),
            );
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }
}

/// One source at work.
pub(crate) struct Reading<'a> {
    pub resolution: &'a Resolution<'a>,
    source: &'a Source,
    deadline: Instant,
}

/// A line of an `events` source. A path is missing if it is hidden, or outside the source's directory.
#[derive(Serialize)]
struct Event {
    principal: String,
    op: String,
    path: Option<RawPath>,
    target: Option<RawPath>,
    detail: String,
}

/// A line of a `search` source.
#[derive(Serialize)]
struct Hit {
    path: RawPath,
    line: u64,
    excerpt: String,
}

impl<'a> Reading<'a> {
    pub(super) fn new(resolution: &'a Resolution<'a>, source: &'a Source) -> Reading<'a> {
        Reading { resolution, source, deadline: Instant::now() + Duration::from_millis(source.spec.timeout_ms) }
    }

    pub(super) fn snapshot(&self) -> &'a Snapshot<'a> {
        &self.resolution.snapshot
    }

    /// Fails if the source has to stop.
    pub(super) fn check(&self) -> Result<()> {
        self.resolution.check()?;
        (Instant::now() < self.deadline).then_some(()).ok_or_else(|| self.timed_out())
    }

    fn timed_out(&self) -> Error {
        refused!(TimedOut, "timed out after {} ms", self.source.spec.timeout_ms)
    }

    pub(super) fn run(&self, patterns: &[Pattern], output: &mut Output) -> Result<()> {
        let dir = || {
            let pattern = patterns.first().ok_or(KernelError::Invalid)?;
            let found = self.snapshot().locate(pattern, &|_| false)?.filter(|found| found.inode.is_dir());
            found.map(|found| (found.node, &*pattern.path)).ok_or_else(|| pattern.error("no such directory"))
        };
        let substitute = |text: &str| template::substitute(text, &self.resolution.variables);
        match &self.source.spec.kind {
            SourceKind::Files { exclude } => files::copy(self, patterns, exclude, output),
            SourceKind::Diff { since } => self.diff(dir()?.1, &substitute(&since.value)?.to_string_lossy(), output),
            SourceKind::Events { limit } => output.add_records(&self.events(dir()?.1, *limit)?, true),
            SourceKind::Command { argv, script, env } => {
                let (words, mut argv, mut bytes) = (argv, Vec::new(), 0);
                for word in words {
                    let word = substitute(&word.value)?;
                    bytes += word.len();
                    template::check_length(bytes)?;
                    argv.push(RawPath(word.into()));
                }
                let (dir, path) = dir()?;
                self.command(dir, path, &CommandSpec { argv, script: script.clone(), env: env.clone() }, output)
            }
            SourceKind::Search { query, limit, semantic } => {
                let query = substitute(&query.value)?.to_string_lossy().into_owned();
                output.add_records(&self.search(dir()?.1, query, *limit, *semantic)?, false)
            }
        }
    }

    fn diff(&self, dir: &Path, since: &str, output: &mut Output) -> Result<()> {
        let (snapshot, deadline) = (self.snapshot(), self.deadline);
        let (files, top, old) = (snapshot.files.clone(), dir.to_owned(), snapshot.earlier(since, dir)?);
        // Comparing can take long, and this is all that it calls meanwhile.
        let shows = move |ino: nexus_kernel::Ino, path: &[u8]| match files.shows(ino.0, &join(&top, path)) {
            Ok(is_shown) if Instant::now() < deadline => Ok(is_shown),
            Err(Error::Volume(error)) => Err(error),
            _ => Err(KernelError::Invalid),
        };
        let request = PatchRequest {
            old: (old.zone(), since, &below(dir, &snapshot.parts.tree.path(old)?).unwrap_or_default()),
            new: (&snapshot.branch.name, &below(dir, &snapshot.dir).unwrap_or_default()),
            shows: Arc::new(shows),
        };
        let mut patch = Patch { reading: self, bytes: Vec::new(), limit: output.room + 1 };
        let written = snapshot.parts.host.write_patch(&request, &mut patch);
        self.check()?;
        if let Err(error) = written
            && patch.bytes.len() < patch.limit
        {
            // The message names this node's data directory.
            tracing::info!("cannot compare the files for a context: {error}");
            return Err(refused!(
                Io,
                "cannot compare the files with snapshot {since:?}: the daemon's log has the cause"
            ));
        }
        output.add(output.path("diff"), false, patch.bytes);
        Ok(())
    }

    /// Returns the last changes before the snapshot, newest first.
    fn events(&self, dir: &Path, limit: usize) -> Result<Vec<Event>> {
        let Snapshot { parts, home, files, branch, .. } = self.snapshot();
        let site = parts.tree.zone_sites()?.remove(&home.zone()).ok_or(KernelError::Stale)?;
        let in_zone = Path::new("/").join(below(dir, &site.path).unwrap_or_default());
        let until_ns = crate::util::nanoseconds(parts.host.branch_point(&branch.name)?);
        let mut events = Vec::new();
        parts.history.each_change_before(&site.id, &in_zone, until_ns, &mut |change| {
            self.check()?;
            let place = |path: &[u8]| -> Result<Option<RawPath>> {
                let whole = join(&site.path, path);
                let Some(rest) = below(&whole, dir).filter(|_| !path.is_empty()) else { return Ok(None) };
                let rest = if rest.as_os_str().is_empty() { ".".into() } else { rest };
                Ok(files.shows(change.ino, &whole)?.then_some(RawPath(rest)))
            };
            let (path, target) = (place(&change.path)?, place(&change.target)?);
            if path.is_some() || target.is_some() {
                events.push(Event { principal: change.principal, op: change.op, path, target, detail: change.detail });
            }
            Ok(events.len() < limit)
        })?;
        Ok(events)
    }

    fn command(&self, dir: FileId, path: &Path, spec: &CommandSpec, output: &mut Output) -> Result<()> {
        let Snapshot { parts, rights, task, home, files, is_old, .. } = self.snapshot();
        // The command reads the view by itself, so nothing checks where each file is today.
        if *is_old && !files.live.allows_everywhere(*home, Action::Read)? {
            return Err(refused!(
                PermissionDenied,
                "to see an earlier snapshot, a command needs the right to read its whole directory"
            ));
        }
        // Outside the snapshot, the view has the live files.
        let anchor = Anchor { dir: FileKey { zone: files.zone, ino: dir.ino().0 }, name: None, is_writable: false };
        let mut task = task.clone();
        task.limits.push(Limits { anchors: vec![anchor], ..Limits::default() });
        let (program, script) = Program::new(spec)?;
        let mut launch =
            parts.tasks.launch(&program, script, rights, Duration::from_millis(self.source.spec.timeout_ms))?;
        let mounts = rights.mounts(&parts.tree)?;
        mounts
            .mount_of(path)
            .ok_or_else(|| refused!(InvalidState, "its directory is outside the mount that commands see"))?;
        launch.working_dirs = vec![mounts.show(path)];
        let may_continue = || self.resolution.check().is_ok();
        let mut capture = Capture::new(output.room + 1, &may_continue);
        match parts.tasks.run(&task, &launch, &mut capture) {
            Exit::Status(0) => output.add(output.path("txt"), false, capture.output),
            Exit::TimedOut => return Err(self.timed_out()),
            exit => {
                let errors = String::from_utf8_lossy(&capture.errors);
                let last: String =
                    errors.trim_end().lines().last().unwrap_or_default().chars().take(MAX_MESSAGE).collect();
                return Err(refused!(
                    CommandFailed,
                    "the command {exit}{}{}",
                    if last.is_empty() { "" } else { ": " },
                    printable(&last)
                ));
            }
        }
        Ok(())
    }

    fn search(&self, dir: &Path, query: String, limit: usize, is_semantic: bool) -> Result<Vec<Hit>> {
        let (files, index, top) = (self.snapshot().files.clone(), self.resolution.search.clone(), dir.to_owned());
        let (sender, result) = mpsc::channel();
        // An embeddings endpoint may hang for longer than the timeout. Once the view is closed, the thread finds nothing.
        let find = move || {
            // The first check keeps the view from recording a denial for each hidden hit.
            let is_shown = |path: &Path| {
                files.live.tree().resolve(path).is_ok_and(|live| files.shows(live.node.ino().0, path) == Ok(true))
            };
            let is_visible = |path: &Path| is_shown(path) && matches!(files.find(path), Ok(Some(_)));
            let _ = sender.send(index.find(&query, is_semantic, &top, limit, &is_visible));
        };
        let spawned = std::thread::Builder::new().name(super::NAME.into()).spawn(find);
        spawned.map_err(|error| KernelError::from_io("start a search's thread", &error))?;
        let found = loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => self.check()?,
                found => break found.map_err(|_| KernelError::Stale)??,
            }
        };
        let (files, mut hits) = (&self.snapshot().files, Vec::new());
        for hit in found {
            self.check()?;
            let Some((file, path)) = files.find(&hit.path)?.zip(below(&hit.path, dir)) else { continue };
            // An excerpt is content, so modes and guards decide about it, and the audit log records it.
            match files.fs.open(&files.user, file.node, OpenFlags::READ) {
                Err(KernelError::AccessDenied | KernelError::NotPermitted) => continue,
                opened => files.fs.release(&files.user, file.node, opened?.handle)?,
            }
            hits.push(Hit { path: RawPath(path), line: hit.line, excerpt: hit.excerpt });
        }
        Ok(hits)
    }
}

fn below(path: &Path, dir: &Path) -> Option<PathBuf> {
    path.strip_prefix(dir).ok().map(Path::to_owned)
}

/// Takes the start of a patch, and then fails.
struct Patch<'a> {
    reading: &'a Reading<'a>,
    bytes: Vec<u8>,
    limit: usize,
}

impl io::Write for Patch<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.reading.check().map_err(io::Error::other)?;
        let count = bytes.len().min(self.limit - self.bytes.len());
        self.bytes.extend(bytes.iter().take(count));
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
