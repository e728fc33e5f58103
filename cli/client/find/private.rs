//! The user's private volume, which has the records of tracked directories: when a command means it, and how its
//! daemon is started.

use std::path::Path;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus::data_dir::{DataDir, Holder, Layout};
use nexus_control::{Client, PrivateFolder, calls};
use nexus_errors::CodedResult;

use super::{STEP_TIMEOUT, Volume, is_unknown_request};
use crate::connect;
use crate::notice::warn;

/// How long another daemon may take to start or to exit.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(10);

static IS_CONSIDERED: AtomicBool = AtomicBool::new(false);

/// Lets this command choose the private volume by default. Only the commands about runs and their results do.
pub fn consider() {
    IS_CONSIDERED.store(true, Ordering::Relaxed);
}

/// The private volume. It is created when it is first asked something.
pub fn volume() -> CodedResult<Volume> {
    Ok(Volume { data: Some(PrivateFolder::of_user()?.data()), mount: None })
}

/// The private volume, if it exists and this command may choose it.
pub fn as_default() -> Option<Volume> {
    let is_free = IS_CONSIDERED.load(Ordering::Relaxed) && !connect::has_server() && connect::mount_flag().is_none();
    volume().ok().filter(|volume| is_free && volume.data.as_deref().is_some_and(Path::exists))
}

/// The same, if a canonical path is in a directory that has been tracked.
pub fn around(path: &Path) -> Option<Volume> {
    let folder = PrivateFolder::of_user().ok()?;
    as_default().filter(|_| path.ancestors().any(|dir| folder.marker(dir).exists()))
}

/// A client of the private volume. Only its owner may use that, so a token in the environment is for something else.
pub fn client(folder: &PrivateFolder) -> Client {
    Client::new(&Layout::of(&folder.data()).socket).as_own_user()
}

/// Starts the daemon unless it runs. Being asked keeps it from exiting for a while.
pub fn wake(folder: &PrivateFolder) -> CodedResult<()> {
    if IS_CONSIDERED.load(Ordering::Relaxed) {
        nexus_server::runs::release_reserve_if_full(&folder.data());
    }
    let client = client(folder);
    let start = Instant::now();
    while let Err(unanswered) = client.call(calls::limit_saved_versions(None), STEP_TIMEOUT) {
        let is_held = || matches!(DataDir::holder(&folder.data()), Ok(Some(_)));
        if start.elapsed() > START_TIMEOUT {
            return Err(unanswered.into());
        } else if is_held() {
            std::thread::sleep(RETRY_DELAY);
        } else {
            // Another command may have been faster.
            nexus_mount::daemon::private::start(folder).or_else(|error| if is_held() { Ok(()) } else { Err(error) })?;
        }
    }
    if IS_CONSIDERED.load(Ordering::Relaxed) {
        warn_if_outdated(folder);
    }
    Ok(())
}

/// Says once that the daemon is of release 0.2.0, if it is. The user never started it, and steady use keeps it running.
pub fn warn_if_outdated(folder: &PrivateFolder) {
    static CHECKED: Once = Once::new();
    CHECKED.call_once(|| {
        // This request does nothing, and came with 0.3.0.
        if let Err(error) = client(folder).call(calls::can_link_repository(), STEP_TIMEOUT)
            && is_unknown_request(&error.into())
        {
            warn(&format!(
                "warning: your private daemon still runs 0.2.0, whose undo and merge can damage repositories and \
                 databases; {}",
                upgrade_advice(folder)
            ));
        }
    });
}

/// How to replace the daemon. It has no mount, so `restart` cannot.
pub(super) fn upgrade_advice(folder: &PrivateFolder) -> String {
    let step = match DataDir::holder(&folder.data()) {
        Ok(Some(Holder { pid: Some(pid), .. })) => format!("run `kill {pid}`"),
        _ => "leave it idle until it exits".to_owned(),
    };
    format!("to upgrade it, end all your runs and sandboxes, then {step}")
}
