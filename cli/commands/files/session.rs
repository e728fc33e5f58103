//! [`Session`]: how `export` and `import` reach their directory, on a server, through the local daemon, or in a volume
//! that they open themselves.

use std::ffi::OsStr;
use std::io;
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::data_dir::{DataDir, Found, Layout};
use nexus::remote::ConnectOptions;
use nexus::{Fs, Settings, VolumeBuilder};
use nexus_archive::{Site, Totals};
use nexus_client::find::{self, STEP_TIMEOUT};
use nexus_client::values::typed_path;
use nexus_client::{connect, rooted};
use nexus_control::{Client, MountedTree, Reply, Request, Spec, Token, calls};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_kernel::fs::FsOptions;
use nexus_kernel::util::text::printable;
use nexus_kernel::{FileId, Ino, ZoneIndex};
use nexus_mount::daemon::logger;
use nexus_mount::mounting::table;
use nexus_mount::remote::RemoteMount;
use parking_lot::Mutex;
use rustix::fs::Mode;

use super::common::{Access, PREFIX, after_prefix, cannot};
use crate::commands::mount::configure;
use crate::endpoint;
use crate::output::warn;

/// Keeps a signal from ending the process while a temporary name may exist in the volume.
pub(super) static UNFINISHED: Mutex<()> = Mutex::new(());

/// The flags of a [`Session`].
#[derive(Args, Debug)]
pub(crate) struct SessionArgs {
    /// For a volume that is not mounted: read this configuration file instead of the default one
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    config: Option<PathBuf>,
    #[command(flatten)]
    access: Access,
}

/// The files of a volume.
pub(crate) struct Session {
    pub fs: Fs,
    /// The daemon or server, unless the volume is open in this process.
    pub client: Option<Client>,
    /// The local daemon, if this is its owner.
    daemon: Option<Client>,
    /// The path from the root that the command's argument stands for.
    pub path: PathBuf,
    /// The same place in a local mount, if the argument named it that way.
    pub local_path: Option<PathBuf>,
    /// The directories that buckets are attached to, but do not cover now.
    unopened_buckets: Vec<FileId>,
}

impl Session {
    /// Opens the volume of `typed`, which is a path in a local mount or from the root of the selected volume.
    pub(super) fn open(args: &SessionArgs, typed: &Path, read_only: bool) -> CodedResult<Session> {
        let flag = connect::mount_flag();
        let workspace = args.access.workspace.get();
        let mounted = if workspace.is_some() { None } else { in_local_mount(typed)? };
        let volume = match (&mounted, flag) {
            (Some((volume, path)), _) => {
                flag.map_or(Ok(()), |name| find::check_within(name, path)).map(|()| volume.clone())?
            }
            (None, Some(name)) => find::by_name(Some(name), None)?,
            (None, None) if args.config.is_some() => find::to_check(None, args.config.as_deref())?,
            (None, None) => find::nearest().or_else(|problem| match find::mounted()?.is_empty() {
                true => find::to_check(None, None).map_err(|_| problem),
                false => Err(problem),
            })?,
        };
        let (path, view) = match &mounted {
            Some((volume, path)) => {
                (!read_only).then(|| volume.check_writable()).transpose()?;
                path_from_root(volume, path)?
            }
            None => (Path::new("/").join(after_prefix(typed).unwrap_or(typed)), None),
        };
        let principal = match (view.as_deref(), args.access.principal.as_deref()) {
            (Some(_), Some(_)) => {
                return Err(error!(InvalidInput, "{} is in a view, which has its own principal", printable(typed))
                    .hint("leave out --as"));
            }
            (view, flag) => view.or(flag),
        };
        // A holder without a socket is no daemon, and opening the volume reports it.
        let has_no_socket = |data: &Path| matches!(Layout::of(data).socket.try_exists(), Ok(false));
        let is_idle =
            |data: &&Path| volume.mount.is_none() && (matches!(DataDir::holder(data), Ok(None)) || has_no_socket(data));
        let (fs, client) = match volume.data.as_deref().filter(is_idle) {
            Some(data) => (open_here(args, data, read_only)?, None),
            None => {
                let name = volume.mount.as_ref().map(|mount| mount.target.as_path()).or(volume.data.as_deref());
                let endpoint = endpoint::of_principal(name, principal)?;
                // Archives are walked by id, and any other client's arrival would make paths look stale.
                let options = ConnectOptions {
                    read_only,
                    checks_paths: false,
                    workspace,
                    token_file: Token::file(),
                    ..ConnectOptions::default()
                };
                let fs = Fs::connect_to(&endpoint, &options)?;
                if let Some(warning) = fs.connection().and_then(nexus_remote::RemoteFs::warning) {
                    nexus_remote::report_warning(&warning);
                }
                (fs, Some(Client::of_endpoint(endpoint)))
            }
        };
        if fs.connection().is_some_and(|connection| connection.workspace().is_some()) {
            return Ok(Session { fs, client, daemon: None, path, local_path: None, unopened_buckets: Vec::new() });
        }
        let attached = attachment_paths(&fs, client.as_ref(), volume.data.as_deref())?;
        let covered = attached.iter().filter_map(|path| Some(fs.metadata(path).ok()?.file_id()));
        let unopened_buckets = covered.filter(|id| id.ino() != Ino::ROOT).collect();
        let me = rustix::process::geteuid();
        let is_mine = |data: &Path| me.is_root() || data.metadata().is_ok_and(|found| found.uid() == me.as_raw());
        let is_owner = client.is_some() && principal.is_none() && !connect::has_server() && Token::find()?.is_none();
        let daemon = volume.data.as_deref().filter(|data| is_owner && is_mine(data));
        let daemon = daemon.map(|data| Client::new(&Layout::of(data).socket));
        Ok(Session { fs, client, daemon, path, local_path: mounted.map(|(_, path)| path), unopened_buckets })
    }

    /// Describes the directory `root`, which has `path` if any. If it is in a snapshot, `live` is the directory that it is
    /// a copy of.
    pub(super) fn site(&self, root: FileId, live: Option<FileId>, path: Option<&Path>) -> Site {
        let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
        Site {
            root: root.0,
            live: live.map(|dir| dir.0),
            root_path: path.map(bytes),
            live_path: path.and_then(live_path).as_deref().map(bytes),
            unopened_buckets: self.unopened_buckets.iter().map(|dir| dir.0).collect(),
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            groups: rustix::process::getgroups().unwrap_or_default().iter().map(|id| id.as_raw()).collect(),
            umask: umask(),
        }
    }

    /// Sends an export or import to the daemon, while `pump` serves the other end of the archive's stream. Returns `None`,
    /// before it calls `pump`, if this process has to do the work.
    pub(super) fn in_daemon(
        &self,
        request: &Request,
        pump: impl FnOnce(&UnixStream) -> CodedResult<()>,
    ) -> Option<CodedResult<Totals>> {
        let daemon = self.daemon.as_ref()?;
        // Without a descriptor, the request fails at once. The error tells whether the daemon could execute it.
        let refusal = daemon.ask(request, STEP_TIMEOUT).err().map(CodedError::from)?;
        let (ours, theirs) = UnixStream::pair().ok().filter(|_| refusal.code() == ErrorCode::Protocol)?;
        let ask = || {
            let _unfinished = UNFINISHED.lock();
            let mut report = |part| {
                if let Reply::Text { text } = part {
                    warn(&text);
                }
                Ok(())
            };
            match daemon.stream_with_fd(request, theirs.into(), &mut report)? {
                Reply::Transferred { totals } => Ok(totals),
                _ => Err(error!(Protocol, "the daemon has sent an unexpected reply")),
            }
        };
        Some(std::thread::scope(|scope| {
            let asking = scope.spawn(ask);
            let pumped = pump(&ours);
            let _ = ours.shutdown(Shutdown::Both);
            let result = asking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            pumped.and(result)
        }))
    }

    /// The id of a directory whose files can be reached.
    pub(super) fn directory(&self, path: &Path) -> io::Result<FileId> {
        let id = self.fs.subtree(path)?.metadata("/")?.file_id();
        self.site(id, None, None).enter(&**self.fs.file_system(), |dir| {
            let attr = dir.fs.getattr(&dir.ctx, id, None).map_err(io::Error::other)?;
            dir.check_reachable(b"", &attr).map(|()| id).map_err(io::Error::other)
        })
    }

    /// Closes the volume or the connection.
    pub(super) fn close(self) -> CodedResult<()> {
        self.fs.close().context("cannot close the volume")
    }
}

/// The path of the directory that `path` is a copy of, if it is in a snapshot.
pub(super) fn live_path(path: &Path) -> Option<PathBuf> {
    let at = path.iter().position(|name| name == nexus_server::SNAPSHOTS_DIR)?;
    Some(path.iter().take(at).chain(path.iter().skip(at + 2)).collect())
}

/// Reading the mask clears it for a moment, so it is set to one that is safe for any file created meanwhile.
fn umask() -> u32 {
    let mask = rustix::process::umask(Mode::from_raw_mode(0o077));
    rustix::process::umask(mask);
    mask.as_raw_mode()
}

/// The volume and the absolute path, if `typed` is a path in a local mount.
fn in_local_mount(typed: &Path) -> CodedResult<Option<(find::Volume, PathBuf)>> {
    if after_prefix(typed).is_some() {
        return Ok(None);
    }
    let refuse = |place: &str, hint: &str| Err(error!(InvalidInput, "{} is in {place}", printable(typed)).hint(hint));
    if connect::has_server() {
        return match rooted::is_relative_to_a_mount(typed) {
            true => refuse("a local mount", &format!("write a path on the server as {PREFIX}/PATH")),
            false => Ok(None),
        };
    }
    let Some(path) = typed.canonicalize().ok().or_else(|| find::resolve_parents(typed)) else { return Ok(None) };
    if RemoteMount::around(&path).is_some() {
        return refuse("a remote mount", "give --server and the path on the server");
    }
    if table::containing(&path).is_ok_and(|entry| entry.is_some_and(|entry| entry.is_branch())) {
        return refuse("a branch", "give --branch and the path in it");
    }
    Ok(find::around(&path).map(|volume| (volume, path)))
}

/// Converts a path in the mount through which `volume` was found. If that is a view, also returns its principal.
fn path_from_root(volume: &find::Volume, path: &Path) -> CodedResult<(PathBuf, Option<String>)> {
    let unknown = || {
        error!(InvalidState, "cannot tell where {} is in its volume", printable(path))
            .hint(format!("write it as {PREFIX}/PATH"))
    };
    let entry = volume.mount.as_ref().ok_or_else(unknown)?;
    let MountedTree { subdir, principal } = match volume.call(calls::find_mount(entry.device)) {
        Err(error) if error.code() == ErrorCode::NotFound => return Err(unknown()),
        found => found?,
    };
    let (bound, rest) = table::bound_directory(entry).zip(path.strip_prefix(&entry.target).ok()).ok_or_else(unknown)?;
    Ok((Path::new("/").iter().chain(&subdir.0).chain(&bound).chain(rest).collect(), principal))
}

/// Opens a volume that no daemon has open.
fn open_here(args: &SessionArgs, data: &Path, read_only: bool) -> CodedResult<Fs> {
    let refuse = |problem| error!(NotMounted, "{} is not mounted, and {problem}", printable(data));
    if args.access.principal.is_some() || args.access.workspace.get().is_some() {
        return Err(refuse(if args.access.principal.is_some() {
            "--as needs its daemon"
        } else {
            "only its daemon opens that"
        }));
    }
    // Its owner could not open the files that another user creates in it.
    if data.metadata().map_err(cannot("access", data))?.uid() != rustix::process::geteuid().as_raw() {
        return Err(refuse("belongs to another user").hint("run the command as that user"));
    }
    if matches!(DataDir::inspect(data), Ok(Found::Volume(identity)) if identity.is_ephemeral()) {
        return Err(refuse("keeps its files only while it is"));
    }
    logger::init(log::LevelFilter::Error);
    // The options of a configuration file could name another data directory.
    let settings = Settings { data: Some(data.to_owned()), options: Some(String::new()), ..Settings::default() };
    let (config, extras) = configure(settings, args.config.as_deref(), false)?;
    let builder = VolumeBuilder::with_config(config).service_stores(extras.stores);
    let opened = builder.fs_options(FsOptions { read_only, ..FsOptions::default() }).open();
    opened.map(Fs::from).map_err(CodedError::from)
}

/// The paths from the root at which buckets are attached. A server tells only its admins.
fn attachment_paths(fs: &Fs, client: Option<&Client>, data: Option<&Path>) -> CodedResult<Vec<PathBuf>> {
    // This also makes the daemon save the paths of attachments whose directories were renamed.
    let mut paths = match client.map(|client| client.call(calls::status(), STEP_TIMEOUT)) {
        Some(Ok(status)) => status.attachments.into_iter().map(|attached| attached.target).collect(),
        Some(Err(error)) if !error.is_denial() => return Err(error.into()),
        _ => Vec::new(),
    };
    // The status leaves out those that no mount shows.
    let Some(file) = data.map(|data| data.join(Spec::FILE)) else { return Ok(paths) };
    let specs: Vec<Spec> = match std::fs::read(&file) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Vec::new(),
        text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)).map_err(cannot("read", &file))?,
    };
    // A daemon that was killed may not have saved the last rename.
    let current = |spec: &Spec| {
        let names = fs.volume()?.fs().path_in_zone(FileId::new(ZoneIndex(0), Ino(spec.directory?))).ok()?;
        Some(names.iter().map(|name| OsStr::from_bytes(name)).collect::<PathBuf>())
    };
    paths.extend(specs.into_iter().map(|spec| current(&spec).unwrap_or(spec.path)));
    Ok(paths)
}
