//! `nexus-fuse allow`: grants more to a running sandbox, and to the later runs of its project.

use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use nexus_client::connect::server_flags;
use nexus_client::values::typed_path;
use nexus_control::{PortGrant, RawPath, RunRequest, RunState};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_run::Located;
use nexus_run::detached::{self, Description};
use nexus_run::rules::{HostRule, Variable};
use nexus_run::saved::{GrantFile, Grants};
use serde_json::json;

use super::{RunName, status};
use crate::exit::CommandResult;
use crate::output::{Format, field, print_line, print_lines, warn};

/// Grant a running sandbox further hosts, ports or files
#[derive(Args, Debug, Clone)]
#[command(group(ArgGroup::new("grants").multiple(true)), group(ArgGroup::new("saved").args(["save", "forget"])), after_help = "\
Examples:
  nexus-fuse allow 7 docs.rs
  nexus-fuse allow box @npm db.example.com:5432
  nexus-fuse allow 7 --publish 8000 --allow-local 5432 --save
  nexus-fuse allow /app --server hub docs.rs --save
  nexus-fuse allow . --project ../.. --write ~/backend --save
  nexus-fuse allow . --list
  nexus-fuse allow . --forget --publish 8000

It returns once the grants are in effect, which they are until the run ends.")]
pub(crate) struct AllowArgs {
    /// The name of a detached sandbox, or the number of a run. For saved grants, also a project's path, such as .
    run: Grantee,
    /// What `run --allow-host` takes
    #[arg(value_name = "HOST[:PORT]", group = "grants", required_unless_present_any = ["allow_local", "publish", "lift", "project", "read", "write", "env", "plain_builds", "list"])]
    hosts: Vec<HostRule>,
    /// Allow the service on this port of this machine. Can be repeated
    #[arg(long, value_name = "PORT", group = "grants")]
    allow_local: Vec<NonZeroU16>,
    /// Let this machine's loopback reach the command's server on this port. Can be repeated
    #[arg(long, value_name = "PORT", group = "grants")]
    publish: Vec<NonZeroU16>,
    /// Drop this pattern of the preset or profile, or exempt this file from its patterns. Can be repeated
    #[arg(long, value_name = "PATTERN|FILE", group = "grants", value_parser = NonEmptyStringValueParser::new())]
    lift: Vec<String>,
    /// Have later runs that start here use this directory above as their project
    #[arg(long, value_name = "DIR", group = "grants", requires = "saved", value_parser = typed_path())]
    project: Option<PathBuf>,
    /// Let later runs read this path. Can be repeated
    #[arg(long, value_name = "PATH", group = "grants", requires = "saved", value_parser = typed_path())]
    read: Vec<PathBuf>,
    /// Let later runs read and change this path. Can be repeated
    #[arg(long, value_name = "PATH", group = "grants", requires = "saved", value_parser = typed_path())]
    write: Vec<PathBuf>,
    /// Pass this environment variable to later runs. Can be repeated
    #[arg(long, value_name = "NAME", group = "grants", requires = "saved")]
    env: Vec<Variable>,
    /// Give later runs the project's build directories directly, as `run --plain-builds` does
    #[arg(long, group = "grants", requires = "saved")]
    plain_builds: bool,
    /// Give these grants to the project's later runs too. The run may have ended
    #[arg(long)]
    save: bool,
    /// Remove these saved grants. A running sandbox keeps them
    #[arg(long, conflicts_with = "save")]
    forget: bool,
    /// Print the project's saved grants
    #[arg(long, conflicts_with_all = ["grants", "save", "forget"])]
    list: bool,
    /// Print the list, or an error, as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone)]
enum Grantee {
    Run(RunName),
    Project(PathBuf),
}

impl FromStr for Grantee {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<Grantee> {
        if matches!(text, "." | "..") || text.contains('/') {
            return Ok(Grantee::Project(text.into()));
        }
        text.parse().map(Grantee::Run)
    }
}

impl AllowArgs {
    fn grants(&self) -> CodedResult<Grants> {
        let AllowArgs { hosts, allow_local, publish, lift, project, read, write, env, plain_builds, .. } = self.clone();
        if env.iter().any(|variable| variable.value.is_some()) {
            return Err(error!(InvalidInput, "the values of variables are not saved").hint("give only the name"));
        }
        let env = env.into_iter().map(|variable| variable.name).collect();
        let mut grants =
            Grants { allow_host: hosts, allow_local, publish, lift, project, read, write, env, plain_builds };
        for path in grants.project.iter_mut().chain(&mut grants.read).chain(&mut grants.write) {
            *path = match path.canonicalize() {
                // A saved path may have been deleted, or replaced by a link.
                found if self.forget && (found.is_err() || path.is_symlink()) => {
                    let typed = std::path::absolute(&*path)?;
                    match (typed.parent().map(Path::canonicalize), typed.file_name()) {
                        (Some(Ok(dir)), Some(name)) => dir.join(name),
                        _ => typed,
                    }
                }
                found => found.with_context(|| format!("cannot access {}", path.display()))?,
            };
        }
        Ok(grants)
    }
}

/// Runs `allow`.
pub(crate) fn allow(args: &AllowArgs) -> CommandResult {
    let mut grants = args.grants()?;
    let is_about_saved = args.save || args.forget || args.list;
    let name = match &args.run {
        Grantee::Run(name) => name,
        Grantee::Project(_) if !is_about_saved => {
            return Err(error!(InvalidInput, "a path needs --save, --forget or --list")
                .hint("`nexus-fuse runs` lists the runs"));
        }
        Grantee::Project(typed) => return manage_saved(args, &Project::at(typed, args.save)?, grants),
    };
    if let RunName::Sandbox(name) = name
        && let Description { run: None, running, place } = detached::describe(name)?
        && let Some(RawPath(path)) = place.project_on_server
    {
        let limit = format!("the sandbox {name} is in a workspace, where nothing can be granted while it runs");
        if !is_about_saved {
            return Err(error!(Unsupported, "{limit}").hint("add --save and start it again, or give the flag to `run`"));
        }
        if args.save && running {
            warn(&format!("{limit}: start it again"));
        }
        return manage_saved(args, &Project { servers: place.server, path }, grants);
    }
    let located = name.locate([])?;
    let run = status(&located)?;
    let is_on_server = located.volume.is_on_server();
    let project = Project { servers: is_on_server.then(servers).transpose()?, path: run.directory.0 };
    if is_about_saved {
        if run.from_root != is_on_server || !project.path.is_absolute() {
            return Err(error!(Unsupported, "run {} has no project on this machine to save grants for", run.number)
                .hint("save them on the machine that runs the command, with the same --server"));
        }
        let exit_code = manage_saved(args, &project, grants.clone())?;
        if !args.save || run.state != RunState::Running {
            return Ok(exit_code);
        }
    }
    project.resolve(&mut grants);
    grant(&located, &grants)
}

struct Project {
    /// The addresses of its server, if it is on one. Its path then starts at the root of the volume.
    servers: Option<String>,
    path: PathBuf,
}

impl Project {
    fn at(typed: &Path, must_exist: bool) -> CodedResult<Project> {
        // As for `run`, only the flag counts.
        if !server_flags().server.is_empty() {
            if !typed.is_absolute() || typed.components().any(|part| part == Component::ParentDir) {
                return Err(error!(InvalidInput, "with --server, give the project's path on the server, such as /app"));
            }
            return Ok(Project { servers: Some(servers()?), path: typed.components().collect() });
        }
        let path = match typed.join(".").canonicalize() {
            // The grants of a deleted project can still be removed.
            Err(_) if !must_exist => std::path::absolute(typed)?.components().collect(),
            found => found.with_context(|| format!("cannot access {}", typed.display()))?,
        };
        Ok(Project { servers: None, path })
    }

    /// Gives the lifted files their absolute paths.
    fn resolve(&self, grants: &mut Grants) {
        if self.servers.is_some() {
            grants.resolve_in(&self.path);
        } else {
            grants.lift = grants.lift.iter().map(|rule| nexus_run::resolve_lift(rule)).collect();
        }
    }
}

fn servers() -> CodedResult<String> {
    Ok(server_flags().addresses()?.join(","))
}

fn manage_saved(args: &AllowArgs, project: &Project, mut grants: Grants) -> CommandResult {
    project.resolve(&mut grants);
    // There, the file would go to the sandbox's own home directory, which no later run reads.
    if std::env::var_os(nexus_run::SANDBOX_VARIABLE).is_some() {
        return Err(error!(PermissionDenied, "saved grants are out of reach in a sandbox").hint("run this outside"));
    }
    let file = match &project.servers {
        Some(servers) => GrantFile::of_server(servers, &project.path),
        None => GrantFile::of(&project.path),
    };
    let file = file.ok_or_else(|| error!(NotFound, "there is no home directory for saved grants").hint("set HOME"))?;
    if let Some(top) = &grants.project
        && (project.servers.is_some() || !project.path.starts_with(top))
    {
        return Err(error!(InvalidInput, "--project must be a local directory above {}", project.path.display()));
    }
    let project = project.path.display().to_string();
    if args.save {
        file.add(&grants)?;
        return print_line(&format!("later runs in {project} get {}", grants.flags().join(" ")));
    }
    if args.forget {
        file.remove(&grants)?;
        return print_line(&format!("later runs in {project} no longer get {}", grants.flags().join(" ")));
    }
    let saved = file.read()?;
    let path = file.path().display().to_string();
    let mut lines = vec![project.clone(), field("File", &path)];
    lines.extend(saved.flags().iter().map(|flag| field("Saved", flag)));
    if saved == Grants::default() {
        lines.push(field("Saved", "nothing"));
    }
    Format { json: args.json }.print(&lines, &json!({ "project": project, "file": path, "grants": saved }))
}

/// Prints each grant once it is in effect, since a later one may fail.
fn grant(run: &Located, grants: &Grants) -> CommandResult {
    let number = run.number;
    for flag in grants.start_flags() {
        warn(&format!("run {number} does not get {flag}: start the command again"));
    }
    if !grants.allow_host.is_empty() {
        let hosts: Vec<_> = grants.allow_host.iter().map(|host| host.0.clone()).collect();
        let done = format!("run {number} may reach {}", hosts.join(", "));
        run.volume.send(RunRequest::Allow { number, hosts })?;
        let _ = print_line(&done)?;
    }
    for port in &grants.allow_local {
        run.volume.send(RunRequest::AllowPort { number, port: PortGrant::Local(*port) })?;
        let _ = print_line(&format!("run {number} may reach localhost:{port}"))?;
    }
    for port in &grants.publish {
        run.volume.send(RunRequest::AllowPort { number, port: PortGrant::Publish(*port) })?;
        let _ = print_line(&format!("localhost:{port} leads to run {number}"))?;
    }
    if !grants.lift.is_empty() {
        run.volume.send(RunRequest::Lift { number, rules: grants.lift.clone() })?;
    }
    print_lines(&grants.lift.iter().map(|rule| format!("lifted {rule} in run {number}")).collect::<Vec<_>>())
}
