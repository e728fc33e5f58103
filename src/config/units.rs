//! Sizes and intervals with units, such as `64M` and `5m`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::input;

/// The default interval between metadata backups.
const DEFAULT_BACKUP_INTERVAL: Duration = Duration::from_secs(60);
/// The longest accepted backup interval.
const MAX_BACKUP_SECONDS: u64 = 30 * 24 * 3600;

/// When the metadata is backed up: at an interval such as `30s`, `5m` or `1h`, on every `fsync`, or `none`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupTimes {
    /// Never.
    Never,
    /// At this interval, if the metadata has changed.
    Every(Duration),
    /// Before each fsync returns, and also at the default interval.
    Fsync,
}

/// A number of bytes, written as `64M`, `1.5 GiB` or `1048576`. Units are binary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ByteSize(pub u64);

impl BackupTimes {
    /// The interval of periodic backups; `None` if there are none.
    pub(crate) fn every(self) -> Option<Duration> {
        match self {
            BackupTimes::Never => None,
            BackupTimes::Every(time) => Some(time),
            BackupTimes::Fsync => Some(DEFAULT_BACKUP_INTERVAL),
        }
    }
}

impl Default for BackupTimes {
    fn default() -> BackupTimes {
        BackupTimes::Every(DEFAULT_BACKUP_INTERVAL)
    }
}

impl FromStr for BackupTimes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if input::is_none(text) || input::keyword(text) == "never" {
            return Ok(BackupTimes::Never);
        }
        if input::keyword(text) == "fsync" {
            return Ok(BackupTimes::Fsync);
        }
        let seconds = input::seconds(text).map_err(|problem| format!("{problem}; or fsync, or none for never"))?;
        if !(1..=MAX_BACKUP_SECONDS).contains(&seconds) {
            return Err(format!("invalid backup interval {text:?}: give 1s to 30d, or fsync, or none for never"));
        }
        Ok(BackupTimes::Every(Duration::from_secs(seconds)))
    }
}

impl fmt::Display for BackupTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupTimes::Never => f.write_str("none"),
            BackupTimes::Every(time) => write!(f, "{}s", time.as_secs()),
            BackupTimes::Fsync => f.write_str("fsync"),
        }
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        input::size(text).map(ByteSize)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
        let mut value = self.0 as f64;
        let mut unit = 0;
        while value >= 1024.0 && unit + 1 < units.len() {
            value /= 1024.0;
            unit += 1;
        }
        let name = units.get(unit).unwrap_or(&"B");
        if unit == 0 || value.fract() == 0.0 { write!(f, "{value:.0} {name}") } else { write!(f, "{value:.1} {name}") }
    }
}
