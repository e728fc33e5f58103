//! `nexus-fuse mount`, and what mount(8) calls as `mount.fuse.nexus`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use nexus::config::{ByteSize, DEFAULT_VOLUME, Surroundings};
use nexus::{Config, Settings};
use nexus_fuse_transport::Choice;
use nexus_kernel::text::printable;

use crate::cli::find;
use crate::cli::mount_args::MountArgs;
use crate::cli::mount_helper::MountCall;
use crate::control::{Reply, Request};
use crate::daemon::{self, Plan, Ready, Reporter, logger};
use crate::mount::table::Entry;
use crate::mount::{self, MountError, MountOptions};

/// A daemon takes new options at once.
const REMOUNT_PATIENCE: Duration = Duration::from_secs(30);

/// Runs the command.
pub fn run(args: &MountArgs) -> Result<ExitCode, String> {
    if args.daemon.is_some() {
        return Ok(run_daemon(args));
    }
    let options = args.all_options();
    if parse(&options)?.remount {
        return remount(&args.target, &options).map(|()| ExitCode::SUCCESS);
    }
    let plan = plan(args)?;
    if args.foreground {
        logger::init(plan.config.log);
        let plan = Plan { log_to_file: false, ..plan };
        return daemon::run(&plan, &mut |ready| println!("{}", announce(ready)))
            .map(|()| ExitCode::SUCCESS)
            .map_err(|failure| failure.to_string());
    }
    let ready = daemon::start(&plan)?;
    println!("{}", announce(&ready));
    Ok(ExitCode::SUCCESS)
}

/// What mount(8) wants: the same, quietly but for what does not work.
pub fn run_helper(call: &MountCall) -> Result<(), String> {
    if let Some(namespace) = &call.namespace {
        crate::cli::mount_helper::enter_namespace(namespace)?;
    }
    let options = if call.sloppy { known_only(&call.options) } else { call.options.clone() };
    let parsed = parse(&options)?;
    if call.fake {
        return Ok(());
    }
    if parsed.remount {
        return remount(&call.target, &options);
    }
    let volume = crate::cli::mount_args::VolumeArgs { volume: Some(call.name.clone()), ..Default::default() };
    let args = MountArgs {
        target: call.target.clone(),
        volume,
        transport: None,
        listen: None,
        advertise: Vec::new(),
        options: vec![options],
        foreground: false,
        daemon: None,
    };
    let ready = daemon::start(&plan(&args)?)?;
    if call.verbose {
        println!("{}", announce(&ready));
    } else {
        if ready.made {
            eprintln!("nexus-fuse: created a new, empty volume in {}", printable(&ready.data));
        }
        ready.notes.iter().for_each(|note| eprintln!("nexus-fuse: {}", printable(note)));
    }
    Ok(())
}

/// The daemon that `daemon::start` started.
fn run_daemon(args: &MountArgs) -> ExitCode {
    let reporter = Reporter::begin();
    let result = plan(args).and_then(|plan| {
        logger::init(plan.config.log);
        daemon::run(&plan, &mut |ready| reporter.ready(ready)).map_err(|failure| failure.to_string())
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            // Nobody reads this once the mount has answered; the log has it then.
            reporter.failed(&problem);
            ExitCode::FAILURE
        }
    }
}

fn parse(options: &str) -> Result<MountOptions, String> {
    MountOptions::parse(options).map_err(|error| error.to_string())
}

/// Everything decided, and checked as far as that goes without touching anything.
fn plan(args: &MountArgs) -> Result<Plan, String> {
    let text = |error: nexus::Error| error.to_string();
    let flags = args.settings().map_err(text)?;
    let surroundings = Surroundings::of_process();
    let mut config = if args.daemon.is_some() {
        flags.decide(&surroundings).map_err(text)?
    } else {
        let (environment, file) = Settings::sources(args.volume.config.as_deref()).map_err(text)?;
        let names_data = |settings: &Settings| {
            parse(settings.options.as_deref().unwrap_or_default()).is_ok_and(|options| options.data.is_some())
        };
        let option_base = file.data_base.clone().filter(|_| names_data(&file) && !names_data(&flags));
        let mut settings = environment.under(file).under(flags);
        let options = parse(settings.options.as_deref().unwrap_or_default())?;
        // What mount(8) can only say as an option is as strong as a flag.
        if options.data.is_some() {
            (settings.data, settings.data_base) = (options.data, option_base);
        }
        if let Some(warning) = settings.data_path(&surroundings).map_err(text)?.warning {
            eprintln!("nexus-fuse: {}", printable(&warning));
        }
        settings.memory = options.memory_bytes.map(ByteSize).or(settings.memory);
        settings.cache = options.cache_bytes.map(ByteSize).or(settings.cache);
        settings.decide(&surroundings).map_err(text)?
    };
    let source = source(args, &config, &surroundings);
    let target = std::path::absolute(nexus::input::path(&args.target)?)
        .map_err(|error| format!("cannot reach {}: {error}", args.target.display()))?;
    if args.daemon.is_none() {
        config.data = std::path::absolute(&config.data).map_err(|error| error.to_string())?;
    }
    // The daemon reports in JSON, which cannot hold such a path.
    if let Some(path) = [&target, &config.data].into_iter().find(|path| !args.foreground && path.to_str().is_none()) {
        return Err(format!("{} is not UTF-8: choose another name", printable(path)));
    }
    Ok(Plan { target, source, config, log_to_file: true })
}

/// What /proc/mounts shall show as the source: the volume as it was named.
fn source(args: &MountArgs, config: &Config, surroundings: &Surroundings) -> String {
    if let Some(source) = &args.daemon {
        return source.clone();
    }
    let name = args.volume.volume.as_deref().unwrap_or(Path::new(DEFAULT_VOLUME));
    let is_bare = !name.as_os_str().as_encoded_bytes().contains(&b'/');
    match surroundings.volume(name) {
        Ok(data) if is_bare && data == config.data => name.to_string_lossy().into_owned(),
        _ => config.data.to_string_lossy().into_owned(),
    }
}

/// Changes the options of a mount that is there. The kernel refuses writes before the
/// daemon does, and takes them again after it.
pub fn remount(target: &Path, options: &str) -> Result<(), String> {
    let parsed = parse(options)?;
    let text = |error: MountError| error.to_string();
    let Some(volume) = find::by_mount_point(target)? else {
        return Err(MountError::NotMounted(target.to_owned()).to_string());
    };
    if parsed.root_only && volume.mount.as_ref().is_some_and(Entry::checks_permissions) {
        return Err(MountError::LetsOthersIn(target.to_owned()).to_string());
    }
    let ask = || {
        let request = Request::Remount { options: options.to_owned() };
        volume.ask(&request, REMOUNT_PATIENCE).map(drop).map_err(|error| format!("cannot remount: {error}"))
    };
    if let Ok(Reply::Status(status)) = volume.ask(&Request::Status, REMOUNT_PATIENCE)
        && let Some(here) = &volume.mount
        && let Some(used) = status.mounts.iter().find(|one| one.target == here.target)
    {
        if let Some(wanted) = parsed.transport {
            keeps_transport(target, wanted, &used.transport)?;
        }
        keeps_the_rest(target, &parsed, &parse(&used.options)?)?;
    }
    if parsed.is_read_only() {
        mount::remount(target, &parsed).map_err(text)?;
        ask()
    } else {
        ask()?;
        mount::remount(target, &parsed).map(drop).map_err(text)
    }
}

/// A mount keeps what its requests come by. mount(8) hands on what fstab says, so that naming what
/// is in use is fine.
fn keeps_transport(target: &Path, wanted: Choice, used: &str) -> Result<(), String> {
    match wanted {
        Choice::Only(wanted) if wanted.to_string() != used => Err(format!(
            "the transport of a mount can't be changed, and {0}'s is {used}: unmount it, and mount it again with transport={wanted}",
            target.display()
        )),
        _ => Ok(()),
    }
}

/// Nor does it change what only a new mount takes in.
fn keeps_the_rest(target: &Path, wanted: &MountOptions, used: &MountOptions) -> Result<(), String> {
    let changed = [
        ("subdir", wanted.subdir.is_some() && wanted.subdir != used.subdir),
        ("uid", wanted.uid.is_some() && wanted.uid != used.uid),
        ("gid", wanted.gid.is_some() && wanted.gid != used.gid),
        ("memory", wanted.memory_bytes.is_some() && wanted.memory_bytes != used.memory_bytes),
        ("cache_size", wanted.cache_bytes.is_some() && wanted.cache_bytes != used.cache_bytes),
    ];
    match changed.iter().find(|(_, changed)| *changed) {
        Some((name, _)) => Err(format!(
            "{name} can't be changed on a mount that is there: unmount {}, and mount it again with {name}=VALUE",
            target.display()
        )),
        None => Ok(()),
    }
}

/// The options that are known, for `mount -s`.
fn known_only(options: &str) -> String {
    let known = |option: &&str| MountOptions::parse(option).is_ok();
    let mut quoted = false;
    let is_separator = |c: char| {
        quoted ^= c == '"';
        c == ',' && !quoted
    };
    options.split(is_separator).filter(known).collect::<Vec<_>>().join(",")
}

fn announce(ready: &Ready) -> String {
    let target = ready.target.display();
    let mut lines = vec![format!("mounted at   {target}")];
    let made = if ready.made { " (a new volume)" } else { "" };
    lines.push(format!("data lies in {}{made}", ready.data.display()));
    if ready.throwaway {
        lines.push("             all of it is gone once it is unmounted".to_owned());
    }
    lines.extend(ready.notes.iter().map(|note| format!("note:        {note}")));
    lines.push(format!("unmount with nexus-fuse umount {}", quote(&ready.target)));
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

/// A path as a shell takes it.
fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+,@%:=".contains(c);
    if text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sloppy_leaves_out_what_nobody_knows() {
        assert_eq!(known_only("ro,frobnicate,noatime,uid=x"), "ro,noatime");
        assert_eq!(known_only(""), "");
        assert_eq!(known_only(r#"x,context="a,b""#), r#"context="a,b""#);
    }

    #[test]
    fn a_remount_keeps_the_transport() {
        let remount = |wanted: &str, used| keeps_transport(Path::new("/m"), wanted.parse().unwrap(), used);
        for (wanted, used) in [("auto", "device"), ("auto", "io_uring"), ("device", "device"), ("io_uring", "io_uring")]
        {
            assert_eq!(remount(wanted, used), Ok(()));
        }
        let refused = remount("io_uring", "device").unwrap_err();
        assert!(refused.contains("/m's is device") && refused.contains("transport=io_uring"), "{refused}");
        assert!(remount("device", "io_uring").is_err());
    }

    #[test]
    fn a_remount_changes_no_owner_no_root_and_no_memory() {
        let remount = |wanted, used| keeps_the_rest(Path::new("/m"), &parse(wanted).unwrap(), &parse(used).unwrap());
        for (wanted, used) in [("remount,ro", "uid=7,subdir=a"), ("remount,uid=7,subdir=a", "uid=7,subdir=a,noatime")] {
            assert_eq!(remount(wanted, used), Ok(()));
        }
        for (wanted, used, name) in [
            ("uid=7", "", "uid"),
            ("gid=8", "gid=7", "gid"),
            ("subdir=b", "subdir=a", "subdir"),
            ("memory=1G", "memory=2G", "memory"),
            ("cache_size=1G", "", "cache_size"),
        ] {
            let refused = remount(wanted, used).unwrap_err();
            assert!(refused.starts_with(name) && refused.contains("unmount /m"), "{refused}");
        }
    }

    #[test]
    fn the_help_has_every_mount_option_of_the_readme() {
        let (_, table) = include_str!("../../../README.md").split_once("## Mount options").unwrap();
        let (table, _) = table.split_once("\n## ").unwrap();
        let cells = table.lines().filter(|line| line.starts_with("| `")).filter_map(|line| line.split('|').nth(1));
        let names: Vec<_> = cells
            .flat_map(|cell| cell.split('`').skip(1).step_by(2))
            .filter_map(|option| option.split('=').next())
            .collect();
        assert!(names.len() > 20, "{names:?}");
        for name in names {
            assert!(crate::cli::examples::MOUNT_HELP.contains(name), "{name}");
        }
    }

    #[test]
    fn paths_are_quoted_where_a_shell_needs_it() {
        assert_eq!(quote(Path::new("/mnt/a-b_1.x")), "/mnt/a-b_1.x");
        assert_eq!(quote(Path::new("/mnt/it's")), "'/mnt/it'\\''s'");
    }
}
