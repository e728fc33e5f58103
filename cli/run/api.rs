//! [`Run`]: starts a run from a Rust program.
//!
//! A sandbox needs a process with a single thread, and takes over its signals. So the program starts itself again, and the
//! two exchange an [`Order`] and its result through a file in memory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_client::notice::warn;
use nexus_control::{RunSelector, calls};
use nexus_errors::{CodedResult, Context, error};
use nexus_mount::daemon::private;
use nexus_mount::{confine, mounting};
use nexus_services::api::UndoInfo;
use rustix::fs::MemfdFlags;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::baseline;
use crate::located::{Located, RunAddress};
use crate::policy::Options;
use crate::rules::Rules;
use crate::rules::toml_file::TomlFile;
use crate::start::{self, Audience};
use crate::steps::hook;

/// The `argv[0]` that makes the program supervise a run.
const PROCESS_NAME: &str = "nexus-supervisor";

static IS_INITIALISED: AtomicBool = AtomicBool::new(false);

/// Call this first in `main`, before any thread starts. If it returns an exit code, exit with that at once.
///
/// A run starts the program again for its helper processes, such as the daemon that records a directory's changes. In
/// those, this function does their work.
#[must_use]
pub fn init() -> Option<ExitCode> {
    run_if_helper(&std::env::args_os().collect::<Vec<_>>())
}

/// Does what [`init`] does, with the given arguments of the program.
pub fn run_if_helper(args: &[OsString]) -> Option<ExitCode> {
    IS_INITIALISED.store(true, Ordering::Relaxed);
    mounting::helper::set_available();
    let argument = args.get(1).map(PathBuf::from).unwrap_or_default();
    let result = match args.first()?.to_str()? {
        private::PROCESS_NAME => return Some(private::main(&argument)),
        confine::PROCESS_NAME => return Some(confine::child::main(baseline::sandbox)),
        mounting::helper::PROCESS_NAME => mounting::helper::run(),
        hook::PATH => hook::main(),
        PROCESS_NAME => supervise(&argument),
        _ => return None,
    };
    if let Err(error) = result {
        warn(&error.to_string());
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

/// A command to run, as `nexus-fuse run` would.
///
/// It inherits the standard streams, and warnings about its rules go to its standard error.
#[derive(Debug)]
#[must_use]
pub struct Run {
    order: Order,
    supervisor: Command,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Order {
    project: OsString,
    command: Vec<OsString>,
    preset: Option<String>,
    branch: Option<String>,
    profile: String,
}

#[derive(Serialize, Deserialize)]
struct Report {
    status: u8,
    run: RunAddress,
}

impl Run {
    /// A program with its arguments, which may change only the directory `project`. That can be in a volume or on the host.
    pub fn new(project: impl AsRef<Path>, command: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Run {
        let command = command.into_iter().map(|word| word.as_ref().to_owned()).collect();
        let order = Order { project: project.as_ref().into(), command, ..Order::default() };
        Run { order, supervisor: Command::new("/proc/self/exe") }
    }

    /// Applies a preset, such as `shell` or `claude`. If the command is empty, the preset's own runs.
    pub fn preset(mut self, name: &str) -> Run {
        self.order.preset = Some(name.to_owned());
        self
    }

    /// Works on a branch, which is created if need be. The project stays as it is until `nexus-fuse merge`.
    pub fn branch(mut self, name: &str) -> Run {
        self.order.branch = Some(name.to_owned());
        self
    }

    /// Adds the rules of a profile, which is TOML whose keys are the flags of `nexus-fuse run`, as in
    /// `hide = ["*.key"]`. The texts of several calls make one profile, in which no key may occur twice.
    pub fn profile(mut self, toml: &str) -> Run {
        self.order.profile += toml;
        self.order.profile.push('\n');
        self
    }

    /// Sets the command's standard streams. To read its output, give it a file, or a pipe that another thread drains.
    pub fn stdio(mut self, input: impl Into<Stdio>, output: impl Into<Stdio>, errors: impl Into<Stdio>) -> Run {
        self.supervisor.stdin(input).stdout(output).stderr(errors);
        self
    }

    /// Runs the command to its end. Any number of threads can do so at once. If this program dies, so does the command.
    ///
    /// It fails if the command could not be started. A command that has failed has its [`Finished::status`].
    pub fn run(mut self) -> CodedResult<Finished> {
        if !IS_INITIALISED.load(Ordering::Relaxed) {
            return Err(
                error!(InvalidState, "this program cannot start runs").hint("call nexus_run::init() first in main")
            );
        }
        if self.order.command.is_empty() && self.order.preset.is_none() {
            return Err(error!(InvalidInput, "the run has no command"));
        }
        let Report { status, run } = self.ask_supervisor().context("cannot supervise the run")??;
        Ok(Finished { status, run: run.locate()? })
    }

    fn ask_supervisor(&mut self) -> io::Result<CodedResult<Report>> {
        let file = File::from(rustix::fs::memfd_create("nexus-run", MemfdFlags::CLOEXEC)?);
        // An inherited descriptor would also leak into the children of other threads.
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        fs::write(&path, serde_json::to_vec(&self.order)?)?;
        // A project is on this machine, whatever server the user's commands go to.
        let status = self.supervisor.arg0(PROCESS_NAME).arg(&path).env_remove("NEXUS_SERVER").status()?;
        if !status.success() {
            return Err(io::Error::other(format!("its process has ended with {status}")));
        }
        Ok(serde_json::from_slice(&fs::read(&path)?)?)
    }
}

/// Carries out the order in a file, and replaces it with the result.
fn supervise(path: &Path) -> io::Result<()> {
    // If the parent has died before this, its file is gone.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let order: Order = serde_json::from_slice(&fs::read(path)?)?;
    fs::write(path, serde_json::to_vec(&order.carry_out())?)
}

impl Order {
    fn carry_out(self) -> CodedResult<Report> {
        let mut rules = Rules::parse(&TomlFile(self.profile), &[]).context("invalid profile")?;
        if rules.project.is_some() {
            return Err(error!(InvalidInput, "the profile names a project").hint("give that only to Run::new"));
        }
        rules.project = Some(self.project.into());
        rules.branch = self.branch.or(rules.branch);
        let options = Options { command: self.command, rules, preset: self.preset, ..Options::default() };
        let outcome = start::run(&options, Audience::Program)?;
        let status = outcome.status.map_err(|failure| failure.error)?;
        let Located { volume, number } = outcome.run.ok_or_else(|| error!(InvalidState, "the run has no number"))?;
        Ok(Report { status, run: RunAddress::new(&volume, number) })
    }
}

/// A run that has ended.
#[derive(Debug)]
pub struct Finished {
    status: u8,
    run: Located,
}

impl Finished {
    /// The command's exit status: 128 plus the signal if it was killed, 124 after a timeout, and 125 if it succeeded but
    /// had lost its files.
    pub fn status(&self) -> u8 {
        self.status
    }

    /// The number that `--run` of `nexus-fuse diff`, `log` and `undo` takes.
    pub fn number(&self) -> u64 {
        self.run.number
    }

    /// Takes the run's changes back, and keeps everyone else's. Paths where the two conflict are in [`UndoInfo::kept`].
    pub fn undo(&self) -> CodedResult<UndoInfo> {
        if let Some(folder) = self.run.volume.private_folder() {
            nexus_server::runs::release_reserve_if_full(&folder.data());
        }
        let call = calls::undo_runs(RunSelector::Number(self.run.number), 0, Vec::new(), false);
        Ok(*self.run.volume.call(call)?.info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_has_not_called_init_does_not_start_itself() {
        let error = Run::new(".", ["true"]).run().unwrap_err();
        assert!(error.to_string().ends_with("call nexus_run::init() first in main"), "{error}");
    }
}
