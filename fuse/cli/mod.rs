//! The command line: its grammar, one file a command, and the names that the program
//! answers to. The commands print; the daemon's own work is in [`crate::daemon`].

mod args;
mod attach_args;
mod commands;
mod examples;
mod find;
mod fsck_args;
mod mount_args;
mod mount_helper;
mod progress;
mod store_args;
#[cfg(test)]
mod tests;
mod zone_args;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};
use nexus_kernel::text::printable;

use crate::mount::Unmount;
use args::{Cli, Command, MetricsArgs, StatusArgs};
use commands::{
    attach, flush, fsck, gc, man as pages, metrics, mount, place, restore, scrub, status, store, umount,
    warmup as cache, zone,
};
use mount_helper as helper;
use mount_helper::{MountCall, UmountCall};
use store_args::StoreCommand;
use zone_args::ZoneCommand;

pub use mount_args::MountArgs;

/// Exit status of a mount that failed, as mount(8) documents it.
const MOUNT_FAILED: u8 = 32;
/// Exit status of a helper that was called wrongly, as mount(8) documents it.
const BAD_CALL: u8 = 1;
/// Exit status of fsck when the volume could not be looked at.
const NOT_CHECKED: u8 = 2;

/// Exit status of a program that SIGPIPE ended, as shells have it.
const CLOSED_PIPE: i32 = 128 + 13;

/// Runs the program with these arguments, the first of which is its own name.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    end_with_the_reader();
    let args: Vec<OsString> = args.collect();
    let name = args.first().map(Path::new).and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned());
    let rest = args.iter().skip(1).cloned();
    match name.as_deref() {
        Some("mount.fuse.nexus" | "mount.nexus") => match MountCall::parse(rest) {
            Ok(call) => exit(mount::run_helper(&call).map(|()| ExitCode::SUCCESS), MOUNT_FAILED),
            Err(problem) => exit(Err(problem), BAD_CALL),
        },
        Some("umount.fuse.nexus" | "umount.nexus") => match UmountCall::parse(rest) {
            Ok(call) => {
                let how = if call.lazy { Unmount::Lazy } else { Unmount::WhenIdle };
                let entered = call.namespace.as_deref().map_or(Ok(()), helper::enter_namespace);
                let unmount = |()| match umount::run(&call.target, how) {
                    Err(_) if call.force => umount::force(&call.target),
                    Err(problem) if call.read_only && mount::remount(&call.target, "remount,ro").is_ok() => {
                        eprintln!("nexus-fuse: {}; it is read-only now", printable(&problem));
                        Ok(())
                    }
                    other => other,
                };
                exit(entered.and_then(unmount).map(|()| ExitCode::SUCCESS), MOUNT_FAILED)
            }
            Err(problem) => exit(Err(problem), BAD_CALL),
        },
        _ => {
            let cli = parse(args);
            match cli.mount.as_deref().map_or(Ok(()), |mount| check_mount_flag(mount, &cli.command)) {
                Ok(()) => run_command(&cli.command),
                Err(problem) => exit(Err(problem), 1),
            }
        }
    }
}

/// Parses the command line, or ends the program with a message in which the user's words are escaped.
fn parse(args: Vec<OsString>) -> Cli {
    Cli::try_parse_from(args).unwrap_or_else(|mut error| {
        for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
            if let Some(ContextValue::String(text)) = error.get(kind) {
                let escaped = printable(text).to_string();
                if escaped != *text {
                    error.insert(kind, ContextValue::String(escaped));
                    error.remove(ContextKind::Suggested);
                }
            }
        }
        error.exit()
    })
}

/// Has the program end without a word when who reads its output has seen enough, as `head` has.
fn end_with_the_reader() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // What println! panics with.
        let text = info.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to stdout: Broken pipe") {
            std::process::exit(CLOSED_PIPE);
        }
        usual(info);
    }));
}

/// For a command whose paths already determine the volume, checks that `--mount` names the same one.
fn check_mount_flag(mount: &Path, command: &Command) -> Result<(), String> {
    let paths = match command {
        Command::Umount(args) => vec![&args.target],
        Command::Place(args) => vec![&args.path],
        Command::Migrate(args) => vec![&args.path],
        Command::Attach(args) => vec![&args.target],
        Command::Detach(args) => vec![&args.target],
        Command::Share(args) => vec![&args.path],
        Command::Warmup(args) | Command::Evict(args) => args.paths.iter().collect(),
        Command::Du(args) => args.paths.iter().collect(),
        Command::Zone { command: ZoneCommand::Mount(args) | ZoneCommand::Restore(args) } => {
            vec![args.second.as_ref().unwrap_or(&args.first)]
        }
        Command::Mount(_) | Command::Restore(_) => {
            return Err("--mount selects a volume that is mounted; name this one with --data or --volume".to_owned());
        }
        _ => Vec::new(),
    };
    paths.into_iter().try_for_each(|path| find::check_within(mount, path))
}

fn run_command(command: &Command) -> ExitCode {
    match command {
        Command::Mount(args) => exit(mount::run(args), 1),
        Command::Umount(args) => {
            let how = if args.lazy { Unmount::Lazy } else { Unmount::WhenIdle };
            let sent = if args.wait { umount::send_all(&args.target) } else { Ok(()) };
            exit(sent.and_then(|()| umount::run(&args.target, how)).map(|()| ExitCode::SUCCESS), 1)
        }
        Command::Status(args) => {
            let args = StatusArgs { target: args.target.clone().or(args.mount.clone()), ..args.clone() };
            exit(status::run(&args), 1)
        }
        Command::Metrics(args) => {
            let args = MetricsArgs { target: args.target.clone().or(args.mount.clone()), ..args.clone() };
            exit(metrics::run(&args).map(|()| ExitCode::SUCCESS), 1)
        }
        Command::Restore(args) => exit(restore::run(args).map(|text| print(&text)), 1),
        Command::Fsck(args) => exit(fsck::run(args), NOT_CHECKED),
        Command::Gc(args) => exit(gc::run(args).map(|text| print(&text)), 1),
        Command::Scrub(args) => exit(scrub::run(args.target.as_deref().or(args.mount.as_deref())), NOT_CHECKED),
        Command::Flush(args) => {
            exit(flush::run(args.target.as_deref().or(args.mount.as_deref())).map(|text| print(&text)), 1)
        }
        Command::Store { command } => exit(run_store(command), 1),
        Command::Place(args) => exit(place::place(args).map(|text| print(&text)), 1),
        Command::Warmup(args) => exit(cache::warmup(args).map(|text| print(&text)), 1),
        Command::Evict(args) => exit(cache::evict(args).map(|text| print(&text)), 1),
        Command::Du(args) => exit(cache::du(args).map(|text| print(&text)), 1),
        Command::Migrate(args) => exit(place::migrate(args).map(|text| print(&text)), 1),
        Command::Attach(args) => exit(attach::attach(args).map(|text| print(&text)), 1),
        Command::Detach(args) => exit(attach::detach(&args.target, args.discard).map(|text| print(&text)), 1),
        Command::Share(args) => exit(zone::share(args).map(|text| print(&text)), 1),
        Command::Join(args) => exit(zone::join(args).map(|text| print(&text)), 1),
        Command::Zone { command } => exit(zone::run(command).map(|text| print(&text)), 1),
        Command::Completions { shell } => exit(pages::completions(*shell), 1),
        Command::Man { out } => exit(pages::man(out.as_deref()), 1),
    }
}

fn run_store(command: &StoreCommand) -> Result<ExitCode, String> {
    match command {
        StoreCommand::Test(args) => store::test(args),
        StoreCommand::Add(args) => store::add(args).map(|text| print(&text)),
        StoreCommand::Set(args) => store::set(args).map(|text| print(&text)),
        StoreCommand::Ls(args) => store::ls(args.mount.as_deref()).map(|text| print(&text)),
        StoreCommand::Rm(args) => store::rm(args).map(|text| print(&text)),
    }
}

fn print(text: &str) -> ExitCode {
    if !text.is_empty() {
        text.split('\n').for_each(|line| println!("{}", printable(line)));
    }
    ExitCode::SUCCESS
}

/// Tells on standard error what went wrong.
fn exit(result: Result<ExitCode, String>, failed: u8) -> ExitCode {
    result.unwrap_or_else(|problem| {
        // Errors quote paths and server replies, so each is kept to one line.
        eprintln!("nexus-fuse: {}", printable(&problem));
        ExitCode::from(failed)
    })
}
