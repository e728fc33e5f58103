//! `nexus-fuse run`: runs a command in a sandbox, in which an agent's view replaces the volume.

mod outside;
mod paths;
mod rules;

use std::ffi::OsString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use nexus_control::{Request, calls};
use nexus_errors::{CodedError, CodedResult};
use nexus_mount::confine::write_bundle;
use nexus_mount::mounting::{ATTACHED_TYPE, BRANCH_TYPE, FS_TYPE, REMOTE_TYPE, ZONE_TYPE};
use nexus_sandbox::{Error, Files, FuseMount, Sandbox};
use nexus_services::api::context::Reader;
use nexus_services::api::{self, Launch, RightsSpec, Scope};

use self::rules::Rules;
use super::context;
use super::quota::SizeLimit;
use crate::args::typed_path;
use crate::confined::Variable;
use crate::exit::CommandResult;
use crate::find::{STEP_TIMEOUT, Volume};
use crate::output::warn;
use crate::rules::{Warnings, check};
use crate::services;

/// The exit status if `run` itself fails. This and the next two are those of env(1).
pub const FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

const DEFAULT_AGENT: &str = "run";
const DEFAULT_KEEP_SEC: u64 = 7 * 24 * 3600;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse run --agent fixer --write /mnt/nexus/app --hide '**/.env' --protect-git -- bash
  nexus-fuse run --branch attempt --write . --write ~/.config/my-agent --env API_KEY -- my-agent
  nexus-fuse run --profile fixer.toml -- cargo test

The command sees only the given paths of the volume. The rest of the machine is read-only, and the home
directory is hidden except for toolchains. The network is not confined. `nexus-fuse undo --agent NAME`
reverts the changes in the volume. Patterns, the log and undo do not apply outside it, and `run` warns
about that, and about any other rule that will not apply as it seems to be meant.

The exit status is the command's, or 125 if it could not be confined.";

/// Run a command as an agent, confined to a view of the volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct RunArgs {
    #[command(flatten)]
    rules: Rules,
    /// Read more rules from this TOML file, whose keys are the flags above
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    profile: Option<PathBuf>,
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs the command.
pub fn run(args: &RunArgs) -> CommandResult {
    let profile = args.profile.as_deref().map(Rules::from_file).transpose()?;
    let rules = args.rules.clone().over(profile.unwrap_or_default());
    let agent = &services::agent_name(rules.agent.as_deref().unwrap_or(DEFAULT_AGENT))?;
    let (volume, mount) = paths::volume(&rules, args.mount.as_deref())?;

    let mut sandbox = new_sandbox(args.command.clone())?;
    let scope = paths::divide(&rules, &mount.target, &mut sandbox)?;
    sandbox.hide.extend(volume.call(calls::private_paths())?.into_iter().map(|path| path.0));
    let registered = registered_scope(&volume, agent).unwrap_or_default();
    let rights = RightsSpec { agent: Some(agent.clone()), scope: scope.clone(), dir: None };
    let mut warnings = Warnings(outside::warnings(&rules, &[&scope, &registered], &sandbox, &mount.target));
    sandbox.may_lack_landlock |= rules.without_landlock;
    if sandbox.may_lack_landlock && !nexus_sandbox::has_landlock() {
        warnings.0.push(format!("running without Landlock: {}", nexus_sandbox::WITHOUT_LANDLOCK));
    }
    warnings.0.extend(check(&volume, &rights, rules.branch.is_some())?.0);
    sandbox.fuse = Some(FuseMount { target: mount.target.clone(), fs_type: FS_TYPE.to_owned(), source: mount.source });
    sandbox.working_dirs.extend(std::env::current_dir());
    sandbox.working_dirs.extend(paths_in_volume(&scope, &registered));
    sandbox.working_dirs.push(mount.target.clone());
    for Variable { name, value } in &rules.env {
        let value = value.as_ref().map(OsString::from).or_else(|| std::env::var_os(name));
        sandbox.env.extend(value.map(|value| (name.into(), value)));
    }
    if let Some(manifest) = &rules.context {
        let reader = Reader::Run { agent: agent.clone(), owner: rules.owner.clone(), scope: scope.clone() };
        let files =
            volume.call(calls::resolve_context(context::read_manifest(manifest)?, reader, None, Default::default()))?;
        let dir = Path::new(Launch::FILES).join("context");
        sandbox.env.insert("NEXUS_CONTEXT".into(), dir.clone().into());
        sandbox.files = Some(Files {
            dir,
            write: Box::new(move |dir: &Path| write_bundle(&files, dir).map_err(|error| error.to_string())),
        });
    }

    // The run starts only once the sandbox stands, so that a refusal leaves no snapshot or branch, and fences nobody.
    let mut started = None;
    let result = sandbox.run(|device| {
        let generation = *started.insert(start(&volume, agent, &rules, scope).map_err(|error| error.to_string())?);
        // A daemon of release 0.1.0 does not know this request.
        let of_run = volume.call(calls::run_warnings(agent.clone(), generation));
        warnings.0.extend(of_run.unwrap_or_default());
        warnings.print();
        let (replaces, quota_bytes) = (mount.target.clone(), rules.quota.and_then(SizeLimit::finite));
        serve(&volume, &Request::ServeRun { agent: agent.clone(), generation, replaces, quota_bytes }, &device)
            .map_err(|error| error.to_string())
    });
    // The daemon notices the end by itself too, but perhaps only after the next command, such as `undo`.
    if let Some(generation) = started
        && let Err(problem) = volume.send(api::Request::EndRun { agent: agent.clone(), generation })
    {
        warn(&format!("cannot end the run: {problem}"));
    }
    Ok(ExitCode::from(result.unwrap_or_else(|error| {
        warn(&error.to_string());
        match error {
            Error::NotFound(_) => NOT_FOUND,
            Error::Exec { .. } => NOT_EXECUTABLE,
            Error::Confine(_) | Error::Path { .. } | Error::Serve(_) => FAILED,
        }
    })))
}

/// A sandbox with the default profile, which hides the mounts, data and settings of all volumes.
pub fn new_sandbox(command: Vec<OsString>) -> CodedResult<Sandbox> {
    let mut sandbox = Sandbox::new(command);
    sandbox.may_lack_landlock = std::env::var_os("NEXUS_WITHOUT_LANDLOCK").is_some_and(|value| value == "1");
    sandbox.hide.extend(paths::private_to_nexus()?);
    sandbox.hide_fs_types = [FS_TYPE, ZONE_TYPE, BRANCH_TYPE, ATTACHED_TYPE, REMOTE_TYPE].map(str::to_owned).into();
    Ok(sandbox)
}

/// The run's writable and then readable paths in the volume. If `scope` has none, they are those that the agent was
/// registered with.
fn paths_in_volume(scope: &Scope, registered: &Scope) -> Vec<PathBuf> {
    let scope = if scope.write.is_empty() && scope.read.is_empty() { registered } else { scope };
    scope.write.iter().chain(&scope.read).map(|path| path.0.clone()).collect()
}

/// The scope that the agent has from `agent add`, if any.
fn registered_scope(volume: &Volume, agent: &str) -> Option<Scope> {
    volume.call(calls::list_agents(Some(agent.to_owned()))).ok()?.into_iter().next()?.scope
}

/// Starts a new generation of the agent, with its snapshot or branch, and returns its number.
fn start(volume: &Volume, agent: &str, rules: &Rules, scope: Scope) -> CodedResult<u64> {
    let keep_sec = rules.keep_snapshot.map_or(DEFAULT_KEEP_SEC, |keep| keep.sec);
    let call = calls::start_run(agent.to_owned(), rules.owner.clone(), scope, rules.branch.clone(), keep_sec);
    Ok(volume.call(call)?.generation)
}

/// Has the daemon serve the run's view on `device`.
fn serve(volume: &Volume, request: &Request, device: &OwnedFd) -> CodedResult<()> {
    let reply = volume.client().and_then(|client| client.ask_with_fd(request, device.as_fd(), STEP_TIMEOUT));
    reply.map(drop).map_err(CodedError::from)
}
