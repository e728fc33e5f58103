//! `nexus-fuse mount --server`: mounts the files of a server.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use log::LevelFilter;
use nexus::config::input;
use nexus_control::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{self, Ready, Reporter, logger};
use nexus_mount::mounting::{self as mount, MountError};
use nexus_mount::remote::{self, Plan, RemoteMount, RemoteOptions};
use nexus_remote::Endpoint;

use super::args::MountArgs;
use crate::connect::{ServerFlags, address, server_flags, variable};
use crate::exit::CommandResult;
use crate::mount_helper::MountCall;
use crate::output::{PROGRAM, field, shell_word};
use crate::progress::Progress;

/// Runs `mount` if it is for a server.
pub fn run(args: &MountArgs) -> Option<CommandResult> {
    let (flags, options) = (server_flags(), args.all_options());
    let has_flags = !flags.server.is_empty() || flags.token_file.is_some() || flags.tls_ca.is_some();
    (has_flags || is_for_remote(&args.target, &options)).then(|| mount(args, flags, &options))
}

/// Runs the helper of mount(8) if it is for a server.
pub fn run_helper(call: &MountCall) -> Option<CodedResult<()>> {
    is_for_remote(&call.target, &call.options).then(|| mount_for_helper(call))
}

fn is_for_remote(target: &Path, options: &str) -> bool {
    let is_remount = || RemoteOptions::parse(options, true).is_ok_and(|options| options.mount.remount);
    RemoteOptions::are_in(options) || is_remount() && RemoteMount::at(target).is_some()
}

fn mount(args: &MountArgs, flags: &ServerFlags, list: &str) -> CommandResult {
    args.remote.check()?;
    let level = args.volume.log.unwrap_or(LevelFilter::Info);
    if let Some(source) = &args.daemon {
        return Ok(run_daemon(source, &args.target, flags, list, level));
    }
    let options = RemoteOptions::parse(list, false)?;
    if options.mount.remount {
        return remount(&args.target, &options).map(|()| ExitCode::SUCCESS);
    }
    let plan = plan(&args.target, flags, options)?;
    if args.foreground {
        logger::init(level);
        remote::run(&plan, &mut |ready| println!("{}", announce(ready)))?;
    } else {
        println!("{}", announce(&Progress::during("connecting", || start(&plan, list, level))?));
    }
    Ok(ExitCode::SUCCESS)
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
    let plan = Plan { source: source.into_owned(), ..plan(&call.target, &ServerFlags::default(), options)? };
    super::report_to_helper(call, &start(&plan, &call.options, LevelFilter::Info)?);
    Ok(())
}

/// Combines the flags with the options, which they override, and reads the token.
fn plan(target: &Path, flags: &ServerFlags, options: RemoteOptions) -> CodedResult<Plan> {
    let target = std::path::absolute(input::path(target).or_code(ErrorCode::InvalidInput)?)
        .with_context(|| format!("cannot access {}", printable(target)))?;
    let servers = if flags.server.is_empty() { &options.servers } else { &flags.server };
    let flags = ServerFlags {
        server: servers.iter().map(|server| address(server)).collect::<Result<_, _>>()?,
        token_file: flags.token_file.clone().or(options.token_file.clone()),
        tls_ca: flags.tls_ca.clone().or(options.tls_ca.clone()),
    };
    if flags.server.is_empty() {
        return Err(error!(InvalidInput, "a remote mount needs a server").hint("give --server HOST:PORT"));
    }
    let of_environment =
        || variable(TOKEN_FILE_VARIABLE).filter(|_| variable(TOKEN_VARIABLE).is_none()).map(PathBuf::from);
    let token_file = flags.token_file.clone().or_else(of_environment).and_then(|file| std::path::absolute(file).ok());
    let options = RemoteOptions { token_file, ..options };
    Ok(Plan { target, source: flags.server.join(","), endpoint: flags.endpoint()?, options, log: None })
}

/// Starts the daemon in the background. `list` is the text of the plan's options.
fn start(plan: &Plan, list: &str, level: LevelFilter) -> CodedResult<Ready> {
    // The daemon reports in JSON, which cannot hold such a path.
    if plan.target.to_str().is_none() {
        return Err(error!(InvalidInput, "{} is not UTF-8", printable(&plan.target)).hint("choose another name"));
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROGRAM).args(["mount", "--daemon", &plan.source, "--log", level.as_str(), "-o", list]);
    if let Endpoint::Servers { addresses, token, ca_file } = &plan.endpoint {
        // Other users cannot read the environment, and the token's file may be a pipe that has been read.
        command.env(TOKEN_VARIABLE, token).args(["--server", &addresses.join(",")]);
        command.args(ca_file.iter().flat_map(|file| [PathBuf::from("--tls-ca"), file.clone()]));
    }
    command.env(TOKEN_FILE_VARIABLE, plan.options.token_file.clone().unwrap_or_default());
    command.arg("--").arg(&plan.target);
    daemon::spawn(command, &remote::log_path(&plan.target).unwrap_or_default())
}

/// Runs as the background daemon that [`start`] spawned.
fn run_daemon(source: &str, target: &Path, flags: &ServerFlags, list: &str, level: LevelFilter) -> ExitCode {
    let reporter = Reporter::begin_for(target);
    // The command has refused unknown options, unless it was told to skip them.
    let result = RemoteOptions::parse(list, true).and_then(|options| {
        let mut plan = plan(target, flags, RemoteOptions { token_file: None, ..options })?;
        plan.options.token_file = variable(TOKEN_FILE_VARIABLE).map(PathBuf::from);
        let plan = Plan { source: source.to_owned(), log: remote::log_path(&plan.target).ok(), ..plan };
        logger::init(level);
        remote::run(&plan, &mut |ready| reporter.ready(ready))
    });
    result.inspect_err(|problem| reporter.report(problem)).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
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
