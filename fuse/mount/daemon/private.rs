//! The daemon of a user's private volume. It has no mount, starts on demand, and exits when it is idle.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use nexus::Settings;
use nexus::config::Environment;
use nexus::data_dir::Layout;
use nexus_control::PrivateFolder;
use nexus_errors::{CodedError, CodedResult, Context};
use nexus_server::Extras;

use super::events::IDLE_VARIABLE;
use super::launch::{Reporter, spawn};
use super::logger;
use super::plan::Plan;
use super::run::{raise_file_limit, run_on};
use crate::mounting::MountOptions;

/// The `argv[0]` that makes the program run as this daemon. Its argument is the data directory.
pub const PROCESS_NAME: &str = "nexus-private";
/// The variables that the daemon gets. It outlives the command that starts it, and must not keep that one's secrets.
const VARIABLES: [&str; 7] =
    ["HOME", "PATH", "TZ", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "NEXUS_FAILPOINT", IDLE_VARIABLE];

/// Starts the daemon, and waits until it answers. Fails if another one has the volume.
pub fn start(folder: &PrivateFolder) -> CodedResult<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&folder.0);
    created.with_context(|| format!("cannot create {}", folder.0.display()))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).arg(folder.data()).current_dir("/").stderr(Stdio::null()).env_clear();
    command.envs(VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    let ready = spawn(command, &Layout::of(&folder.data()).daemon_log)?;
    // A failure matters only to the runs of other units, and each of those warns of it.
    let _ = nexus_sandbox::move_to_own_unit(ready.pid);
    Ok(())
}

/// Runs as the daemon.
pub fn main(data: &Path) -> ExitCode {
    let reporter = Reporter::begin();
    let served = serve(data, &reporter).inspect_err(|error| reporter.report(error));
    ExitCode::from(u8::from(served.is_err()))
}

fn serve(data: &Path, reporter: &Reporter) -> CodedResult<()> {
    raise_file_limit();
    let config = Settings { data: Some(data.to_owned()), ..Settings::default() }.resolve(&Environment::of_process())?;
    logger::init(config.log);
    let plan = Plan { target: "/".into(), source: String::new(), config, extras: Extras::default(), log_to_file: true };
    run_on(&plan, MountOptions::default(), None, &mut |ready, _| reporter.ready(&ready)).map_err(CodedError::from)
}
