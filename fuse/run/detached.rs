//! Sandboxes that outlive a command: `nexus-fuse run --detach`, `exec` and `stop`.
//!
//! A background process, the keeper, holds each. In the private folder, it locks `NAME.json`, which names its run, and
//! its sandbox listens on `NAME.sock`.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use nexus_client::find::Volume;
use nexus_control::{PrivateFolder, RunStatus, calls};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_mount::daemon::{Ready, Reporter, spawn};
use nexus_sandbox::{Connection, Detached};
use serde::{Deserialize, Serialize};

use crate::located::{Located, RunAddress};

/// The `argv[0]` of a keeper. Its arguments are those of the `run` that has started it.
const PROCESS_NAME: &str = "nexus-sandbox";
const MAX_NAME_BYTES: usize = 64;
/// How long the name of a sandbox that has ended stands for its run.
const RECORD_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Checks the name of a sandbox, which must not look like the number of a run.
pub fn sandbox_name(text: &str) -> CodedResult<String> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) && text.len() <= MAX_NAME_BYTES;
    if !is_plain || !text.starts_with(|c: char| c.is_ascii_alphabetic()) {
        return Err(error!(
            InvalidInput,
            "a sandbox's name is a letter and up to 63 letters, digits, dots, hyphens and underscores"
        ));
    }
    Ok(text.to_owned())
}

fn path_of(name: &str, extension: &str) -> CodedResult<PathBuf> {
    Ok(PrivateFolder::of_user()?.sandboxes().join(format!("{name}.{extension}")))
}

/// The content of `NAME.json`. It stays after the sandbox has ended.
#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    address: RunAddress,
    limits_hit: Vec<String>,
    /// The lines of the summary about the home directory.
    #[serde(default)]
    notices: Vec<String>,
}

impl Record {
    fn read(name: &str) -> CodedResult<Record> {
        let record = std::fs::read(path_of(name, "json")?).ok().and_then(|json| serde_json::from_slice(&json).ok());
        record.ok_or_else(|| {
            error!(NotFound, "there is no sandbox {name}").hint(format!("`nexus-fuse run --detach {name}` starts one"))
        })
    }
}

/// A program may give each sandbox a new name. The runs of the removed ones can still be named by number.
fn remove_old_records(dir: &Path) {
    let is_old = |file: &File| {
        file.metadata().and_then(|it| it.modified()).is_ok_and(|at| at.elapsed().is_ok_and(|age| age > RECORD_LIFETIME))
    };
    for path in dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.extension() == Some("json".as_ref())
            && let Ok(record) = File::open(&path)
            && is_old(&record)
            && record.try_lock().is_ok()
        {
            let _ = std::fs::remove_file(&path);
        }
    }
}

/// The run of the sandbox that has this name, or that had it last.
pub fn locate(name: &str) -> CodedResult<Located> {
    Record::read(name)?.address.locate()
}

/// The background process of a sandbox.
pub struct Keeper {
    record: File,
    socket: PathBuf,
    expiry: Duration,
    reporter: Reporter,
}

/// Whether this process was started by [`start_keeper`].
pub fn is_keeper() -> bool {
    std::env::args_os().next().is_some_and(|program| program == PROCESS_NAME)
}

/// Starts this program again in the background, with the same arguments. Returns once that has announced its sandbox.
pub fn start_keeper(name: &str) -> CodedResult<Located> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).args(std::env::args_os().skip(1));
    spawn(command, "standard error".as_ref())?;
    locate(name)
}

/// Runs as the keeper, until `run` returns its exit status. An error goes to the process that has started it.
pub fn keep(name: &str, expire_sec: u64, run: impl FnOnce(&Keeper) -> CodedResult<u8>) -> ExitCode {
    let reporter = Reporter::begin();
    match Keeper::new(name, expire_sec).and_then(|keeper| run(&keeper)) {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            reporter.report(&error);
            ExitCode::FAILURE
        }
    }
}

impl Keeper {
    fn new(name: &str, expire_sec: u64) -> CodedResult<Keeper> {
        let path = path_of(name, "json")?;
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&path))?;
            File::options().write(true).create(true).truncate(false).open(&path)
        };
        let record = open().with_context(|| format!("cannot create {}", path.display()))?;
        record.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                error!(AlreadyExists, "the sandbox {name} is running").hint(format!("`nexus-fuse stop {name}` ends it"))
            }
            TryLockError::Error(error) => CodedError::from(error).context(format!("cannot lock {}", path.display())),
        })?;
        // The lock keeps this record from being among them.
        remove_old_records(&PrivateFolder::of_user()?.sandboxes());
        let reporter = Reporter { keeps_stderr: false };
        Ok(Keeper { record, socket: path_of(name, "sock")?, expiry: Duration::from_secs(expire_sec), reporter })
    }

    /// Creates the sandbox's socket.
    pub fn listen(&self) -> CodedResult<Detached> {
        let _ = std::fs::remove_file(&self.socket);
        Detached::listen(&self.socket, self.expiry)
            .map(Detached::with_transfers)
            .with_context(|| format!("cannot listen on {}", self.socket.display()))
    }

    /// Records the sandbox's run, and the limits that it has hit.
    pub fn record(&self, volume: &Volume, run: u64, limits_hit: &[&str]) -> std::io::Result<()> {
        let limits_hit = limits_hit.iter().map(|limit| (*limit).to_owned()).collect();
        self.write(&Record { address: RunAddress::new(volume, run), limits_hit, notices: Vec::new() })
    }

    /// Records lines for `stop` to print.
    pub(crate) fn add_notices(&self, notices: Vec<String>) -> std::io::Result<()> {
        if notices.is_empty() {
            return Ok(());
        }
        let record = serde_json::from_slice(&std::fs::read(self.socket.with_extension("json"))?)?;
        self.write(&Record { notices, ..record })
    }

    fn write(&self, record: &Record) -> std::io::Result<()> {
        let json = serde_json::to_vec(record)?;
        self.record.write_all_at(&json, 0).and_then(|()| self.record.set_len(json.len() as u64))
    }

    /// Lets the command that has started this process return.
    pub fn announce(&self, volume: &Volume, run: u64) {
        match self.record(volume, run, &[]) {
            Ok(()) => self.reporter.ready(&Ready {
                pid: std::process::id(),
                target: PathBuf::new(),
                data: PathBuf::new(),
                made: false,
                throwaway: false,
                notes: Vec::new(),
            }),
            Err(error) => {
                self.reporter.report(&CodedError::from(error).context("cannot record the sandbox"));
                let _ = Connection::open(&self.socket).and_then(Connection::stop);
            }
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
    }
}

/// Connects to a sandbox that is running.
pub fn connect(name: &str) -> CodedResult<Connection> {
    Connection::open(&path_of(name, "sock")?).or_else(|_| {
        let number = locate(name)?.number;
        Err(error!(InvalidState, "the sandbox {name} has ended")
            .hint(format!("`nexus-fuse diff --run {name}` shows its run {number}")))
    })
}

/// A sandbox that has ended.
pub struct Stopped {
    pub volume: Volume,
    pub run: Box<RunStatus>,
    pub limits_hit: Vec<String>,
    pub notices: Vec<String>,
}

/// Ends a sandbox, unless it has ended already.
pub fn stop(name: &str) -> CodedResult<Stopped> {
    if let Ok(connection) = connect(name) {
        connection.stop().with_context(|| format!("cannot stop the sandbox {name}"))?;
    }
    let Located { volume, number } = locate(name)?;
    // The keeper holds its lock until it has reported the last connections and recorded the limits.
    File::open(path_of(name, "json")?)
        .and_then(|record| record.lock_shared())
        .context("cannot wait for the sandbox")?;
    let run = volume.call(calls::end_numbered_run(number, true))?;
    let Record { limits_hit, notices, .. } = Record::read(name)?;
    Ok(Stopped { volume, run, limits_hit, notices })
}
