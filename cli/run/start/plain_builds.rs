//! [`AskDaemon`]: gets the daemon's decisions on build directories for the sandbox. Also suggests `--plain-builds`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use nexus_client::find::Volume;
use nexus_client::notice::warn;
use nexus_control::format::count;
use nexus_control::{PlainDirectories, PrivateFolder, RawPath, RunStatus, calls};
use nexus_sandbox::{Admitted, BuildDirectories, FileNumber};
use parking_lot::Mutex;

use crate::saved::how_to_save;

/// The daemon examines every file of a directory, perhaps on a cold disk.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(600);
/// The most directories that are named at a time.
const MAX_NAMED: usize = 3;

pub(crate) struct AskDaemon {
    volume: Volume,
    excluded: Vec<RawPath>,
    /// Set once the run has started.
    pub number: OnceLock<u64>,
    /// They wait for the command's start or end, since an agent may cover the screen meanwhile.
    notices: Mutex<Vec<String>>,
}

impl AskDaemon {
    pub(super) fn new(volume: Volume, excluded: Vec<PathBuf>) -> AskDaemon {
        let excluded = excluded.into_iter().map(RawPath).collect();
        AskDaemon { volume, excluded, number: OnceLock::new(), notices: Mutex::default() }
    }

    /// Returns the notices since the last call.
    pub(super) fn take_notices(&self) -> Vec<String> {
        let mut notices = std::mem::take(&mut *self.notices.lock());
        if notices.len() > MAX_NAMED {
            let more = notices.split_off(MAX_NAMED).len() as u64;
            notices.push(format!("--plain-builds leaves out {} too", count(more, "other folder")));
        }
        notices
    }

    fn take(&self, decided: PlainDirectories) -> Vec<Admitted> {
        for notice in decided.notices {
            self.report(notice);
        }
        let admitted = decided.admitted.into_iter();
        admitted
            .map(|dir| Admitted { path: dir.path.0, number: FileNumber { device: dir.device, inode: dir.inode } })
            .collect()
    }
}

impl BuildDirectories for AskDaemon {
    fn is_build_name(&self, name: &[u8]) -> bool {
        nexus_server::runs::is_plain_build_name(name)
    }

    fn at_start(&self) -> Option<Vec<Admitted>> {
        let call = calls::start_plain_builds(*self.number.get()?, self.excluded.clone());
        match self.volume.call_within(call, EXAMINE_TIMEOUT) {
            Ok(decided) => return Some(self.take(decided)),
            Err(error) => self.report(format!("--plain-builds is off, because {error}")),
        }
        None
    }

    fn admit(&self, path: &Path) -> Option<Admitted> {
        let call = calls::admit_plain(*self.number.get()?, RawPath(path.to_owned()));
        match self.volume.call_within(call, EXAMINE_TIMEOUT) {
            Ok(decided) => self.take(decided).pop(),
            Err(error) => {
                self.report(format!("--plain-builds leaves out {}: {error}", path.display()));
                None
            }
        }
    }

    fn report(&self, notice: String) {
        let mut notices = self.notices.lock();
        // A command may make the same directory again and again.
        if !notices.contains(&notice) {
            notices.push(notice);
        }
    }
}

/// Suggests the flag after a run that has spent a while in build directories, once for each project.
pub(super) fn suggest(volume: &Volume, run: &RunStatus) {
    let Some(seconds) = run.build_sec else { return };
    let Some(private) = volume.data.as_deref().and_then(PrivateFolder::around) else { return };
    let marker = private.suggestion_marker(&run.directory.0);
    let Some(folder) = marker.parent() else { return };
    // Without the marker, it would be repeated after every run.
    if std::fs::create_dir_all(folder).and_then(|()| File::create_new(&marker)).is_ok() {
        warn(&format!(
            "the command spent {} in build directories. --plain-builds makes them as fast as your disk, but nothing in them is \
             then hidden, held, logged or undone. {}",
            count(seconds, "second"),
            how_to_save(&run.directory.0, "--plain-builds")
        ));
    }
}
