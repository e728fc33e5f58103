//! Sandboxes that outlive a command: `nexus-fuse run --detach`, `exec` and `stop`.
//!
//! A background process, the keeper, holds each. In the private folder, it locks `NAME.json`, which names its run, and
//! its sandbox listens on `NAME.sock`.
//!
//! With the files of a server, only the keeper has the token and knows whether all changes have arrived. So it records
//! that and its warnings, and `stop` asks no server. `NAME.warning` has the current warning of the server, such as that
//! the branch is about to expire.

use std::ffi::OsString;
use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_client::connect::{has_server, server_flags};
use nexus_client::find::Volume;
use nexus_control::{PrivateFolder, RawPath, RunStatus, calls};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::state_file;
use nexus_mount::daemon::{Ready, Reporter, spawn};
use nexus_sandbox::{Connection, Detached};
use parking_lot::Mutex;
use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};

use crate::located::{Located, RunAddress};
use crate::preset::AcpWords;
use crate::rules::Warnings;
use crate::site::Site;

/// The `argv[0]` of a keeper. Its arguments are those of the `run` that has started it.
const PROCESS_NAME: &str = "nexus-sandbox";
const WARNING: &str = "warning";
const MAX_NAME_BYTES: usize = 64;
/// How much of a keeper's last output `stop` prints.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;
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
#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// A sandbox in a branch or snapshot of a server is no numbered run.
    #[serde(flatten)]
    address: Option<RunAddress>,
    #[serde(default)]
    place: Place,
    #[serde(default)]
    acp_words: AcpWords,
    /// Whether the commands have had a server's files until the end, and it has all their changes. Set at the end.
    has_kept_files: Option<bool>,
    limits_hit: Vec<String>,
    /// The lines of the summary about the home directory, or with a server all warnings.
    #[serde(default)]
    notices: Vec<String>,
}

/// Where a sandbox works. Release 0.2.0 has not recorded it.
#[derive(Default, Serialize, Deserialize)]
pub struct Place {
    /// As the commands see it.
    pub project: Option<RawPath>,
    pub branch: Option<String>,
    /// The addresses of its server, separated by commas.
    pub server: Option<String>,
    /// Where the commands see the server's files.
    pub at: Option<RawPath>,
    /// The project's path from the root of the server's volume.
    pub project_on_server: Option<RawPath>,
}

/// What another program needs to know to use a sandbox.
#[derive(Serialize)]
pub struct Description {
    pub running: bool,
    pub run: Option<u64>,
    #[serde(flatten)]
    pub place: Place,
}

impl Record {
    fn read(name: &str) -> CodedResult<Record> {
        let record = state_file::read(&path_of(name, "json")?, |json| {
            // It is empty until its sandbox has started.
            if json.is_empty() { Ok(None) } else { serde_json::from_slice(json).map(Some) }
        })?;
        record.flatten().ok_or_else(|| {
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
            let _ = std::fs::remove_file(path.with_extension(WARNING));
            let _ = std::fs::remove_file(&path);
        }
    }
}

/// The run of the sandbox that has this name, or that had it last.
pub fn locate(name: &str) -> CodedResult<Located> {
    let Record { address, place, .. } = Record::read(name)?;
    let Some(address) = address else {
        return Err(error!(Unsupported, "the sandbox {name} is in a workspace of a server, and is no numbered run")
            .hint("review and merge its branch on the server"));
    };
    let Some(servers) = place.server else { return address.locate() };
    // On any other server, the number is that of another run.
    if !has_server() || server_flags().addresses()?.join(",") != servers {
        return Err(error!(InvalidInput, "the run of the sandbox {name} is on a server")
            .hint(format!("give --server {servers}")));
    }
    Ok(Located { volume: Volume::OF_SERVER, number: address.run })
}

/// Describes the sandbox that has this name, or that had it last.
pub fn describe(name: &str) -> CodedResult<Description> {
    let Record { address, place, .. } = Record::read(name)?;
    // Connecting would count as a use, and put off its expiry.
    let running = matches!(File::open(path_of(name, "json")?)?.try_lock_shared(), Err(TryLockError::WouldBlock));
    Ok(Description { running, run: address.map(|address| address.run), place })
}

/// The file that has the warning of a running sandbox's server, while there is one.
pub fn warning_file(name: &str) -> CodedResult<PathBuf> {
    path_of(name, WARNING)
}

/// The background process of a sandbox.
pub struct Keeper {
    record: File,
    socket: PathBuf,
    expiry: Duration,
    reporter: Reporter,
    /// With a server, this is standard error once the sandbox has been announced.
    output: File,
    has_announced: AtomicBool,
    pub(crate) acp_words: Mutex<AcpWords>,
}

/// Whether this process was started by [`start_keeper`].
pub fn is_keeper() -> bool {
    std::env::args_os().next().is_some_and(|program| program == PROCESS_NAME)
}

/// Starts this program again in the background, with the same arguments. Returns once that has announced its sandbox.
pub fn start_keeper(name: &str) -> CodedResult<Description> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).args(std::env::args_os().skip(1));
    spawn(command, "standard error".as_ref())?;
    describe(name)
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
        let output = rustix::fs::memfd_create("output", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?.into();
        Ok(Keeper {
            record,
            output,
            has_announced: AtomicBool::new(false),
            acp_words: Mutex::default(),
            socket: path_of(name, "sock")?,
            expiry: Duration::from_secs(expire_sec),
            reporter,
        })
    }

    /// Creates the sandbox's socket.
    pub(crate) fn listen(&self) -> CodedResult<Detached> {
        let _ = std::fs::remove_file(&self.socket);
        let _ = std::fs::remove_file(self.socket.with_extension(WARNING));
        Detached::listen(&self.socket, self.expiry)
            .map(Detached::with_transfers)
            .with_context(|| format!("cannot listen on {}", self.socket.display()))
    }

    /// Records the limits that the sandbox has hit.
    pub(crate) fn record_limits(&self, limits_hit: &[&str]) -> std::io::Result<()> {
        let limits_hit = limits_hit.iter().map(|limit| (*limit).to_owned()).collect();
        self.write(&Record { limits_hit, ..self.read()? })
    }

    /// Shows the server's warning to other processes, or takes it back.
    pub(crate) fn record_warning(&self, warning: Option<&str>) -> std::io::Result<()> {
        let path = self.socket.with_extension(WARNING);
        let Some(warning) = warning else { return std::fs::remove_file(path) };
        let temporary = path.with_extension("new");
        std::fs::write(&temporary, warning)?;
        std::fs::rename(temporary, path)
    }

    /// Records what `stop` reports.
    pub(crate) fn finish(&self, notices: Vec<String>, has_kept_files: bool) -> std::io::Result<()> {
        // The record is then still that of the last sandbox of this name.
        if !self.has_announced.load(Ordering::Relaxed) {
            return Ok(());
        }
        let record = self.read()?;
        if record.place.server.is_none() {
            return self.write(&Record { notices, ..record });
        }
        // The output has the notices and the limits too.
        let notices = self.last_output()?;
        self.write(&Record { notices, limits_hit: Vec::new(), has_kept_files: Some(has_kept_files), ..record })
    }

    fn last_output(&self) -> std::io::Result<Vec<String>> {
        let length = self.output.metadata()?.len();
        let mut bytes = vec![0; length.min(MAX_OUTPUT_BYTES) as usize];
        self.output.read_exact_at(&mut bytes, length.saturating_sub(MAX_OUTPUT_BYTES))?;
        Ok(String::from_utf8_lossy(&bytes).lines().map(|line| line.trim_start_matches("nexus-fuse: ").into()).collect())
    }

    fn read(&self) -> std::io::Result<Record> {
        Ok(serde_json::from_slice(&std::fs::read(self.socket.with_extension("json"))?)?)
    }

    fn write(&self, record: &Record) -> std::io::Result<()> {
        let json = serde_json::to_vec(record)?;
        self.record.write_all_at(&json, 0).and_then(|()| self.record.set_len(json.len() as u64))
    }

    /// Lets the command that has started this process return.
    pub(crate) fn announce(&self, site: &Site, run: Option<u64>, branch: Option<String>) {
        let place = Place {
            project: Some(RawPath(site.project_or_top().to_owned())),
            branch,
            server: site.remote().map(|remote| remote.servers.clone()),
            at: site.remote().map(|remote| RawPath(remote.top.clone())),
            project_on_server: site.remote().map(|remote| RawPath(remote.project_on_server())),
        };
        let address = run.map(|run| RunAddress::new(site.volume(), run));
        self.has_announced.store(true, Ordering::Relaxed);
        match self.write(&Record { address, place, acp_words: self.acp_words.lock().clone(), ..Record::default() }) {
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
        if site.remote().is_some() {
            let _ = rustix::stdio::dup2_stderr(&self.output);
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
        let _ = std::fs::remove_file(self.socket.with_extension(WARNING));
    }
}

/// Connects to a sandbox that is running.
pub fn connect(name: &str) -> CodedResult<Connection> {
    Connection::open(&path_of(name, "sock")?).or_else(|_| {
        let hint = match describe(name)?.run {
            Some(number) => format!("`nexus-fuse diff --run {name}` shows its run {number}"),
            None => format!("`nexus-fuse stop {name}` says whether the server has all its changes"),
        };
        Err(error!(InvalidState, "the sandbox {name} has ended").hint(hint))
    })
}

/// Whether a command in a sandbox gets the filter of `--acp`. Says so if its preset decides that.
pub fn needs_acp_filter(name: &str, command: &[OsString], flag: Option<bool>) -> CodedResult<bool> {
    let mut warnings = Warnings::default();
    let needs_filter = Record::read(name)?.acp_words.needs_filter(command, flag, &mut warnings.0);
    warnings.print();
    Ok(needs_filter)
}

/// A sandbox that has ended.
pub struct Stopped {
    /// Its run, unless its files are on a server.
    pub local: Option<EndedRun>,
    pub limits_hit: Vec<String>,
    pub notices: Vec<String>,
}

pub struct EndedRun {
    pub volume: Volume,
    pub run: Box<RunStatus>,
}

/// Ends a sandbox, unless it has ended already. Fails if its server may lack some of its changes.
pub fn stop(name: &str) -> CodedResult<Stopped> {
    match connect(name) {
        Ok(connection) => connection.stop().with_context(|| format!("cannot stop the sandbox {name}"))?,
        Err(error) if !path_of(name, "json")?.exists() => return Err(error),
        Err(_) => {}
    }
    // The keeper holds its lock until it has reported the last connections and recorded the limits.
    File::open(path_of(name, "json")?)
        .and_then(|record| record.lock_shared())
        .context("cannot wait for the sandbox")?;
    let Record { place, has_kept_files, limits_hit, notices, .. } = Record::read(name)?;
    if place.server.is_some() {
        return match has_kept_files {
            Some(true) => Ok(Stopped { local: None, limits_hit, notices }),
            Some(false) => Err(error!(Io, "the sandbox {name} has ended, but {}", notices.join("; "))),
            None => Err(error!(Interrupted, "the sandbox {name} was killed, so its last changes may be lost")
                .hint("review them with `nexus-fuse diff` on the server")),
        };
    }
    let Located { volume, number } = locate(name)?;
    let run = volume.call(calls::end_numbered_run(number, true))?;
    Ok(Stopped { local: Some(EndedRun { volume, run }), limits_hit, notices })
}
