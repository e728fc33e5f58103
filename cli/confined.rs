//! The arguments of the commands that the daemon starts: those of hooks, jobs and triggers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::lookup::absolute;
use nexus_client::values::{agent_name, typed_path};
use nexus_client::{connect, find};
use nexus_errors::CodedResult;
use nexus_run::rules::{self, Variable};
use nexus_run::script::script;
use nexus_services::api::{CommandSpec, RawPath, RightsSpec, Scope};

pub(crate) use nexus_control::format::command_line;

/// The flags that give a command its rights.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct RightsArgs {
    /// Act as this agent, which is registered if it is unknown [default: you]
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    pub agent: Option<String>,
    /// Let the command read this path in the volume. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    pub read: Vec<PathBuf>,
    /// Let the command read and change this path in the volume. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    pub write: Vec<PathBuf>,
    /// Hide what matches this pattern. Can be repeated
    #[arg(long, value_name = "GLOB")]
    pub hide: Vec<String>,
    /// Refuse changes to what matches this pattern. Can be repeated
    #[arg(long, value_name = "GLOB")]
    pub read_only: Vec<String>,
    #[arg(long, help = rules::PROTECT_GIT_HELP)]
    pub protect_git: bool,
    #[command(flatten)]
    pub containment: rules::ContainmentArgs,
}

impl RightsArgs {
    /// Resolves the paths. The current directory counts if it is on a Nexus mount.
    pub(crate) fn spec(&self) -> CodedResult<RightsSpec> {
        let resolve = |paths: &[PathBuf]| paths.iter().map(|path| absolute(path)).collect::<Result<Vec<_>, _>>();
        let (hide, read_only) = (self.hide.clone(), self.read_only.clone());
        let (read, write) = (resolve(&self.read)?, resolve(&self.write)?);
        let mut scope = Scope { read, write, hide, read_only, ..Scope::default() };
        scope.protects_git = self.protect_git;
        let dir = std::env::current_dir().ok().filter(|dir| !connect::has_server() && find::around(dir).is_some());
        rules::add_patterns(&mut scope, if self.write.is_empty() { dir.as_deref() } else { None })?;
        scope.containment.push(self.containment.get());
        Ok(RightsSpec { agent: self.agent.clone(), scope, dir: dir.map(RawPath) })
    }
}

/// The flag that gives a command its variables.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct EnvArgs {
    /// Set this environment variable, or pass its current value on. It is stored unencrypted. Can be repeated
    #[arg(long, value_name = "NAME[=VALUE]")]
    env: Vec<Variable>,
}

impl EnvArgs {
    /// Returns a command with these variables and the caller's `PATH`, and with its script, if it has one.
    pub(crate) fn command(&self, argv: &[OsString]) -> CodedResult<CommandSpec> {
        let path = Variable { name: "PATH".into(), value: None };
        let value = |Variable { name, value }: &Variable| {
            Some((name.clone(), value.clone().or_else(|| std::env::var(name).ok())?))
        };
        let env = [&path].into_iter().chain(&self.env).filter_map(value).collect();
        Ok(CommandSpec {
            script: script(argv, Path::new(""))?,
            argv: argv.iter().map(|word| RawPath(word.into())).collect(),
            env,
        })
    }
}
