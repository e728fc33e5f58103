//! `nexus-fuse mount`, and the `mount.fuse.nexus` helper that mount(8) calls.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use nexus::config::input::{self, HostPort};
use nexus::config::{ByteSize, DEFAULT_VOLUME, Environment, ServiceStoreConfig};
use nexus::{Config, Settings};
use nexus_fuse_transport::Choice;
use nexus_kernel::util::text::printable;

use crate::args::{hidden_mount_flag, typed_path};
use crate::mount_helper::{MountCall, enter_namespace};
use crate::output::{field, warn};
use crate::progress::Progress;
use crate::server_args::{SERVER_OPTIONS, ServerArgs, listen_address};
use crate::volume_args::VolumeArgs;
use crate::{CommandResult, find, remote_mount};
use nexus_control::{ControlError, Reply, Request, Token};
use nexus_mount::daemon::{self, Extras, Plan, Ready, Reporter, logger};
use nexus_mount::mounting::table::Entry;
use nexus_mount::mounting::{self as mount, MountError, MountOptions};
use nexus_mount::restart::recovery::link;

/// The daemon applies new options immediately, so this is generous.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Examples:
  nexus-fuse mount /mnt/nexus                     # the default volume
  nexus-fuse mount /mnt/photos --volume photos    # a volume by name
  nexus-fuse mount ./work --data ~/work.nexus     # a volume by data directory
  nexus-fuse mount /mnt/nexus -f --log debug      # stay in the foreground, with a detailed log
  nexus-fuse mount /mnt/nexus -o ro,allow_other
  nexus-fuse mount /srv/bob --as bob              # only what bob may read, of a volume that is mounted
  nexus-fuse mount /mnt/team --server hub:7421 --token-file bob.token    # the files of a server
  nexus-fuse mount /mnt/nexus --volume far --store s3://bucket/prefix --region eu-west-1
  NEXUS_METASTORE=memory nexus-fuse mount /mnt/scratch --data /tmp/scratch

A volume that is already mounted can be mounted again, on another mount point and with other
options. Its running daemon serves the new mount too, and exits after the last unmount.

The daemon goes to the background once the mount is ready, and logs to daemon.log in the data
directory. SIGTERM and SIGINT unmount and close the volume; SIGHUP reopens the log.

Settings come from `NEXUS_*` variables, the configuration file (/etc/nexus/config.toml for root,
otherwise ~/.config/nexus/config.toml) and flags, in increasing order of precedence. They are named
after the flags: --store-cache is `store_cache` in the file and `NEXUS_STORE_CACHE` in the environment.

Store credentials come from where the provider's own tools look for them: `AWS_ACCESS_KEY_ID` and
`AWS_SECRET_ACCESS_KEY` or ~/.aws/credentials, `GOOGLE_APPLICATION_CREDENTIALS`, `AZURE_STORAGE_*`.

In /etc/fstab, with the mount helper installed:
  photos  /mnt/photos  fuse.nexus  nocreate,_netdev,x-systemd.requires-mounts-for=/var/lib/nexus  0  0
  hub:7421  /mnt/team  fuse.nexus  token_file=/etc/nexus/team.token,_netdev  0  0";

/// The mount options and their meanings, for `--help` and the reference page.
pub const MOUNT_OPTIONS: &[(&str, &str)] = &[
    (
        "ro, rw",
        "Read-only or writable. ro also rejects place, migrate, share, store add and store rm. The data directory \
         must be writable either way",
    ),
    ("relatime, noatime, strictatime", "When a read updates a file's access time [default: relatime]"),
    ("nodiratime, noexec, nosuid, nodev, sync, dirsync, nosymfollow", "As in mount(8), along with their opposites"),
    ("context=, fscontext=, defcontext=, rootcontext=", "As in mount(8); ignored without SELinux"),
    (
        "remount",
        "Change an existing mount: the flags of mount(8), and backlog, full, consistency, zone_commit, \
         zone_timeout and zone_errno",
    ),
    ("allow_other", "Let other users use the mount. Always on when root mounts, except with root_only"),
    (
        "root_only",
        "Let only root use the mount. Linux then skips permission checks, which saves about a third of the time \
         to create, rename and delete",
    ),
    ("default_permissions", "Linux checks mode bits and ACLs. Always on, except with root_only"),
    ("uid=N, gid=N", "Show all files as owned by this user or group"),
    ("subdir=PATH", "Mount this directory of the volume instead of its root"),
    ("as=PRINCIPAL", "The same as --as: mount the view of this user or agent. The volume must be mounted already"),
    ("supervised", "Apply the guards of hooks to this mount too. It is slower, because the daemon sees every open"),
    (
        "writeback",
        "Let Linux cache writes, which makes small ones faster. A write that was neither synced nor closed is lost if \
         the daemon is killed. Only this mount may change the volume's files",
    ),
    ("nocreate", "Fail if the volume does not exist. Implied by ro and subdir"),
    ("nonempty", "Allow a mount point that is not empty"),
    ("data=DIR, memory=SIZE, cache_size=SIZE", "The same as --data, --memory and --cache"),
    ("transport=NAME, listen=ADDRESS, advertise=HOST:PORT", "The same as the flags of these names"),
    ("http=ADDRESS", "The same as --http: serve metrics and health checks"),
    ("max_read=SIZE", "The largest read request, in whole pages and at most 1M [default: 1M]"),
    ("readdir32", "Let 32-bit programs without large file support list directories"),
    ("backlog=SIZE", "The most content that may await upload on the local disk [default: as much as fits]"),
    (
        "full=enospc|wait",
        "When the disk or the backlog is full and nothing frees space, a write fails with ENOSPC, or waits until \
         there is space or the program is killed [default: enospc]",
    ),
    (
        "consistency=close-to-open|strict|relaxed",
        "How stale a read in a zone may be after another node's change [default: close-to-open]",
    ),
    (
        "zone_commit=sync|async",
        "sync: follow each zone's mode. async: work as in the mode fast in every zone, so that changes to files that \
         only this node uses commit shortly after they return. fsync waits for the commit either way [default: sync]",
    ),
    ("zone_timeout=SECONDS", "How long a change in a zone waits for a quorum, 1 to 3600 [default: 30]"),
    ("zone_errno=EIO|EROFS", "The error that a change returns after zone_timeout [default: EIO]"),
    (
        "server=HOST:PORT, token_file=FILE, tls_ca=FILE",
        "The same as the flags of these names: mount the files of a server. In fstab, the source is the server",
    ),
    ("server_timeout=SECONDS", "How long a call waits while no server is connected, before it fails [default: 60]"),
];

/// The help of `-o` in `--help`. The short `-h` leaves the list out.
fn options_help() -> String {
    let options = MOUNT_OPTIONS.iter().map(|(names, meaning)| format!("\n\n{names}\n    {meaning}"));
    format!("Mount options, comma-separated:{}", options.collect::<String>())
}

/// Mount a volume, creating it and the mount point if needed
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub struct MountArgs {
    /// Which arguments were given. It must come first, because clap removes each argument as it fills a field.
    #[command(flatten)]
    pub remote: remote_mount::RemoteArgs,
    /// The mount point; created if missing
    pub target: PathBuf,
    /// The volume and its settings.
    #[command(flatten)]
    pub volume: VolumeArgs,
    /// Mount the view of this user or agent, in which only what it may read exists. The volume must be mounted already.
    /// The same as -o as=
    #[arg(long = "as", value_name = "PRINCIPAL", conflicts_with = "foreground")]
    pub principal: Option<String>,
    /// The FUSE transport: auto (io_uring if Linux offers it), device, io_uring or fuser. The same as -o transport=
    #[arg(long, value_name = "TRANSPORT")]
    pub transport: Option<Choice>,
    /// Listen for other members of this volume's zones on this address, such as 0.0.0.0:7420 or :7420. The same as
    /// -o listen=
    #[arg(long, value_name = "ADDRESS", value_parser = input::listen_address, help_heading = "Zone options")]
    pub listen: Option<std::net::SocketAddr>,
    /// The address at which other nodes reach this one, if it differs from --listen. May be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_advertise, help_heading = "Zone options")]
    pub advertise: Vec<String>,
    /// Mount options, comma-separated: ro, allow_other, noatime, ... (--help lists them all)
    #[arg(short = 'o', long = "options", value_name = "OPTIONS", long_help = options_help())]
    pub options: Vec<String>,
    /// Also listen for commands on this socket, which every local user can reach by setting `NEXUS_SOCKET`. What they
    /// may do depends on their token or user id
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    pub shared_socket: Option<PathBuf>,
    /// Serve /metrics, /healthz and /readyz on this address, without authentication. A bare port, such as 9742, is on
    /// 127.0.0.1. The same as -o http=
    #[arg(long, value_name = "ADDRESS", value_parser = nexus_dashboard::http::parse_address)]
    pub http: Option<std::net::SocketAddr>,
    /// Also serve the volume to remote clients on this address, such as 0.0.0.0:7421. See `nexus-fuse help serve`
    #[arg(long, value_name = "ADDRESS", conflicts_with = "principal", value_parser = listen_address, help_heading = SERVER_OPTIONS)]
    pub serve: Option<std::net::SocketAddr>,
    /// The settings of `--serve`.
    #[command(flatten)]
    pub serving: ServerArgs,
    /// Stay in the foreground and log to standard error
    #[arg(short, long)]
    pub foreground: bool,
    /// Bring all mounts of the volume back if the daemon crashes. Files that were open then stay dead. Only for a
    /// volume's first mount
    #[arg(long, conflicts_with = "principal")]
    pub supervise: bool,
    /// Marks the daemon that `mount` starts: it reads no configuration file, and it reports on standard output.
    #[arg(long, hide = true, value_name = "SOURCE")]
    pub daemon: Option<String>,
}

pub(super) fn parse_advertise(text: &str) -> Result<String, String> {
    HostPort::of_peer(text).map(|address| address.to_string())
}

impl MountArgs {
    /// All mount options, comma-separated.
    pub fn all_options(&self) -> String {
        let mut options = self.options.clone();
        options.extend(self.transport.map(|choice| format!("transport={choice}")));
        options.extend(self.listen.map(|address| format!("listen={address}")));
        options.extend(self.advertise.iter().map(|address| format!("advertise={address}")));
        options.extend(self.http.map(|address| format!("http={address}")));
        options.extend(self.principal.iter().map(|principal| format!("as={principal}")));
        options.join(",")
    }

    /// The settings that these flags give.
    pub fn settings(&self) -> nexus::Result<Settings> {
        let options = Some(self.all_options()).filter(|options| !options.is_empty());
        Ok(Settings { options, shared_socket: self.shared_socket.clone(), ..self.volume.settings()? })
    }
}

/// Runs the command.
pub fn run(args: &MountArgs) -> CommandResult {
    if let Some(result) = remote_mount::run(args) {
        return result;
    }
    if args.daemon.is_some() {
        return Ok(run_daemon(args));
    }
    let options = args.all_options();
    let parsed = parse(&options)?;
    // An open quote or a final backslash in -o would swallow the option, and the mount would show everything.
    if args.principal.is_some() && parsed.principal != args.principal {
        return Err(format!("invalid principal or mount options in {options:?}: check the commas and quotes"));
    }
    if args.serve.is_some() && (parsed.remount || parsed.principal.is_some()) {
        return Err("--serve takes effect only when the volume's daemon starts: give it to the first mount".to_owned());
    }
    if args.supervise && (parsed.remount || parsed.principal.is_some()) {
        return Err(
            "--supervise takes effect only when the volume's daemon starts: give it to the first mount".to_owned()
        );
    }
    if parsed.remount {
        return remount(&args.target, &options).map(|()| ExitCode::SUCCESS);
    }
    let (plan, extras) = plan(args)?;
    if args.foreground {
        return run_here(args, (plan, extras), &mut |ready| println!("{}", announce(ready)));
    }
    let ready = Progress::during("opening the volume", || match args.supervise {
        true => start_supervised(&plan, &extras),
        false => start(&plan, &extras),
    })?;
    println!("{}", announce(&ready));
    Ok(ExitCode::SUCCESS)
}

fn start_supervised(plan: &Plan, extras: &Extras) -> Result<Ready, String> {
    daemon::start_with_flags(plan, extras, &["--supervise"]).map_err(|problem| {
        let volume = find::Volume { data: Some(plan.config.data.clone()), mount: None };
        match volume.ask(&Request::Status, REMOUNT_TIMEOUT) {
            Ok(_) => format!("{problem}. To add a further mount, leave out --supervise"),
            Err(_) => problem,
        }
    })
}

/// Runs as the helper of mount(8), which prints only warnings and errors unless it is verbose.
pub fn run_helper(call: &MountCall) -> Result<(), String> {
    if let Some(namespace) = &call.namespace {
        enter_namespace(namespace)?;
    }
    if let Some(result) = remote_mount::run_helper(call) {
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
    let (plan, extras) = plan(&args)?;
    let ready = start(&plan, &extras)?;
    if call.verbose {
        println!("{}", announce(&ready));
    } else {
        if ready.made {
            warn(&format!("created a new, empty volume in {}", printable(&ready.data)));
        }
        ready.notes.iter().for_each(|note| warn(note));
    }
    Ok(())
}

/// Has the volume's daemon add the mount, or starts a daemon if there is none.
fn start(plan: &Plan, extras: &Extras) -> Result<Ready, String> {
    let volume = find::Volume { data: Some(plan.config.data.clone()), mount: None };
    if let Some(principal) = parse(&plan.config.options)?.principal {
        return mount_view(&volume, plan, principal);
    }
    let status = match volume.ask(&Request::Status, REMOUNT_TIMEOUT) {
        Ok(Reply::Status(status)) => status,
        Err(error) if error.is_denial() && matches!(Token::of_process(), Ok(Some(_))) => return Err(error.to_string()),
        _ => return daemon::start_with(plan, extras),
    };
    if volume.is_served() {
        return Err(format!(
            "`nexus-fuse serve` (process {}) has the volume open: mount it with --server, or stop that and use `mount --serve`",
            status.pid
        ));
    }
    let mounted = mount::table::nexus_mounts().unwrap_or_default();
    let is_mounted = status.mounts.iter().any(|mount| mounted.iter().any(|entry| entry.target == mount.target));
    // The daemon mounts as its own user and in its own namespace. Otherwise a new one reports the volume as in use, or
    // waits for the old one to close it.
    let owner =
        std::fs::metadata(format!("/proc/{}", status.pid)).map(|process| std::os::unix::fs::MetadataExt::uid(&process));
    if !is_mounted
        || owner.ok() != Some(rustix::process::geteuid().as_raw())
        || super::umount::is_in_other_namespace(status.pid)
    {
        return daemon::start_with(plan, extras);
    }
    if extras.server.is_some() {
        return Err(
            "the volume is mounted already, and --serve takes effect only at its first mount: unmount it".into()
        );
    }
    if let Some(url) = plan.config.cloud.as_ref().map(|store| store.url.to_string())
        && status.store.as_ref().is_none_or(|store| store.url != url)
    {
        return Err(format!(
            "the volume is mounted already, and its store is not {}: leave out --store",
            printable(&url)
        ));
    }
    let request = Request::Mount {
        target: plan.target.clone(),
        source: plan.source.clone(),
        options: plan.config.options.clone(),
    };
    let target = match volume.ask(&request, REMOUNT_TIMEOUT).map_err(|error| error.to_string())? {
        Reply::Text { text } => text.into(),
        other => return Err(find::unexpected(&other)),
    };
    let note = format!(
        "the volume's running daemon (process {}) serves this mount too, with the stores, services, limits and addresses that it has",
        status.pid
    );
    Ok(Ready { pid: status.pid, target, data: status.data, made: false, throwaway: false, notes: vec![note] })
}

/// Has the volume's daemon mount a view. It never starts a daemon, whose first mount would show everything.
fn mount_view(volume: &find::Volume, plan: &Plan, principal: String) -> Result<Ready, String> {
    let status = match volume.ask(&Request::Status, REMOUNT_TIMEOUT) {
        Ok(Reply::Status(status)) => status,
        Ok(other) => return Err(find::unexpected(&other)),
        Err(ControlError::NobodyThere(_)) => {
            return Err(format!(
                "cannot mount a view of {}, which is not mounted: mount the volume first, or name another with \
                 --volume or --data",
                volume.name()
            ));
        }
        Err(error) => return Err(error.to_string()),
    };
    if super::umount::is_in_other_namespace(status.pid) {
        return Err("the volume's daemon is in another mount namespace: mount the view there".to_owned());
    }
    let notes = vec![format!("this is the view of {principal}")];
    let (target, source, options) = (plan.target.clone(), plan.source.clone(), plan.config.options.clone());
    match volume.request(&Request::MountView { target, source, options, principal }, find::STEP_TIMEOUT)? {
        Reply::Text { text } => {
            Ok(Ready { pid: status.pid, target: text.into(), data: status.data, made: false, throwaway: false, notes })
        }
        other => Err(find::unexpected(&other)),
    }
}

/// Runs as the background daemon that `daemon::start` spawned.
fn run_daemon(args: &MountArgs) -> ExitCode {
    let mut reporter = Reporter::begin();
    reporter.keeps_stderr = args.foreground;
    let connected = link::connect().map_err(|error| format!("cannot reach the supervisor: {error}"));
    match connected
        .and_then(|()| plan(args))
        .and_then(|settings| run_here(args, settings, &mut |ready| reporter.ready(ready)))
    {
        Ok(status) => status,
        Err(problem) => {
            // Once the mount was ready nobody reads the pipe, but the log has the error.
            reporter.failed(&problem);
            ExitCode::FAILURE
        }
    }
}

/// Runs the daemon, or its supervisor, in this process.
fn run_here(args: &MountArgs, (plan, extras): (Plan, Extras), ready: &mut dyn FnMut(&Ready)) -> CommandResult {
    logger::init(plan.config.log);
    let plan = Plan { log_to_file: !args.foreground, ..plan };
    if args.supervise {
        return daemon::restart::supervise(&plan, &extras, ready);
    }
    daemon::run_with(&plan, &extras, ready).map(|()| ExitCode::SUCCESS).map_err(|failure| failure.to_string())
}

fn parse(options: &str) -> Result<MountOptions, String> {
    MountOptions::parse(options).map_err(|error| error.to_string())
}

/// Combines `flags` with the environment and the configuration file. The background daemon has only its flags.
pub(super) fn configure(flags: Settings, file: Option<&Path>, is_daemon: bool) -> Result<(Config, Extras), String> {
    let (text, environment) = (|error: nexus::Error| error.to_string(), Environment::of_process());
    let config_file = file.and_then(|file| file.canonicalize().ok());
    let (composition, stores, shared_socket, config) = if is_daemon {
        // These come in the environment, because they may contain passwords.
        let names = ServiceStoreConfig::default().to_environment().map(|(name, _)| name);
        let variables = Settings::from_environment(|name| std::env::var_os(name).filter(|_| names.contains(&name)));
        (
            flags.composition(),
            variables.map_err(text)?.service_stores(),
            flags.shared_socket.clone(),
            flags.resolve(&environment).map_err(text)?,
        )
    } else {
        let (variables, file) = Settings::sources(file).map_err(text)?;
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
        if let Some(warning) = settings.data_path(&environment).map_err(text)?.warning {
            warn(&warning);
        }
        settings.memory = options.memory_bytes.map(ByteSize).or(settings.memory);
        settings.cache = options.cache_bytes.map(ByteSize).or(settings.cache);
        (
            settings.composition(),
            settings.service_stores(),
            settings.shared_socket.clone(),
            settings.resolve(&environment).map_err(text)?,
        )
    };
    let shared_socket = shared_socket.map(std::path::absolute).transpose();
    let shared_socket = shared_socket.map_err(|error| format!("invalid path of the shared socket: {error}"))?;
    Ok((config, Extras { composition, stores, shared_socket, config_file, server: None }))
}

/// Resolves and validates all settings, without changing anything on disk.
pub fn plan(args: &MountArgs) -> Result<(Plan, Extras), String> {
    let (flags, environment) = (args.settings().map_err(|error| error.to_string())?, Environment::of_process());
    let (mut config, extras) = configure(flags, args.volume.config.as_deref(), args.daemon.is_some())?;
    let mut source = source(args, &config, &environment);
    let options = parse(&config.options)?;
    if options.principal.is_some() {
        if args.foreground || args.daemon.is_some() {
            return Err("the volume's running daemon serves a view: leave out --foreground".to_owned());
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
    let target = std::path::absolute(nexus::config::input::path(&args.target)?)
        .map_err(|error| format!("cannot access {}: {error}", args.target.display()))?;
    if args.daemon.is_none() {
        config.data = std::path::absolute(&config.data).map_err(|error| error.to_string())?;
    }
    // The daemon reports in JSON, which cannot hold such a path.
    if let Some(path) =
        [&target, &config.data].into_iter().find(|path| (!args.foreground || args.supervise) && path.to_str().is_none())
    {
        return Err(format!("{} is not UTF-8: choose another name", printable(path)));
    }
    let server = args.serve.map(|address| args.serving.settings(address)).transpose()?;
    Ok((Plan { target, source, config, log_to_file: true }, Extras { server, ..extras }))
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
pub fn remount(target: &Path, options: &str) -> Result<(), String> {
    let parsed = parse(options)?;
    let text = |error: MountError| error.to_string();
    let Some(volume) = find::by_mount_point(target)? else {
        return Err(MountError::NotMounted(target.to_owned()).to_string());
    };
    if parsed.root_only && volume.mount.as_ref().is_some_and(Entry::checks_permissions) {
        return Err(MountError::LetsOthersIn(target.to_owned()).to_string());
    }
    let mut request = Request::Remount { options: options.to_owned() };
    if let Ok(Reply::Status(status)) = volume.ask(&Request::Status, REMOUNT_TIMEOUT)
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
    let update_daemon =
        || volume.ask(&request, REMOUNT_TIMEOUT).map(drop).map_err(|error| format!("cannot remount: {error}"));
    if parsed.is_read_only() {
        mount::remount(target, &parsed).map_err(text)?;
        update_daemon()
    } else {
        update_daemon()?;
        mount::remount(target, &parsed).map(drop).map_err(text)
    }
}

/// A remount cannot change the transport. Naming the current one is allowed, because mount(8) repeats fstab's options.
fn check_transport_unchanged(target: &Path, wanted: Choice, used: &str) -> Result<(), String> {
    match wanted {
        Choice::Only(wanted) if wanted.to_string() != used => Err(format!(
            "the transport of a mount can't be changed, and {0}'s is {used}: unmount it, and mount it again with transport={wanted}",
            target.display()
        )),
        _ => Ok(()),
    }
}

/// Rejects changes to the options that only take effect at mount time.
fn check_fixed_options_unchanged(target: &Path, wanted: &MountOptions, used: &MountOptions) -> Result<(), String> {
    let changed = [
        ("subdir", wanted.subdir.is_some() && wanted.subdir != used.subdir),
        ("as", wanted.principal.is_some() && wanted.principal != used.principal),
        ("http", wanted.http.is_some() && wanted.http != used.http),
        ("uid", wanted.uid.is_some() && wanted.uid != used.uid),
        ("gid", wanted.gid.is_some() && wanted.gid != used.gid),
        ("memory", wanted.memory_bytes.is_some() && wanted.memory_bytes != used.memory_bytes),
        ("cache_size", wanted.cache_bytes.is_some() && wanted.cache_bytes != used.cache_bytes),
    ];
    match changed.iter().find(|(_, changed)| *changed) {
        Some((name, _)) => Err(format!(
            "{name} can't be changed by a remount: unmount {}, and mount it again with {name}=VALUE",
            target.display()
        )),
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
    lines.push(field("Unmount", format!("nexus-fuse umount {}", quote(&ready.target))));
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

/// Quotes a path for a shell.
pub(crate) fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+,@%:=".contains(c);
    if text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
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
        let refused = remount("io_uring", "device").unwrap_err();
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
            let refused = remount(wanted, used).unwrap_err();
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
            let error = parse(name).err().unwrap_or_default();
            assert!(!error.contains("unknown"), "{error}");
        }
        // Every released option that has an effect. The others are opposites, or are only meant for mount(8).
        let released = include_str!("../../../integration/compat/de83ad5/mount-options.txt");
        let opposites = ["atime", "norelatime", "nostrictatime", "diratime", "exec", "suid", "dev", "async"];
        for option in released.split_whitespace().filter(|option| parse(option) != parse("")) {
            let name = option.split('=').next().unwrap();
            assert!(names.contains(&name) || opposites.contains(&name), "{name} is not documented");
        }
    }

    #[test]
    fn paths_are_quoted_where_a_shell_needs_it() {
        assert_eq!(quote(Path::new("/mnt/a-b_1.x")), "/mnt/a-b_1.x");
        assert_eq!(quote(Path::new("/mnt/it's")), "'/mnt/it'\\''s'");
    }
}
