//! `nexus-fuse mount`, and the `mount.fuse.nexus` helper that mount(8) calls.

pub(crate) mod args;
mod backup;
mod remote;

use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use nexus::config::{ByteSize, DEFAULT_VOLUME, Environment, ServiceStoreConfig, input};
use nexus::{Config, Settings};
use nexus_client::find;
use nexus_control::{ControlError, Request, Token, calls};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_fuse_transport::Choice;
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{self, Extras, Plan, Ready, Reporter, logger};
use nexus_mount::mounting::table::Entry;
use nexus_mount::mounting::{self as mount, MountError, MountOptions, link};

use crate::exit::CommandResult;
use crate::mount_helper::{MountCall, enter_namespace, is_in_other_namespace};
use crate::output::{field, shell_word, warn};
use crate::progress::Progress;
use crate::volume_args::VolumeArgs;

pub(crate) use args::MountArgs;
pub(crate) use remote::daemon_plan as remote_plan;

/// The daemon applies new options immediately, so this is generous.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// The flags that `mount -h` lists.
pub(crate) const COMMON_FLAGS: &[&str] =
    &["volume", "data", "options", "foreground", "store", "endpoint", "region", "store-key", "server", "token-file"];
pub(crate) const SHORT_HELP: &str = "\
Examples:
  nexus-fuse mount /mnt/nexus                     # the default volume
  nexus-fuse mount /mnt/far --volume far --store s3://bucket/prefix --region eu-west-1
  nexus-fuse mount /mnt/team --server hub:7421 --token-file bob.token

`nexus-fuse mount --help` lists all flags.";

/// Runs the command.
pub(super) fn run(args: &MountArgs) -> CommandResult {
    if let Some(url) = &args.remote.backup.from {
        return backup::run(args, url);
    }
    if let Some(result) = remote::run(args) {
        return result;
    }
    if args.daemon.is_some() {
        return Ok(run_daemon(args));
    }
    let options = args.all_options();
    let parsed = parse(&options)?;
    // An open quote or a final backslash in -o would swallow the option, and the mount would show everything.
    if args.principal.is_some() && parsed.principal != args.principal {
        return Err(error!(InvalidInput, "invalid principal or mount options in {options:?}")
            .hint("check the commas and quotes"));
    }
    if args.serve.is_some() && (parsed.remount || parsed.principal.is_some()) {
        return Err(error!(InvalidInput, "--serve takes effect only when the volume's daemon starts")
            .hint("give it to the first mount"));
    }
    if args.supervise && (parsed.remount || parsed.principal.is_some()) {
        return Err(error!(InvalidInput, "--supervise takes effect only when the volume's daemon starts")
            .hint("give it to the first mount"));
    }
    if parsed.remount {
        return remount(&args.target, &options).map(|()| ExitCode::SUCCESS);
    }
    let plan = plan(args)?;
    if args.foreground {
        return run_here(args, plan, &mut |ready| println!("{}", announce(ready)));
    }
    let ready = Progress::during("opening the volume", || match args.supervise {
        true => start_supervised(&plan),
        false => start(&plan),
    })?;
    println!("{}", announce(&ready));
    Ok(ExitCode::SUCCESS)
}

fn start_supervised(plan: &Plan) -> CodedResult<Ready> {
    daemon::start(plan, &["--supervise"]).map_err(|problem| {
        let volume = find::Volume { data: Some(plan.config.data.clone()), mount: None };
        match volume.ask(&Request::Status, REMOUNT_TIMEOUT) {
            Ok(_) => problem.reword(|error| format!("{error}. To add a further mount, leave out --supervise")),
            Err(_) => problem,
        }
    })
}

/// Runs as the helper of mount(8).
pub(crate) fn run_helper(call: &MountCall) -> CodedResult<()> {
    if let Some(namespace) = &call.namespace {
        enter_namespace(namespace)?;
    }
    if let Some(result) = remote::run_helper(call) {
        return result;
    }
    let options = if call.sloppy { known_only(&call.options) } else { call.options.clone() };
    let parsed = parse(&options)?;
    if call.fake {
        return Ok(());
    }
    if parsed.remount {
        return remount(&call.target, &options);
    }
    let volume = VolumeArgs { volume: Some(call.name.clone()), ..Default::default() };
    let args = MountArgs {
        target: call.target.clone(),
        volume,
        principal: None,
        transport: None,
        listen: None,
        advertise: Vec::new(),
        options: vec![options],
        shared_socket: None,
        http: None,
        serve: None,
        serving: Default::default(),
        remote: Default::default(),
        foreground: false,
        supervise: false,
        daemon: None,
    };
    let plan = plan(&args)?;
    report_to_helper(call, &start(&plan)?);
    Ok(())
}

/// Like mount(8), prints nothing on success. Only a person at a terminal gets the notes, which the daemon also logs.
fn report_to_helper(call: &MountCall, ready: &Ready) {
    if call.verbose {
        println!("{}", announce(ready));
    } else if std::io::stderr().is_terminal() {
        if ready.made {
            warn(&format!("created a new, empty volume in {}", printable(&ready.data)));
        }
        ready.notes.iter().for_each(|note| warn(note));
    }
}

/// Has the volume's daemon add the mount, or starts a daemon if there is none.
fn start(plan: &Plan) -> CodedResult<Ready> {
    let volume = find::Volume { data: Some(plan.config.data.clone()), mount: None };
    if let Some(principal) = parse(&plan.config.options)?.principal {
        return mount_view(&volume, plan, principal);
    }
    let status = match volume.try_call(calls::status(), REMOUNT_TIMEOUT) {
        Ok(status) => status,
        Err(error) if error.is_denial() && matches!(Token::find(), Ok(Some(_))) => return Err(error.into()),
        _ => return daemon::start(plan, &[]),
    };
    if volume.is_served() {
        return Err(error!(InvalidState, "`nexus-fuse serve` (process {}) has the volume open", status.pid)
            .hint("mount it with --server, or stop that and use `mount --serve`"));
    }
    let is_mounted = is_still_mounted(&status.mounts);
    // The daemon mounts as its own user and in its own namespace. Otherwise a new one reports the volume as in use, or
    // waits for the old one to close it.
    let owner =
        std::fs::metadata(format!("/proc/{}", status.pid)).map(|process| std::os::unix::fs::MetadataExt::uid(&process));
    if !is_mounted || owner.ok() != Some(rustix::process::geteuid().as_raw()) || is_in_other_namespace(status.pid) {
        return daemon::start(plan, &[]);
    }
    if plan.extras.server.is_some() {
        return Err(error!(
            InvalidState,
            "the volume is mounted already, and --serve takes effect only at its first mount"
        )
        .hint("unmount it"));
    }
    if plan.config.options.contains(nexus::config::KEEP_BACKUPS) {
        return Err(error!(InvalidState, "the volume is mounted already")
            .hint("leave out --keep-backups, and give it to `nexus-fuse store set`"));
    }
    if let Some(url) = plan.config.cloud.as_ref().map(|store| store.url.to_string())
        && status.store.as_ref().is_none_or(|store| store.url != url)
    {
        return Err(error!(InvalidState, "the volume is mounted already, and its store is not {}", printable(&url))
            .hint("leave out --store"));
    }
    let call = calls::mount(plan.target.clone(), plan.source.clone(), plan.config.options.clone());
    let target = match volume.try_call(call, REMOUNT_TIMEOUT).map_err(CodedError::from) {
        // Its last mount has gone meanwhile. A new daemon waits until it has closed the volume.
        Err(_) if !is_still_mounted(&status.mounts) => return daemon::start(plan, &[]),
        mounted => mounted?,
    };
    let note = format!(
        "the volume's running daemon (process {}) serves this mount too, with the stores, services, limits and addresses that it has",
        status.pid
    );
    Ok(Ready { pid: status.pid, target, data: status.data, made: false, throwaway: false, notes: vec![note] })
}

fn is_still_mounted(mounts: &[nexus_control::MountStatus]) -> bool {
    let table = mount::table::nexus_mounts().unwrap_or_default();
    mounts.iter().any(|mount| table.iter().any(|entry| entry.target == mount.target && entry.source == mount.source))
}

/// Has the volume's daemon mount a view. It never starts a daemon, whose first mount would show everything.
fn mount_view(volume: &find::Volume, plan: &Plan, principal: String) -> CodedResult<Ready> {
    let status = match volume.try_call(calls::status(), REMOUNT_TIMEOUT) {
        Ok(status) => status,

        Err(ControlError::NobodyThere(_)) => {
            return Err(error!(NotMounted, "cannot mount a view of {}, which is not mounted", volume.name())
                .hint("mount the volume first, or name another with --volume or --data"));
        }
        Err(error) => return Err(error.into()),
    };
    if is_in_other_namespace(status.pid) {
        return Err(
            error!(InvalidState, "the volume's daemon is in another mount namespace").hint("mount the view there")
        );
    }
    let notes = vec![format!("this is the view of {principal}")];
    let call = calls::mount_view(plan.target.clone(), plan.source.clone(), plan.config.options.clone(), principal);
    Ok(Ready { pid: status.pid, target: volume.call(call)?, data: status.data, made: false, throwaway: false, notes })
}

/// Runs as the background daemon that `daemon::start` spawned.
fn run_daemon(args: &MountArgs) -> ExitCode {
    let mut reporter = Reporter::begin_for(&args.target);
    reporter.keeps_stderr = args.foreground;
    let connected = link::connect().context("cannot reach the supervisor");
    match connected.and_then(|()| plan(args)).and_then(|plan| run_here(args, plan, &mut |ready| reporter.ready(ready)))
    {
        Ok(status) => status,
        Err(problem) => {
            // Once the mount was ready nobody reads the pipe, but the log has the error.
            reporter.report(&problem);
            ExitCode::FAILURE
        }
    }
}

/// Runs the daemon, or its supervisor, in this process.
fn run_here(args: &MountArgs, plan: Plan, ready: &mut dyn FnMut(&Ready)) -> CommandResult {
    logger::init(plan.config.log);
    let plan = Plan { log_to_file: !args.foreground, ..plan };
    if args.supervise {
        return daemon::restart::supervise(&plan, ready);
    }
    daemon::run(&plan, ready).map(|()| ExitCode::SUCCESS).map_err(CodedError::from)
}

fn parse(options: &str) -> CodedResult<MountOptions> {
    MountOptions::parse(options).map_err(CodedError::from)
}

/// Combines `flags` with the environment and the configuration file. The background daemon has only its flags.
pub(super) fn configure(flags: Settings, file: Option<&Path>, is_daemon: bool) -> CodedResult<(Config, Extras)> {
    let environment = Environment::of_process();
    let config_file = file.and_then(|file| file.canonicalize().ok());
    let (composition, stores, shared_socket, config) = if is_daemon {
        // These come in the environment, because they may contain passwords.
        let names = ServiceStoreConfig::default().to_environment().map(|(name, _)| name);
        let variables = Settings::from_environment(|name| std::env::var_os(name).filter(|_| names.contains(&name)));
        (flags.composition(), variables?.service_stores(), flags.shared_socket.clone(), flags.resolve(&environment)?)
    } else {
        let (variables, file) = Settings::sources(file)?;
        let names_data = |settings: &Settings| {
            parse(settings.options.as_deref().unwrap_or_default()).is_ok_and(|options| options.data.is_some())
        };
        let option_base = file.data_base.clone().filter(|_| names_data(&file) && !names_data(&flags));
        let mut settings = variables.overridden_by(file).overridden_by(flags);
        let options = parse(settings.options.as_deref().unwrap_or_default())?;
        // mount(8) can only pass options, so these have the same precedence as flags.
        if options.data.is_some() {
            (settings.data, settings.data_base) = (options.data, option_base);
        }
        if let Some(warning) = settings.data_path(&environment)?.warning {
            warn(&warning);
        }
        settings.memory = options.memory_bytes.map(ByteSize).or(settings.memory);
        settings.cache = options.cache_bytes.map(ByteSize).or(settings.cache);
        (
            settings.composition(),
            settings.service_stores(),
            settings.shared_socket.clone(),
            settings.resolve(&environment)?,
        )
    };
    let shared_socket = shared_socket.map(std::path::absolute).transpose();
    let shared_socket = shared_socket.context("invalid path of the shared socket")?;
    Ok((config, Extras { composition, stores, shared_socket, config_file, server: None }))
}

/// Resolves and validates all settings, without changing anything on disk.
pub(crate) fn plan(args: &MountArgs) -> CodedResult<Plan> {
    let flags = args.settings()?;
    let environment = Environment::of_process();
    let (mut config, extras) = configure(flags, args.volume.config.as_deref(), args.daemon.is_some())?;
    let mut source = source(args, &config, &environment);
    let options = parse(&config.options)?;
    if options.principal.is_some() {
        if args.foreground || args.daemon.is_some() {
            return Err(
                error!(InvalidInput, "the volume's running daemon serves a view").hint("leave out --foreground")
            );
        }
        // Like other commands on a mounted volume, it falls back from the default volume to the nearest.
        let is_named = args.volume.volume.is_some() || args.volume.data.is_some() || options.data.is_some();
        if !is_named
            && source == DEFAULT_VOLUME
            && let Ok(find::Volume { data: Some(data), mount: Some(mount) }) =
                find::by_name(None, args.volume.config.as_deref())
        {
            (config.data, source) = (data, mount.source);
        }
    }
    let target = std::path::absolute(nexus::config::input::path(&args.target).or_code(ErrorCode::InvalidInput)?)
        .with_context(|| format!("cannot access {}", args.target.display()))?;
    if args.daemon.is_none() {
        config.data = std::path::absolute(&config.data)?;
    }
    // The daemon reports in JSON, which cannot hold such a path.
    if let Some(path) =
        [&target, &config.data].into_iter().find(|path| (!args.foreground || args.supervise) && path.to_str().is_none())
    {
        return Err(error!(InvalidInput, "{} is not UTF-8", printable(path)).hint("choose another name"));
    }
    let server = args.serve.map(|address| args.serving.settings(address)).transpose()?;
    Ok(Plan { target, source, config, extras: Extras { server, ..extras }, log_to_file: true })
}

/// The source to show in /proc/mounts: the volume as the user named it.
fn source(args: &MountArgs, config: &Config, environment: &Environment) -> String {
    if let Some(source) = &args.daemon {
        return source.clone();
    }
    let name = args.volume.volume.as_deref().unwrap_or(Path::new(DEFAULT_VOLUME));
    let is_bare = !name.as_os_str().as_encoded_bytes().contains(&b'/');
    match environment.volume(name) {
        Ok(data) if is_bare && data == config.data => name.to_string_lossy().into_owned(),
        _ => config.data.to_string_lossy().into_owned(),
    }
}

/// Changes the options of an existing mount. Linux turns read-only before the daemon does, and writable after it, so
/// that it never accepts a write that the daemon would reject.
pub(super) fn remount(target: &Path, options: &str) -> CodedResult<()> {
    let parsed = parse(options)?;

    let Some(volume) = find::by_mount_point(target)? else {
        return Err(MountError::NotMounted(target.to_owned()).into());
    };
    if parsed.root_only && volume.mount.as_ref().is_some_and(Entry::checks_permissions) {
        return Err(MountError::LetsOthersIn(target.to_owned()).into());
    }
    let mut request = Request::Remount { options: options.to_owned() };
    if let Ok(status) = volume.try_call(calls::status(), REMOUNT_TIMEOUT)
        && let Some(here) = &volume.mount
        && let Some(used) = status.mounts.iter().find(|one| find::is_same_file_system(&one.target, here))
    {
        if status.mounts.len() > 1 {
            request = Request::RemountAt { target: used.target.clone(), options: options.to_owned() };
        }
        if let Some(wanted) = parsed.transport {
            check_transport_unchanged(target, wanted, &used.transport)?;
        }
        check_fixed_options_unchanged(target, &parsed, &parse(&used.options)?)?;
    }
    let update_daemon = || volume.ask(&request, REMOUNT_TIMEOUT).map(drop).context("cannot remount");
    if parsed.is_read_only() {
        mount::remount(target, &parsed)?;
        update_daemon()
    } else {
        update_daemon()?;
        mount::remount(target, &parsed).map(drop).map_err(CodedError::from)
    }
}

/// A remount cannot change the transport. Naming the current one is allowed, because mount(8) repeats fstab's options.
fn check_transport_unchanged(target: &Path, wanted: Choice, used: &str) -> CodedResult<()> {
    match wanted {
        Choice::Only(wanted) if wanted.to_string() != used => {
            Err(error!(Unsupported, "the transport of a mount can't be changed, and {0}'s is {used}", target.display())
                .hint(format!("unmount it, and mount it again with transport={wanted}")))
        }
        _ => Ok(()),
    }
}

/// Rejects changes to the options that only take effect at mount time.
fn check_fixed_options_unchanged(target: &Path, wanted: &MountOptions, used: &MountOptions) -> CodedResult<()> {
    let changed = [
        ("subdir", wanted.subdir.is_some() && wanted.subdir != used.subdir),
        ("as", wanted.principal.is_some() && wanted.principal != used.principal),
        ("http", wanted.http.is_some() && wanted.http != used.http),
        ("lookupcache", wanted.lookup_cache.is_some() && wanted.lookup_cache != used.lookup_cache),
        ("uid", wanted.uid.is_some() && wanted.uid != used.uid),
        ("gid", wanted.gid.is_some() && wanted.gid != used.gid),
        ("memory", wanted.memory_bytes.is_some() && wanted.memory_bytes != used.memory_bytes),
        ("cache_size", wanted.cache_bytes.is_some() && wanted.cache_bytes != used.cache_bytes),
    ];
    match changed.iter().find(|(_, changed)| *changed) {
        Some((name, _)) => Err(error!(Unsupported, "{name} can't be changed by a remount")
            .hint(format!("unmount {}, and mount it again with {name}=VALUE", target.display()))),
        None => Ok(()),
    }
}

/// Drops unknown options, for `mount -s`.
fn known_only(options: &str) -> String {
    // An invalid `as=` must fail the mount, which would show everything without it.
    let is_view = |option: &str| option.split('=').next().map(input::clean) == Some("as");
    let known = |option: &&str| MountOptions::parse(option).is_ok() || is_view(option);
    let mut quoted = false;
    let is_separator = |c: char| {
        quoted ^= c == '"';
        c == ',' && !quoted
    };
    options.split(is_separator).filter(known).collect::<Vec<_>>().join(",")
}

/// The message for a successful mount.
fn announce(ready: &Ready) -> String {
    let created = if ready.made { " (a new volume)" } else { "" };
    let mut lines = vec![format!("mounted at {}", ready.target.display())];
    lines.push(field("Data", format!("{}{created}", ready.data.display())));
    if ready.throwaway {
        lines.push(field("Warning", "this volume is in memory, and its files are lost when it is unmounted"));
    }
    lines.extend(ready.notes.iter().map(|note| field("Note", note)));
    lines.push(field("Unmount", format!("nexus-fuse umount {}", shell_word(&ready.target))));
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::args::{MOUNT_OPTIONS, options_help};
    use super::*;

    #[test]
    fn sloppy_mode_drops_unknown_options() {
        assert_eq!(known_only("ro,frobnicate,noatime,uid=x"), "ro,noatime");
        assert_eq!(known_only(""), "");
        assert_eq!(known_only("x,as=bob,as="), "as=bob,as=");
        assert_eq!(known_only(r#"x,context="a,b""#), r#"context="a,b""#);
    }

    #[test]
    fn a_remount_keeps_the_transport() {
        let remount = |wanted: &str, used| check_transport_unchanged(Path::new("/m"), wanted.parse().unwrap(), used);
        for (wanted, used) in [("auto", "device"), ("auto", "io_uring"), ("device", "device"), ("io_uring", "io_uring")]
        {
            assert_eq!(remount(wanted, used), Ok(()));
        }
        let refused = remount("io_uring", "device").unwrap_err().to_string();
        assert!(refused.contains("/m's is device") && refused.contains("transport=io_uring"), "{refused}");
        assert!(remount("device", "io_uring").is_err());
    }

    #[test]
    fn a_remount_cannot_change_the_owner_root_or_memory() {
        let remount = |wanted, used| {
            check_fixed_options_unchanged(Path::new("/m"), &parse(wanted).unwrap(), &parse(used).unwrap())
        };
        for (wanted, used) in [("remount,ro", "uid=7,subdir=a"), ("remount,uid=7,subdir=a", "uid=7,subdir=a,noatime")] {
            assert_eq!(remount(wanted, used), Ok(()));
        }
        for (wanted, used, name) in [
            ("uid=7", "", "uid"),
            ("as=bob", "", "as"),
            ("gid=8", "gid=7", "gid"),
            ("subdir=b", "subdir=a", "subdir"),
            ("memory=1G", "memory=2G", "memory"),
            ("cache_size=1G", "", "cache_size"),
        ] {
            let refused = remount(wanted, used).unwrap_err().to_string();
            assert!(refused.starts_with(name) && refused.contains("unmount /m"), "{refused}");
        }
    }

    #[test]
    fn the_help_documents_every_mount_option() {
        let names = MOUNT_OPTIONS.iter().flat_map(|(names, _)| names.split(", "));
        let names: Vec<_> = names.filter_map(|option| option.split('=').next()).collect();
        assert!(names.len() > 20, "{names:?}");
        for name in &names {
            assert!(options_help().contains(name), "{name}");
            let error = parse(name).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(!error.contains("unknown"), "{error}");
        }
    }
}
