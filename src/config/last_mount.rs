//! [`LastMount`]: the settings of the default store when the volume was last opened.
//!
//! A volume is usually mounted by name after a reboot, without the flags of its first mount. A setting that protects more
//! than the default then stays. Any other returns to its default, with a warning.

use std::io;
use std::path::Path;

use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;

use super::units::BackupTimes;

/// The file in the data directory. Each line is a flag and its value.
pub(crate) const FILE: &str = "store.settings";
const BACKUP_FLAG: &str = "--store-backup";

/// A flag with the value in effect, and its default.
pub(crate) struct StoreFlag {
    pub name: &'static str,
    pub value: String,
    pub default: String,
}

#[derive(Default)]
pub(crate) struct LastMount {
    text: String,
    backup: BackupTimes,
}

impl StoreFlag {
    pub(crate) fn backup(times: BackupTimes) -> StoreFlag {
        let default = BackupTimes::default();
        // The library takes intervals that the flag does not, and the file must stay readable.
        let times = times.to_string().parse().unwrap_or(default);
        StoreFlag { name: BACKUP_FLAG, value: times.to_string(), default: default.to_string() }
    }
}

impl LastMount {
    /// Reads the settings of the volume in `data`. Without a file, they are the defaults.
    pub(crate) fn read(data: &Path) -> io::Result<LastMount> {
        let parse = |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes).into_owned();
            match value_of(&text, BACKUP_FLAG).and_then(|value| value.parse().ok()) {
                Some(backup) => Ok(LastMount { text, backup }),
                None => Err("remove it, and give --store-backup again if the volume had that"),
            }
        };
        Ok(state_file::read(&data.join(FILE), parse)?.unwrap_or_default())
    }

    /// When to make backups if no setting says so.
    pub(crate) fn inherited_backup(&self) -> BackupTimes {
        let default = BackupTimes::default();
        match self.backup {
            BackupTimes::Fsync => self.backup,
            BackupTimes::Every(interval) if Some(interval) < default.every() => self.backup,
            BackupTimes::Every(_) | BackupTimes::Never => default,
        }
    }

    /// Records the flags of this mount. Returns a warning for each that is back at its default.
    pub(crate) fn replace(self, data: &Path, flags: &[StoreFlag]) -> io::Result<Vec<String>> {
        let mut warnings = Vec::new();
        let mut text = String::new();
        for StoreFlag { name, value, default } in flags {
            text += &format!("{name} {value}\n");
            if let Some(earlier) = value_of(&self.text, name)
                && earlier != default
                && value == default
            {
                warnings.push(format!("the last mount had {name} {earlier}, but this one has the default, {default}"));
            }
        }
        if text != self.text {
            AtomicFile::new(&data.join(FILE)).write(text.as_bytes(), SyncScope::Full)?;
        }
        Ok(warnings)
    }
}

fn value_of<'a>(text: &'a str, flag: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(flag)?.strip_prefix(' '))
}
