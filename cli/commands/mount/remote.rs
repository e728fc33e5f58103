//! `nexus-fuse mount --server`: mounts the files of a server.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use log::LevelFilter;
use nexus::config::input;
use nexus_client::connect::{ServerFlags, address, server_flags, variable};
use nexus_control::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{self, Ready, Reporter, logger};
use nexus_mount::mounting::{self as mount, MountError, link};
use nexus_mount::remote::{self, Plan, RemoteMount, RemoteOptions};

use super::args::MountArgs;
use crate::exit::CommandResult;
use crate::mount_helper::MountCall;
use crate::output::{field, shell_word};
use crate::progress::Progress;

/// Runs `mount` if it is for a server.
pub(super) fn run(args: &MountArgs) -> Option<CommandResult> {
    let flags = server_flags();
    let has_flags = !flags.server.is_empty() || flags.token_file.is_some() || flags.tls_ca.is_some();
    (has_flags || is_for_remote(&args.target, &args.all_options())).then(|| mount(args, flags))
}

/// Runs the helper of mount(8) if it is for a server.
pub(super) fn run_helper(call: &MountCall) -> Option<CodedResult<()>> {
    is_for_remote(&call.target, &call.options).then(|| mount_for_helper(call))
}

fn is_for_remote(target: &Path, options: &str) -> bool {
    let is_remount = || RemoteOptions::parse(options, true).is_ok_and(|options| options.mount.remount);
    RemoteOptions::are_in(options) || is_remount() && RemoteMount::at(target).is_some()
}

fn mount(args: &MountArgs, flags: &ServerFlags) -> CommandResult {
    if args.daemon.is_some() {
        return Ok(run_daemon(args, flags));
    }
    let list = args.all_options();
    let options = RemoteOptions::parse(&list, false)?;
    if flags.server.is_empty() && options.servers.is_empty() && !options.mount.remount {
        return Err(needs_server());
    }
    args.remote.check()?;
    if options.mount.remount {
        return remount(&args.target, &options).map(|()| ExitCode::SUCCESS);
    }
    let plan =
        Plan { level: args.volume.log.unwrap_or(LevelFilter::Info), ..plan(&args.target, flags, options, &list)? };
    if args.foreground {
        return run_here(args, &plan, &mut |ready| println!("{}", announce(ready)));
    }
    let flags: &[&str] = if args.supervise { &["--supervise"] } else { &[] };
    println!("{}", announce(&Progress::during("connecting", || start(&plan, flags))?));
    Ok(ExitCode::SUCCESS)
}

/// Runs the daemon, or its supervisor, in this process.
fn run_here(args: &MountArgs, plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> CommandResult {
    logger::init(plan.level);
    if args.supervise { remote::supervise(plan, ready) } else { remote::run(plan, ready).map(|()| ExitCode::SUCCESS) }
}

fn mount_for_helper(call: &MountCall) -> CodedResult<()> {
    let mut options = RemoteOptions::parse(&call.options, call.sloppy)?;
    let source = call.name.to_string_lossy();
    if call.fake {
        return Ok(());
    }
    if options.mount.remount {
        return remount(&call.target, &options);
    }
    if options.servers.is_empty() {
        options.servers = source.split(',').map(str::to_owned).collect();
    }
    // mount(8) recognises a mounted fstab line by its source.
    let plan =
        Plan { source: source.into_owned(), ..plan(&call.target, &ServerFlags::default(), options, &call.options)? };
    super::report_to_helper(call, &start(&plan, &[])?);
    Ok(())
}

fn needs_server() -> CodedError {
    error!(InvalidInput, "a token, branch=, snapshot=, delegate and cache are for a remote mount, which needs a server")
        .hint("give --server HOST:PORT")
}

/// Combines the flags with the options, which they override, and reads the token. `list` is the text of the options.
fn plan(target: &Path, flags: &ServerFlags, options: RemoteOptions, list: &str) -> CodedResult<Plan> {
    let target = std::path::absolute(input::path(target).or_code(ErrorCode::InvalidInput)?)
        .with_context(|| format!("cannot access {}", printable(target)))?;
    let servers = if flags.server.is_empty() { &options.servers } else { &flags.server };
    let flags = ServerFlags {
        server: servers.iter().map(|server| address(server)).collect::<Result<_, _>>()?,
        token_file: flags.token_file.clone().or(options.token_file.clone()),
        tls_ca: flags.tls_ca.clone().or(options.tls_ca.clone()),
    };
    if flags.server.is_empty() {
        return Err(needs_server());
    }
    if options.cache_dir.as_ref().is_some_and(|dir| dir.starts_with(&target)) {
        return Err(error!(InvalidInput, "cache_dir= is inside the mount point").hint("put it on a local disk"));
    }
    let of_environment =
        || variable(TOKEN_FILE_VARIABLE).filter(|_| variable(TOKEN_VARIABLE).is_none()).map(PathBuf::from);
    let token_file = flags.token_file.clone().or_else(of_environment).and_then(|file| std::path::absolute(file).ok());
    let options = RemoteOptions { token_file, ..options };
    Ok(Plan {
        target,
        source: flags.server.join(","),
        endpoint: flags.endpoint()?,
        options,
        option_list: list.to_owned(),
        level: LevelFilter::Info,
        log: None,
    })
}

/// Starts the daemon in the background.
fn start(plan: &Plan, flags: &[&str]) -> CodedResult<Ready> {
    // The daemon reports in JSON, which cannot hold such a path.
    if plan.target.to_str().is_none() {
        return Err(error!(InvalidInput, "{} is not UTF-8", printable(&plan.target)).hint("choose another name"));
    }
    let command = remote::command("/proc/self/exe".as_ref(), plan, flags);
    daemon::spawn(command, &remote::log_path(&plan.target).unwrap_or_default())
}

/// The plan of a daemon that [`remote::command`] describes.
pub(crate) fn daemon_plan(args: &MountArgs, flags: &ServerFlags) -> CodedResult<Plan> {
    let list = args.all_options();
    // The command has refused unknown options, unless it was told to skip them.
    let options = RemoteOptions { token_file: None, ..RemoteOptions::parse(&list, true)? };
    let mut plan = plan(&args.target, flags, options, &list)?;
    plan.options.token_file = variable(TOKEN_FILE_VARIABLE).map(PathBuf::from);
    Ok(Plan {
        source: args.daemon.clone().unwrap_or_default(),
        level: args.volume.log.unwrap_or(LevelFilter::Info),
        log: remote::log_path(&plan.target).ok().filter(|_| !args.foreground),
        ..plan
    })
}

/// Runs as the background daemon that [`start`] spawned.
fn run_daemon(args: &MountArgs, flags: &ServerFlags) -> ExitCode {
    let mut reporter = Reporter::begin_for(&args.target);
    reporter.keeps_stderr = args.foreground;
    let plan = link::connect().context("cannot reach the supervisor").and_then(|()| daemon_plan(args, flags));
    let result = plan.and_then(|plan| run_here(args, &plan, &mut |ready| reporter.ready(ready)));
    result.inspect_err(|problem| reporter.report(problem)).unwrap_or(ExitCode::FAILURE)
}

/// Changes the flags that Linux enforces. The session with the server stays as it is.
fn remount(target: &Path, options: &RemoteOptions) -> CodedResult<()> {
    let mounted = RemoteMount::at(target).ok_or_else(|| MountError::NotMounted(target.to_owned()))?;
    if options.mount.read_only == Some(false) && mounted.entry.is_read_only() && mounted.info()?.is_read_only {
        return Err(error!(ReadOnly, "{} was mounted read-only", printable(target))
            .hint("unmount it, and mount it again with rw"));
    }
    mount::remount(target, &options.mount).map(drop).map_err(CodedError::from)
}

/// The message for a successful mount. The report has the log file in the place of a data directory.
fn announce(ready: &Ready) -> String {
    let mut lines = vec![format!("mounted at {}", ready.target.display())];
    lines.extend(ready.notes.iter().map(|note| field("Note", note)));
    lines.extend(ready.data.file_name().map(|_| field("Log", ready.data.display())));
    lines.push(field("Unmount", format!("nexus-fuse umount {}", shell_word(&ready.target))));
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}
