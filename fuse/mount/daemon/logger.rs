//! The daemon's log: a `tracing` subscriber that writes one escaped line per event, to standard error or to a rotated
//! file. Records of the `log` crate are forwarded to it.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub use nexus_control::format::rfc3339;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, SystemClock, Timestamp};
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

/// At this size the log file is renamed to `daemon.log.1`, replacing the previous one.
const MAX_FILE_BYTES: u64 = 8 << 20;
/// Longer messages are truncated.
const MAX_MESSAGE_BYTES: usize = 16 << 10;
/// The prefix of the targets of all Nexus crates.
const OWN_TARGET: &str = "nexus";

/// The log file, or `None` while the log goes to standard error.
static LOG_FILE: Mutex<Option<LogFile>> = Mutex::new(None);

/// Starts logging to standard error at `level`. Only the first call in a process has an effect.
pub fn init(level: log::LevelFilter) {
    let _ = subscriber(level, || Sink).try_init();
}

/// Redirects the log to the file at `path`.
pub(crate) fn to_file(path: &Path) -> io::Result<()> {
    *LOG_FILE.lock() = Some(LogFile::open(path)?);
    Ok(())
}

/// Reopens the log file, after an external tool has rotated it.
pub(super) fn reopen() -> io::Result<()> {
    if let Some(file) = &mut *LOG_FILE.lock() {
        *file = LogFile::open(&file.path)?;
    }
    Ok(())
}

fn subscriber<W>(level: log::LevelFilter, writer: W) -> impl Subscriber + Send + Sync
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    // There is nowhere to report that the log itself cannot be written.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false).event_format(OneLine).with_writer(writer);
    // A global filter, unlike a per-layer one, disables a span or event at its call site.
    tracing_subscriber::registry().with(filter(level)).with(lines)
}

/// Decides what is logged at `level`. Libraries are quieter than Nexus, and never log at the levels where they print
/// headers, URLs or payloads, which can hold secrets.
fn filter(level: log::LevelFilter) -> Targets {
    let own = match level {
        log::LevelFilter::Off => LevelFilter::OFF,
        log::LevelFilter::Error => LevelFilter::ERROR,
        log::LevelFilter::Warn => LevelFilter::WARN,
        log::LevelFilter::Info => LevelFilter::INFO,
        log::LevelFilter::Debug => LevelFilter::DEBUG,
        log::LevelFilter::Trace => LevelFilter::TRACE,
    };
    let library = |normally, when_debugging| match level {
        log::LevelFilter::Off | log::LevelFilter::Error => LevelFilter::OFF,
        log::LevelFilter::Warn | log::LevelFilter::Info => normally,
        log::LevelFilter::Debug | log::LevelFilter::Trace => when_debugging,
    };
    Targets::new()
        .with_target(OWN_TARGET, own)
        // This includes object_store, which logs each retry at INFO.
        .with_default(library(LevelFilter::WARN, LevelFilter::INFO))
        // openraft warns of every RPC to a member that is down. The errors of these two modules stop a group.
        .with_target("openraft", library(LevelFilter::OFF, LevelFilter::INFO))
        .with_target("openraft::core::raft_core", library(LevelFilter::ERROR, LevelFilter::INFO))
        .with_target("openraft::core::sm::worker", library(LevelFilter::ERROR, LevelFilter::INFO))
        // tonic logs connection failures at DEBUG.
        .with_target("tonic", library(LevelFilter::WARN, LevelFilter::DEBUG))
        // The AWS credential chain logs key ids and the output of credential helpers. Its errors are returned.
        .with_target("aws_", LevelFilter::OFF)
}

/// Formats an event as `TIME LEVEL [SPANS:] TARGET: MESSAGE`.
struct OneLine;

impl<S, N> FormatEvent<S, N> for OneLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut message = String::new();
        let format = tracing_subscriber::fmt::format().without_time().with_level(false);
        format.format_event(context, Writer::new(&mut message), event)?;
        // A library's error is handled by its caller, which logs an ERROR of its own if it cannot recover.
        let level = match *event.metadata().level() {
            Level::ERROR if !event.metadata().target().starts_with(OWN_TARGET) => Level::WARN,
            level => level,
        };
        writer.write_str(&line(SystemClock.now(), level, message.trim_end_matches('\n')))
    }
}

/// Builds a log line. The message is truncated and escaped, so it cannot forge another line.
fn line(now: Timestamp, level: Level, message: &str) -> String {
    let kept = (0..=MAX_MESSAGE_BYTES).rev().find_map(|end| message.get(..end.min(message.len()))).unwrap_or_default();
    let ellipsis = if kept.len() < message.len() { " ..." } else { "" };
    format!("{} {:5} {}{ellipsis}\n", rfc3339(now), level.as_str(), printable(kept))
}

/// Writes to [`LOG_FILE`] or standard error. The subscriber passes one whole line per call.
struct Sink;

impl Write for Sink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &mut *LOG_FILE.lock() {
            Some(file) => file.write(line, MAX_FILE_BYTES)?,
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A log file that rotates itself.
struct LogFile {
    path: PathBuf,
    file: File,
    len: u64,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<LogFile> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        let len = file.metadata()?.len();
        Ok(LogFile { path: path.to_owned(), file, len })
    }

    fn write(&mut self, line: &[u8], max_bytes: u64) -> io::Result<()> {
        if self.len > 0 && self.len + line.len() as u64 > max_bytes {
            let mut old = self.path.clone().into_os_string();
            old.push(".1");
            std::fs::rename(&self.path, old)?;
            *self = LogFile::open(&self.path)?;
        }
        self.file.write_all(line)?;
        self.len += line.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_bounded_line() {
        let long = format!("zone: a\nb{}", "ü".repeat(MAX_MESSAGE_BYTES));
        let text = line(Timestamp::default(), Level::WARN, &long);
        assert!(text.starts_with("1970-01-01T00:00:00.000Z WARN  zone: a\\nb\u{fc}"));
        assert_eq!(text.matches('\n').count(), 1);
        assert!(text.len() < MAX_MESSAGE_BYTES + 100);
    }

    /// The lines that a fixed set of events leaves in the log at `level`, without their timestamps.
    fn logged(level: log::LevelFilter) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        tracing::subscriber::with_default(subscriber(level, file.reopen().unwrap()), || {
            let span = tracing::debug_span!(target: "nexus_fuse", "request", id = 7).entered();
            assert_eq!(span.is_disabled(), level < log::LevelFilter::Debug);
            tracing::info!(target: "nexus_zone", "own\nevent");
            drop(span);
            tracing::error!(target: "openraft::core::raft_core", "fatal");
            tracing::warn!(target: "openraft::replication", "peer is down");
            tracing::info!(target: "object_store::client::retry", "retry");
            tracing::debug!(target: "tonic::transport", "reconnect");
            tracing::debug!(target: "h2::codec", "secret header");
            tracing::debug!(target: "openraft::engine", "secret payload");
            tracing::warn!(target: "aws_config::profile", "secret key");
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        text.lines().map(|line| line.split_once(' ').unwrap().1.to_owned()).collect()
    }

    #[test]
    fn libraries_are_quiet_by_default_and_never_log_secrets() {
        assert_eq!(logged(log::LevelFilter::Error), [""; 0]);
        let fatal = "WARN  openraft::core::raft_core: fatal";
        assert_eq!(logged(log::LevelFilter::Info), ["INFO  nexus_zone: own\\nevent", fatal]);
        assert_eq!(
            logged(log::LevelFilter::Trace),
            [
                "INFO  request{id=7}: nexus_zone: own\\nevent",
                fatal,
                "WARN  openraft::replication: peer is down",
                "INFO  object_store::client::retry: retry",
                "DEBUG tonic::transport: reconnect",
            ]
        );
    }

    #[test]
    fn rotation_keeps_one_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("daemon.log");
        let mut file = LogFile::open(&path).unwrap();
        for round in 0..10 {
            file.write(format!("line {round}\n").as_bytes(), 20).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line 8\nline 9\n");
        assert_eq!(std::fs::read_to_string(dir.path().join("daemon.log.1")).unwrap(), "line 6\nline 7\n");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
