//! `nexus-fuse run`: runs a command in a sandbox, in which an agent's view replaces a tracked directory or a volume.

mod explain;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use nexus_client::find;
use nexus_client::values::{self, ttl, typed_path};
use nexus_control::{NewRun, RawPath, calls};
use nexus_errors::{CodedResult, error};
use nexus_mount::confine::{contain, write_bundle};
use nexus_mount::mounting::{ATTACHED_TYPE, BRANCH_TYPE, FS_TYPE, REMOTE_TYPE, ZONE_TYPE};
use nexus_run::detached::{self, Keeper};
use nexus_run::manifest::read_manifest;
use nexus_run::plan::home::installation;
use nexus_run::plan::{paths, warnings as outside};
use nexus_run::preset::Preset;
use nexus_run::rules::limit::SizeLimit;
use nexus_run::rules::{GIT_RULE, Rules, Variable, Warnings, check};
use nexus_run::site as project;
use nexus_run::site::{Site, registered_scope, remote};
use nexus_run::start::logins::Logins;
use nexus_run::start::session::Session;
use nexus_run::start::summary;
use nexus_sandbox::{Error, Files, FuseMount, Sandbox};
use nexus_services::api::context::Reader;
use nexus_services::api::{Containment, Launch, RightsSpec, Scope};

use crate::confined::command_line;
use crate::exit::CommandResult;
use crate::output::{print_lines, shell_word, warn};

/// The exit status if `run` itself fails. This and the next two are those of env(1).
pub const FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

const DEFAULT_AGENT: &str = "run";
const DEFAULT_EXPIRE_SEC: u64 = 8 * 3600;
const DEFAULT_KEEP_SEC: u64 = 7 * 24 * 3600;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse run --preset claude                 # in this directory; then `diff` and `undo`
  nexus-fuse run --preset codex --branch try-2   # the directory stays as it is until `merge try-2`
  nexus-fuse run --project . --no-network --memory 4G --timeout 30m -- make test
  nexus-fuse run --preset shell --detach box     # then `exec box -- make`, and `stop box`
  nexus-fuse run --agent fixer --write /mnt/nexus/app --hide '**/.env' --protect-git -- bash
  nexus-fuse run --profile fixer.toml -- cargo test
  nexus-fuse run --server hub --token-file branch.token -o delegate,cache -- make    # in /work
  nexus-fuse run --server hub --token-file my.token --project /work/app -- make

The command can change only its project and the given paths. The rest of the machine is read-only, and the
home directory is hidden except for toolchains and what a preset shows. The network is open, unless a flag
or preset gives rules. Patterns, the log and undo apply only in the project or volume, and `run` warns
about that, and about any other rule that will not apply as it seems to be meant.

The exit status is the command's, 124 after --timeout, or 125 if it could not be confined.";

/// Run a command as an agent, confined to a directory or to a view of a volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct RunArgs {
    /// Use the command and rules of this preset, in the current directory. `nexus-fuse preset ls` lists them
    #[arg(long, value_name = "NAME")]
    preset: Option<String>,
    #[command(flatten)]
    rules: Rules,
    /// Read more rules from this TOML file, whose keys are the flags above, except --preset
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    profile: Option<PathBuf>,
    /// Print what the command would see, and run nothing
    #[arg(long)]
    explain: bool,
    /// Leave a sandbox with this name running, for `exec`, `checkpoint` and `stop`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["command", "explain"], value_parser = detached::sandbox_name)]
    detach: Option<String>,
    /// End a detached sandbox once it has had no command for this long [default: 8h]
    #[arg(long, value_name = "DURATION", requires = "detach", conflicts_with = "command", value_parser = ttl)]
    expire: Option<u64>,
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    /// With --server: where the command sees the server's files, or the branch. Paths below it are the server's, and all
    /// others this machine's [default: /work]
    #[arg(long, value_name = "DIR")]
    at: Option<PathBuf>,
    /// With --server: the mount options delegate, cache, cache_dir=, cache_size=, snapshot= and server_timeout=
    #[arg(short = 'o', long = "options", value_name = "OPTIONS")]
    options: Vec<String>,
    /// The program and its arguments [default: the preset's]
    #[arg(required_unless_present_any = ["preset", "detach", "explain"], trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// A run that is ready to start.
struct Prepared {
    site: Site,
    rules: Rules,
    /// The rules that `--lift` can drop.
    liftable: Vec<String>,
    new: NewRun,
    /// The agent's network rules and limits, and the run's own.
    containment: Vec<Containment>,
    sandbox: Sandbox,
    logins: Logins,
    warnings: Warnings,
}

/// Runs the command.
pub fn run(args: &RunArgs) -> CommandResult {
    match &args.detach {
        Some(name) => {
            detached::detach(name, args.expire.unwrap_or(DEFAULT_EXPIRE_SEC), |keeper| execute(args, Some(keeper)))
        }
        None if args.explain => {
            let prepared = prepare(args)?;
            prepared.warnings.print();
            print_lines(&explain::lines(&prepared)?)
        }
        None => execute(args, None),
    }
}

fn execute(args: &RunArgs, mut keeper: Option<&mut Keeper>) -> CommandResult {
    let Prepared { site, rules, liftable, new, mut sandbox, logins, warnings, .. } = prepare(args)?;
    site.remote.iter().try_for_each(|_| remote::await_single_thread())?;
    sandbox.detached = keeper.as_mut().map(|keeper| keeper.listen()).transpose()?;
    let session = Session::new(&site, new, logins, keeper.as_deref());
    let quota_bytes = rules.quota.and_then(SizeLimit::finite);
    // The run starts only once the sandbox stands, so that a refusal leaves no snapshot or branch, and fences nobody.
    let mut refusal = None;
    let serve =
        |device| session.start(warnings, quota_bytes, device).map_err(|error| refusal.insert(error).to_string());
    let result = sandbox.run_watched(serve, &mut |monitor| session.watch(monitor));
    let wants_summary = result.is_ok() && (args.preset.is_some() || rustix::termios::isatty(std::io::stderr()));
    let is_whole = session.end(wants_summary && keeper.is_none(), &liftable);
    match result {
        Ok(0) if !is_whole => return Ok(ExitCode::from(FAILED)),
        Ok(1..nexus_sandbox::TIMED_OUT) if wants_summary => warn(summary::IF_SOMETHING_WAS_MISSING),
        Err(error) if keeper.is_some() => return Err(refusal.unwrap_or_else(|| error!(CommandFailed, "{error}"))),
        _ => {}
    }
    Ok(exit_code(result))
}

/// The exit status for a command's result. An error is reported.
pub fn exit_code(result: Result<u8, Error>) -> ExitCode {
    ExitCode::from(result.unwrap_or_else(|error| {
        let on_host = if let Error::NotFound(program) = &error { installation(program.as_ref()) } else { Vec::new() };
        let flags: String = on_host.iter().map(|path| format!(" --read {}", shell_word(path))).collect();
        warn(&if flags.is_empty() { error.to_string() } else { format!("{error}: give `run`{flags}") });
        match error {
            Error::NotFound(_) => NOT_FOUND,
            Error::Exec { .. } => NOT_EXECUTABLE,
            Error::Confine(_) | Error::Path { .. } | Error::Serve(_) => FAILED,
        }
    }))
}

fn prepare(args: &RunArgs) -> CodedResult<Prepared> {
    let preset = args.preset.as_deref().map(Preset::load).transpose()?;
    let profile = args.profile.as_deref().map(Rules::from_file).transpose()?.unwrap_or_default();
    let of_preset = preset.as_ref().map(Preset::applicable_rules).transpose()?.unwrap_or_default();
    let mut only_of_preset = [of_preset.hide.as_slice(), &of_preset.read_only].concat();
    for own in [&profile, &args.rules] {
        only_of_preset.retain(|pattern| !own.hide.contains(pattern) && !own.read_only.contains(pattern));
    }
    let inherited = profile.over(of_preset);
    let mut liftable = [inherited.hide.as_slice(), &inherited.read_only].concat();
    liftable.extend(inherited.protect_git.then(|| GIT_RULE.to_owned()));
    if let Some(unknown) = args.rules.lift.iter().find(|rule| !liftable.contains(rule)) {
        return Err(
            error!(InvalidInput, "there is no pattern '{unknown}' to lift").hint("--explain lists the patterns")
        );
    }
    let mut rules = args.rules.clone().over(inherited);
    let agent = values::agent_name(rules.agent.as_deref().or(args.preset.as_deref()).unwrap_or(DEFAULT_AGENT))?;
    let site = choose_site(args, &mut rules)?;
    let volume = &site.volume;
    let is_default = site.remote.is_some() && !site.is_workspace() && rules.agent.is_none();
    let agent = if is_default { remote::own_agent(volume, agent)? } else { agent };

    let command = preset.as_ref().map_or_else(|| args.command.clone(), |preset| preset.command(&args.command));
    if command.is_empty() && args.detach.is_none() && !args.explain {
        return Err(error!(InvalidInput, "the preset has no command").hint("give one after --"));
    }
    let mut sandbox = new_sandbox(command)?;
    let mut warnings = Warnings(project::add_repository(&site, &mut rules, preset.is_some(), &mut sandbox));
    let mut scope = paths::divide(&rules, &site.top, site.remote.is_some(), &mut sandbox)?;
    match &site.remote {
        Some(remote) => sandbox.hide.extend(remote.create_cache()?),
        None => sandbox.hide.extend(volume.call(calls::private_paths())?.into_iter().map(|path| path.0)),
    }
    let registered = site.remote.is_none().then(|| registered_scope(volume, &agent)).flatten().unwrap_or_default();
    let for_daemon = |scope: Scope| if site.remote.is_some() { remote::for_server(scope, &site.top) } else { scope };
    warnings.0.extend(outside::warnings(&rules, &[&scope, &registered], &sandbox, &site));
    site.project.iter().for_each(|project| paths::keep_within(project, &mut scope));
    if preset.is_some() && site.is_tracked {
        sandbox.hide.extend(project::secrets_around(&site.top, &rules.hide));
    }
    paths::spare_packages(site.project.as_deref().unwrap_or(&site.top), &only_of_preset, &mut scope);
    warnings.0.extend(project::add_plain(&site, &rules, &mut sandbox)?);
    warnings.0.extend(project::warnings(&site, &scope, &sandbox));
    sandbox.is_nested = rules.nested;
    sandbox.may_lack_landlock |= rules.without_landlock;
    if sandbox.may_lack_landlock && !nexus_sandbox::has_landlock() {
        warnings.0.push(format!("running without Landlock: {}", nexus_sandbox::WITHOUT_LANDLOCK));
    }
    if !site.is_tracked && !site.is_workspace() {
        let rights = RightsSpec {
            agent: Some(agent.clone()).filter(|_| !is_default),
            scope: for_daemon(scope.clone()),
            dir: None,
        };
        warnings.0.extend(check(volume, &rights, rules.branch.is_some())?.0);
    }
    let containment = all_containment(&site, &agent, &rules)?;
    contain(&mut sandbox, &containment);
    warnings.0.extend(outside::of_sockets(&sandbox));

    sandbox.fuse =
        Some(FuseMount { target: site.top.clone(), fs_type: FS_TYPE.to_owned(), source: site.source.clone() });
    let is_in_project =
        |dir: &PathBuf| site.remote.is_none() && site.project.as_ref().is_none_or(|project| dir.starts_with(project));
    sandbox.working_dirs.extend(std::env::current_dir().ok().filter(is_in_project));
    sandbox.working_dirs.extend(site.project.iter().cloned().chain(paths_in_volume(&scope, &registered)));
    sandbox.working_dirs.push(site.top.clone());
    add_variables(&rules.env, &mut sandbox);
    let project = site.project.as_deref().unwrap_or(&site.top);
    let project = &site.remote.as_ref().map_or_else(|| project.to_owned(), |remote| remote.project_key(project));
    let logins =
        preset.map(|preset| preset.furnish(project, &mut sandbox, &mut scope)).transpose()?.unwrap_or_default();
    if let Some(manifest) = &rules.context {
        let reader = Reader::Run { agent: agent.clone(), owner: rules.owner.clone(), scope: scope.clone() };
        add_context(&site, manifest, reader, &mut sandbox)?;
    }
    let mut scope = for_daemon(scope);
    if !site.is_workspace() {
        scope.contain(&rules.contained());
    }
    if rules.frozen && rules.branch.is_none() {
        return Err(error!(InvalidInput, "only a branch can be frozen").hint("give --branch NAME too"));
    }
    let words: Vec<_> = sandbox.command.iter().map(|word| RawPath(word.into())).collect();
    let new = NewRun {
        agent,
        may_rename: rules.agent.is_none(),
        owner: rules.owner.clone(),
        scope,
        branch: rules.branch.clone(),
        keep_sec: rules.keep_snapshot.map_or(DEFAULT_KEEP_SEC, |keep| keep.sec),
        project: site.is_tracked.then(|| RawPath(site.top.clone())),
        name: args.detach.clone(),
        command: if args.detach.is_some() { String::new() } else { command_line(&words) },
        frozen: rules.frozen && site.is_tracked,
        has_network_rules: !sandbox.network.is_empty(),
    };
    Ok(Prepared { site, rules, liftable, new, containment, sandbox, logins, warnings })
}

fn choose_site(args: &RunArgs, rules: &mut Rules) -> CodedResult<Site> {
    match nexus_client::connect::server_flags().server.is_empty() {
        true if args.at.is_some() || !args.options.is_empty() => Err(error!(InvalidInput, "--at and -o need --server")),
        true => Site::choose(rules, args.mount.as_deref(), args.preset.is_some()),
        false if args.detach.is_some() => Err(error!(Unsupported, "--detach does not work with --server")
            .hint("mount the files with --server, or start a `run` for each command")),
        false => {
            let top = args.at.as_deref().unwrap_or(remote::DEFAULT_TOP.as_ref());
            Site::on_server(rules, top, &args.options.join(","))
        }
    }
}

/// The network rules and limits of the agent and its owners, and the run's own.
fn all_containment(site: &Site, agent: &str, rules: &Rules) -> CodedResult<Vec<Containment>> {
    let own = Some(rules.contained()).filter(|own| *own != Containment::default());
    let call = match site.is_workspace() {
        true => calls::report_own_command(Vec::new()),
        false => calls::inherited_limits(agent.to_owned(), rules.owner.clone()),
    };
    match site.volume.call(call) {
        Ok(inherited) => Ok(inherited.into_iter().chain(own).collect()),
        Err(error) if site.remote.is_some() && find::is_unknown_request(&error) => {
            Err(error!(Unsupported, "the server is older than 0.2.0, and has no runs for its clients"))
        }
        Err(error) if !find::is_unknown_request(&error) => Err(error),
        Err(_) if own.is_some() => Err(find::needs_newer_daemon("a network rule or resource limit")),
        Err(_) => Ok(Vec::new()),
    }
}

fn add_variables(variables: &[Variable], sandbox: &mut Sandbox) {
    for Variable { name, value } in variables {
        match (value, name.strip_suffix('*')) {
            (Some(value), _) => drop(sandbox.env.insert(name.into(), value.into())),
            (None, None) => sandbox.env.extend(std::env::var_os(name).map(|value| (name.into(), value))),
            (None, Some(prefix)) => {
                sandbox
                    .env
                    .extend(std::env::vars_os().filter(|(name, _)| name.as_bytes().starts_with(prefix.as_bytes())));
            }
        }
    }
}

fn add_context(site: &Site, manifest: &Path, reader: Reader, sandbox: &mut Sandbox) -> CodedResult<()> {
    if site.is_tracked {
        return Err(error!(Unsupported, "--context reads a volume, and a tracked directory is in none"));
    }
    let call = calls::resolve_context(read_manifest(manifest)?, reader, None, Default::default());
    let files = site.volume.call(call)?;
    let dir = Path::new(Launch::FILES).join("context");
    sandbox.env.insert("NEXUS_CONTEXT".into(), dir.clone().into());
    let write = move |dir: &Path| write_bundle(&files, dir).map_err(|error| error.to_string());
    sandbox.files = Some(Files { dir, write: Box::new(write) });
    Ok(())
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
