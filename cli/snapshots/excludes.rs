//! Reads the ignore rules that git takes from `core.excludesFile`.
//!
//! The command does that with the user's own rights. The daemon may be root, or on another machine.

use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use nexus::snapshots::ExcludesFile;
use nexus_client::find::Volume;
use nexus_control::DirectoryStatus;
use nexus_kernel::util::text::printable;

use crate::output::warn;

/// The rules must fit into a request, also with every byte escaped.
const MAX_RULES_BYTES: u64 = 128 << 10;
/// Git waits forever if the configuration includes a named pipe.
const GIT_TIMEOUT: Duration = Duration::from_secs(10);
/// More than any path.
const MAX_VALUE_BYTES: u64 = 8 << 10;

/// Returns the rules for a directory of a snapshot or branch. Its repository is consulted only on a local mount, since a
/// server must not choose which of this machine's files it is sent.
pub(crate) fn for_directory(volume: &Volume, dir: impl FnOnce() -> Option<DirectoryStatus>) -> ExcludesFile {
    let local = (!volume.has_paths_from_root()).then(dir).flatten();
    let top = local.and_then(|dir| own_repository(&dir.directory.0));
    let of_repository = top.as_ref().map(|top| configured(Some(&top.join(".git/config"))));
    let is_of_repository = matches!(of_repository, Some(Ok(_)));
    let file = of_repository.and_then(Result::ok).flatten().or_else(|| configured(None).ok().flatten());
    // Git takes a relative path from the top of the repository.
    let file =
        file.or_else(default_file).map(|file| top.unwrap_or_default().join(file)).filter(|file| file.is_absolute());
    ExcludesFile { rules: file.map(|file| read(&file)).unwrap_or_default(), is_of_repository }
}

/// Returns the top of the repository that a directory is in, unless git would distrust it because another user owns it.
fn own_repository(dir: &Path) -> Option<PathBuf> {
    let device = fs::metadata(dir).ok().filter(|_| dir.is_absolute())?.dev();
    let mut on_device = dir.ancestors().take_while(|dir| fs::metadata(dir).is_ok_and(|found| found.dev() == device));
    let top = on_device.find(|dir| dir.join(".git").exists())?;
    let config = fs::metadata(top.join(".git/config")).ok()?;
    (config.is_file() && config.uid() == rustix::process::geteuid().as_raw()).then(|| top.to_owned())
}

/// Asks git for the setting in one file, or else in the user's and the system's configuration. Git runs outside any
/// repository, and only reads those files.
fn configured(file: Option<&Path>) -> io::Result<Option<PathBuf>> {
    let mut git = Command::new("git");
    git.current_dir("/").env("GIT_DIR", "/dev/null").arg("config");
    if let Some(file) = file {
        git.arg("--file").arg(file);
    }
    git.args(["--includes", "--path", "--get", "core.excludesFile"]);
    let mut child = git.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut value = Vec::new();
        let result = stdout.take(MAX_VALUE_BYTES).read_to_end(&mut value);
        sender.send(result.map(|_| value))
    });
    let output = receiver.recv_timeout(GIT_TIMEOUT);
    if output.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    let mut value = output.map_err(io::Error::other)??;
    value.pop();
    match status.code() {
        Some(0) => Ok(Some(std::ffi::OsString::from_vec(value).into())),
        Some(1) => Ok(None),
        _ => Err(io::Error::other("git cannot read its configuration")),
    }
}

fn default_file() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    Some(variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?.join("git/ignore"))
}

fn read(file: &Path) -> String {
    let content = fs::metadata(file).and_then(|metadata| match metadata.len() {
        _ if !metadata.is_file() => Ok(Vec::new()),
        ..=MAX_RULES_BYTES => fs::read(file),
        _ => Err(io::Error::other("it is larger than 128 KiB")),
    });
    match content {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => String::new(),
        Err(error) => {
            warn(&format!("the ignore rules in {} do not apply: {error}", printable(file)));
            String::new()
        }
    }
}
