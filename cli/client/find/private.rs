//! The user's private volume, which has the records of tracked directories: when a command means it, and how its
//! daemon is started.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus::data_dir::{DataDir, Holder, Layout};
use nexus_control::{Client, PrivateFolder, calls};
use nexus_errors::{CodedError, CodedResult, ErrorCode};

use super::{STEP_TIMEOUT, Volume};
use crate::connect;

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
pub(super) fn as_default() -> Option<Volume> {
    let is_free = IS_CONSIDERED.load(Ordering::Relaxed) && !connect::has_server() && connect::mount_flag().is_none();
    volume().ok().filter(|volume| is_free && volume.data.as_deref().is_some_and(Path::exists))
}

/// The same, if a canonical path is in a directory that has been tracked.
pub fn around(path: &Path) -> Option<Volume> {
    let folder = PrivateFolder::of_user().ok()?;
    as_default().filter(|_| path.ancestors().any(|dir| folder.marker(dir).exists()))
}

/// A client of the private volume. Only its owner may use that, so a token in the environment is for something else.
pub(super) fn client(folder: &PrivateFolder) -> Client {
    Client::new(&Layout::of(&folder.data()).socket).as_own_user()
}

/// Starts the daemon unless it runs. Being asked keeps it from exiting for a while.
pub(super) fn wake(folder: &PrivateFolder) -> CodedResult<()> {
    if IS_CONSIDERED.load(Ordering::Relaxed) {
        nexus_server::runs::release_reserve_if_full(&folder.data());
    }
    let client = client(folder);
    let start = Instant::now();
    while let Err(unanswered) = client.call(calls::limit_saved_versions(None), STEP_TIMEOUT) {
        let is_held = || matches!(DataDir::holder(&folder.data()), Ok(Some(_)));
        let unanswered = CodedError::from(unanswered);
        if unanswered.code() == ErrorCode::UnknownRequest {
            return Err(with_upgrade_advice(&unanswered, folder));
        } else if start.elapsed() > START_TIMEOUT {
            return Err(unanswered);
        } else if is_held() {
            std::thread::sleep(RETRY_DELAY);
        } else {
            // Another command may have been faster.
            nexus_mount::daemon::private::start(folder).or_else(|error| if is_held() { Ok(()) } else { Err(error) })?;
        }
    }
    Ok(())
}

/// Replaces the advice for a daemon that is too old. This one has no mount, and the user never started it.
pub(super) fn with_upgrade_advice(refusal: &CodedError, folder: &PrivateFolder) -> CodedError {
    let step = match DataDir::holder(&folder.data()) {
        Ok(Some(Holder { pid: Some(pid), .. })) => format!("run `kill {pid}`"),
        _ => "leave it idle until it exits".to_owned(),
    };
    CodedError::new(refusal.code(), refusal.message()).hint(format!(
        "it is your private daemon. End your runs and sandboxes, then {step}. The next command starts a new one on the \
         same data"
    ))
}
