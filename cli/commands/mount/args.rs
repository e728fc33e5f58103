//! The arguments of `mount`, and the list of mount options.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};
use nexus::Settings;
use nexus::backup::BackupChoice;
use nexus::backup::KeepPolicy;
use nexus::config::input::{self, HostPort};
use nexus::config::{KEEP_BACKUPS, StoreUrl};
use nexus_client::values::typed_path;
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_fuse_transport::Choice;

use crate::args::hidden_mount_flag;
use crate::backup_args::{AT_HELP, KEEP_HELP, parse_choice};
use crate::output::PROGRAM;
use crate::server_args::{SERVER_OPTIONS, ServerArgs, listen_address};
use crate::volume_args::VolumeArgs;

/// The arguments of `mount` that apply to a remote mount, by their ids. The others concern a volume.
const APPLICABLE: [&str; 7] = ["target", "options", "transport", "log", "foreground", "supervise", "daemon"];

/// The flags of `mount` for backups.
#[derive(Args, Debug, Clone, Default)]
#[command(about = None, long_about = None)]
#[group(skip)]
pub(super) struct BackupFlags {
    /// Mount a backup from the store of a volume or a zone, read-only. Nothing changes there. `restore URL --list` shows
    /// the times
    #[arg(long, value_name = "URL", value_parser = input::store_url, help_heading = BACKUP_OPTIONS)]
    pub from: Option<StoreUrl>,
    #[arg(long, help = AT_HELP, value_name = "TIME|NUMBER", value_parser = parse_choice, requires = "from", help_heading = BACKUP_OPTIONS)]
    pub at: Option<BackupChoice>,
    #[arg(help = format!(
        "{KEEP_HELP}. Saved with the volume [default: for a new volume a day, within a size limit and until `gc`]"
    ))]
    #[arg(long, value_name = "TIME", value_parser = KeepPolicy::parse, help_heading = BACKUP_OPTIONS)]
    pub keep_backups: Option<KeepPolicy>,
}

/// Which arguments of `mount` were given, so that a remote mount can refuse those that it would ignore.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemoteArgs {
    given: Vec<String>,
    /// These are here because a new field of [`MountArgs`] would break the programs that construct it.
    pub(super) backup: BackupFlags,
}

impl FromArgMatches for RemoteArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<RemoteArgs, clap::Error> {
        let given = matches.ids().filter(|id| matches.value_source(id.as_str()) == Some(ValueSource::CommandLine));
        Ok(RemoteArgs {
            given: given.map(ToString::to_string).collect(),
            backup: BackupFlags::from_arg_matches(matches)?,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        RemoteArgs::from_arg_matches(matches).map(|args| *self = args)
    }
}

impl Args for RemoteArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        BackupFlags::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        BackupFlags::augment_args_for_update(command)
    }
}

impl RemoteArgs {
    pub(super) fn check(&self) -> CodedResult<()> {
        self.check_only(&APPLICABLE, "a remote mount")
    }

    /// Refuses all arguments but those with these ids, which apply to a `kind` of mount.
    pub(super) fn check_only(&self, applicable: &[&str], kind: &str) -> CodedResult<()> {
        let is_refused = |id: &str| !applicable.contains(&id) && self.given.iter().any(|given| given == id);
        let command = MountArgs::augment_args(clap::Command::new(PROGRAM));
        match command.get_arguments().find(|arg| is_refused(arg.get_id().as_str())).and_then(clap::Arg::get_long) {
            Some(flag) => Err(error!(InvalidInput, "--{flag} does not apply to {kind}").hint("leave it out")),
            None => Ok(()),
        }
    }
}

const BACKUP_OPTIONS: &str = "Backup options";

const EXAMPLES: &str = "\
Examples:
  nexus-fuse mount /mnt/nexus                     # the default volume
  nexus-fuse mount /mnt/photos --volume photos    # a volume by name
  nexus-fuse mount ./work --data ~/work.nexus     # a volume by data directory
  nexus-fuse mount /mnt/nexus -f --log debug      # stay in the foreground, with a detailed log
  nexus-fuse mount /mnt/nexus -o ro,allow_other
  nexus-fuse mount /srv/bob --as bob              # only what bob may read, of a mounted volume
  nexus-fuse mount /mnt/team --server hub:7421 --token-file bob.token    # the files of a server
  nexus-fuse mount /mnt/nexus --volume far --store s3://bucket/prefix --region eu-west-1
  nexus-fuse mount /mnt/then --from s3://bucket/prefix --at 14:00        # a backup, read-only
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
  photos  /mnt/photos  fuse.nexus  nocreate,_netdev,x-systemd.requires-mounts-for=/var/lib/nexus 0 0
  hub:7421  /mnt/team  fuse.nexus  token_file=/etc/nexus/team.token,_netdev  0  0";

/// The mount options and their meanings, for `--help` and the reference page.
pub(crate) const MOUNT_OPTIONS: &[(&str, &str)] = &[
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
        "Change an existing mount: the flags of mount(8), and backlog, full, hard, soft, consistency, zone_commit, \
         zone_timeout, zone_outage, zone_errno, verify and the options of the scrub",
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
    (
        "lookupcache=all|none",
        "Whether Linux caches names, attributes and listings in a view or further mount. On the first mount, it applies to \
         runs and jobs [default: all for views, none for further mounts]",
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
        "hard, soft",
        "While a store is unavailable, reads and fsync wait until it is back or the program is killed, or fail with EIO \
         after 30 seconds. hard implies full=wait, and soft full=enospc [default: soft]",
    ),
    (
        "verify, noverify",
        "Verify every read of content in the data directory against its checksum. Reads in zones and from stores \
         always are [default: noverify]",
    ),
    (
        "scrub=all|local|off",
        "What is verified in the background. all includes content in stores, which is downloaded at a 64th of the \
         rate and a quarter as often [default: all]",
    ),
    ("scrub_rate=RATE", "The most that the background scrub reads per second [default: 8M]"),
    ("scrub_interval=TIME", "The time from the end of one background scrub to the start of the next [default: 7d]"),
    (
        "consistency=close-to-open|strict|relaxed",
        "How stale a read in a zone may be after another node's change [default: close-to-open]",
    ),
    (
        "zone_commit=sync|close|async",
        "sync: follow each zone's mode. close: in strong and fast zones, the changes to an open file commit together, \
         and close waits for them. async: work as in the mode fast in every zone, so that changes to files \
         that only this node uses commit shortly after they return. fsync always waits for the commit [default: sync]",
    ),
    ("zone_timeout=SECONDS", "How long a change in a zone waits for a quorum, 1 to 3600 [default: 30]"),
    (
        "zone_outage=wait|fail",
        "While a quorum is known to be out of reach, a change waits for zone_timeout, or fails as soon as a new probe \
         has confirmed that. Eventual zones go offline instead [default: wait]",
    ),
    ("zone_errno=EIO|EROFS", "The error that a change returns without a quorum [default: EIO]"),
    (
        "server=HOST:PORT, token_file=FILE, tls_ca=FILE",
        "The same as the flags of these names: mount the files of a server. In fstab, the source is the server",
    ),
    ("server_timeout=SECONDS", "How long a call waits while no server is connected, before it fails [default: 60]"),
    ("branch=NAME, snapshot=NAME", "Mount this branch or snapshot of a server. A branch's token needs neither"),
    (
        "delegate",
        "In a server's branch that nobody else has open, work without waiting for the server. Errors then surface at \
         fsync and unmount, and a crash of the client loses what it has not sent yet",
    ),
    (
        "cache, cache_dir=DIR, cache_size=SIZE",
        "In a remote mount, keep the content that is read on the local disk, for later mounts too [default: 10G in \
         /var/cache/nexus for root, else in ~/.local/state/nexus/.remote]",
    ),
];

/// The help of `-o` in `--help`. The short `-h` leaves the list out.
pub(super) fn options_help() -> String {
    let options = MOUNT_OPTIONS.iter().map(|(names, meaning)| format!("\n\n{names}\n    {meaning}"));
    format!("Mount options, comma-separated:{}", options.collect::<String>())
}

/// Mount a volume, creating it and the mount point if needed
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct MountArgs {
    /// Which arguments were given. It must come first, because clap removes each argument as it fills a field.
    #[command(flatten)]
    pub remote: RemoteArgs,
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

pub(crate) fn parse_advertise(text: &str) -> CodedResult<String> {
    HostPort::of_peer(text).map(|address| address.to_string()).or_code(ErrorCode::InvalidInput)
}

impl MountArgs {
    /// All mount options, comma-separated.
    pub(super) fn all_options(&self) -> String {
        let mut options = self.options.clone();
        options.extend(self.transport.map(|choice| format!("transport={choice}")));
        options.extend(self.listen.map(|address| format!("listen={address}")));
        options.extend(self.advertise.iter().map(|address| format!("advertise={address}")));
        options.extend(self.remote.backup.keep_backups.iter().map(|keep| format!("{KEEP_BACKUPS}{}", keep.encode())));
        options.extend(self.http.map(|address| format!("http={address}")));
        options.extend(self.principal.iter().map(|principal| format!("as={principal}")));
        options.join(",")
    }

    /// The settings that these flags give.
    pub(crate) fn settings(&self) -> nexus::Result<Settings> {
        let options = Some(self.all_options()).filter(|options| !options.is_empty());
        Ok(Settings { options, shared_socket: self.shared_socket.clone(), ..self.volume.settings()? })
    }
}
