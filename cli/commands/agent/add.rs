//! `nexus-fuse agent add`: registers an agent with an owner and a scope.

use std::path::PathBuf;

use clap::Args;
use nexus_client::lookup::absolute;
use nexus_client::values::{agent_name, ttl, typed_path};
use nexus_run::rules;
use nexus_services::api::{Request, RightsSpec, Scope};

use crate::exit::CommandResult;
use crate::services::{MountFlag, change};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse agent add reviewer --for bob --read /mnt/nexus/deals/acme --ttl 2h
  nexus-fuse agent add fixer --write /mnt/nexus/app --hide '**/.env' --protect-git
  nexus-fuse agent add tester --for agent:fixer --read /mnt/nexus/app/tests    # a sub-agent

Paths and patterns can be repeated. Of nested paths, the innermost decides. A pattern that starts with
a slash is an absolute path; any other matches at every depth.";

/// Register an agent
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AddArgs {
    /// The agent's name
    #[arg(value_parser = agent_name)]
    name: String,
    /// The user or agent that owns it, and whose rights it cannot exceed [default: the caller]
    #[arg(long = "for", value_name = "PRINCIPAL")]
    owner: Option<String>,
    /// Let it read this file or directory
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    read: Vec<PathBuf>,
    /// Let it read and change this file or directory
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    write: Vec<PathBuf>,
    /// Hide what matches this pattern, now or later
    #[arg(long, value_name = "GLOB")]
    hide: Vec<String>,
    /// Deny changes to what matches this pattern
    #[arg(long, value_name = "GLOB")]
    read_only: Vec<String>,
    #[arg(long, help = rules::PROTECT_GIT_HELP)]
    protect_git: bool,
    #[command(flatten)]
    containment: rules::ContainmentArgs,
    /// Kill each of its commands after this time
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    timeout: Option<u64>,
    /// Let it expire after this time [default: never]
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<u64>,
}

/// Runs the command.
pub(super) fn run(args: AddArgs, mount: &MountFlag) -> CommandResult {
    let AddArgs { name, owner, read, write, hide, read_only, protect_git, containment, timeout, ttl } = args;
    let resolve = |paths: &[PathBuf]| paths.iter().map(|path| absolute(path)).collect::<Result<Vec<_>, _>>();
    let (read, write) = (resolve(&read)?, resolve(&write)?);
    let mut scope = Scope { read, write, hide, read_only, ..Scope::default() };
    scope.protects_git = protect_git;
    rules::add_patterns(&mut scope, None)?;
    let mut containment = containment.get();
    containment.timeout_sec = timeout;
    scope.containment.push(containment);
    let volume = mount.volume_of(scope.write.iter().chain(&scope.read))?;
    let warnings = rules::check(&volume, &RightsSpec { scope: scope.clone(), ..RightsSpec::default() }, false);
    let done = format!("added agent {name}");
    change(&volume, Request::AddAgent { name, owner, scope, ttl_sec: ttl }, &done).inspect(|_| warnings.print())
}
