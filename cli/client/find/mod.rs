//! Finds the volume that the user means (by mount point, data directory, name or default), and talks to its daemon.

pub mod private;

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use nexus::config::Environment;
use nexus::data_dir::{DataDir, Found, Layout};
use nexus_control::calls::{self, Call};
use nexus_control::{Client, ControlError, Parts, PrivateFolder, Reply, Request, Status, Token};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::mounting::table::{self, Entry};
use nexus_mount::mounting::through_parent;
use nexus_mount::remote::RemoteMount;

use crate::connect;
use crate::notice::warn;

/// The timeout for one step of a long operation, which may transfer several segments over a slow network.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

const SHARED_SOCKET_ADVICE: &str = "use sudo, or if its daemon has a shared socket, set NEXUS_SOCKET to that";

/// The socket that `NEXUS_SOCKET` names.
pub fn shared_socket() -> Option<PathBuf> {
    std::path::absolute(std::env::var_os("NEXUS_SOCKET")?).ok()
}

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// A volume, a mount, or both. With neither, it is behind the server or the shared socket that the user has named.
#[derive(Clone, Debug)]
pub struct Volume {
    /// The data directory, or `None` if another user mounted the volume by name, or only its shared socket is known.
    pub data: Option<PathBuf>,
    /// The mount, if it was found that way.
    pub mount: Option<Entry>,
}

impl Volume {
    /// The volume of a command that is for a server.
    pub const OF_SERVER: Volume = Volume { data: None, mount: None };

    /// The volume of a remote mount, whose daemon passes requests on to its server.
    pub fn of_remote(remote: RemoteMount) -> Volume {
        Volume { data: None, mount: Some(remote.entry) }
    }

    /// The remote mount through which it was found, if any.
    pub fn remote(&self) -> Option<RemoteMount> {
        self.mount.clone().filter(Entry::is_remote).map(|entry| RemoteMount { entry })
    }

    /// Whether it is on the server that the user has named.
    pub fn is_on_server(&self) -> bool {
        self.data.is_none() && self.mount.is_none() && connect::has_server()
    }

    /// Its folder, if it is a private volume.
    pub fn private_folder(&self) -> Option<PrivateFolder> {
        self.data.as_deref().and_then(PrivateFolder::around)
    }

    /// Whether `nexus-fuse serve` has it open. Any daemon with a mount records a mount before it creates its socket.
    pub fn is_served(&self) -> bool {
        self.data.as_deref().filter(|_| self.mount.is_none() && self.private_folder().is_none()).is_some_and(|data| {
            Layout::of(data).socket.exists()
                && matches!(DataDir::holder(data), Ok(Some(holder)) if holder.mounts.is_empty())
        })
    }

    /// Whether its daemon takes paths from the volume's root, instead of paths on this machine.
    pub fn has_paths_from_root(&self) -> bool {
        self.is_on_server() || self.is_served() || self.remote().is_some()
    }

    /// Fails if the volume was found through a read-only mount. The daemon knows only whether all its mounts are.
    pub fn check_writable(&self) -> CodedResult<()> {
        match self.mount.as_ref().is_some_and(Entry::is_read_only) {
            true => Err(nexus::Error::ReadOnly(self.mount.iter().map(|mount| &mount.target).collect()).into()),
            false => Ok(()),
        }
    }

    /// Whether another user has mounted it.
    pub(crate) fn is_of_other_user(&self) -> bool {
        self.mount.as_ref().is_some_and(|entry| !is_mine(entry))
    }

    /// Sends a request to its daemon.
    pub fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, ControlError> {
        self.client_for(request)?.ask(request, timeout)
    }

    /// A client for one request. Without other credentials, a user of root's mount asks as the owner of a zone.
    fn client_for(&self, request: &Request) -> Result<Client, ControlError> {
        let is_roots = |entry: &&Entry| own_uid() != 0 && !entry.is_remote() && is_mounted_by(entry, 0);
        if request.is_for_zone_owners()
            && shared_socket().is_none()
            && matches!(Token::find(), Ok(None))
            && let Some(entry) = self.mount.as_ref().filter(is_roots)
            && let socket = nexus_control::socket::owners::path(&entry.source)
            && socket.exists()
        {
            return Ok(Client::new(&socket));
        }
        self.client()
    }

    /// A client for its daemon.
    pub fn client(&self) -> Result<Client, ControlError> {
        match self.remote() {
            Some(remote) => remote.client().map_err(ControlError::Refused),
            None if self.is_on_server() => {
                connect::server_flags().endpoint().map(Client::of_endpoint).map_err(ControlError::Refused)
            }
            None => self.local_client(None),
        }
    }

    /// A client for its local daemon, which presents `token` instead of that of the process.
    pub fn local_client(&self, token: Option<Token>) -> Result<Client, ControlError> {
        if let Some(folder) = self.private_folder() {
            private::wake(&folder)?;
            if token.is_none() && connect::server_flags().token_file.is_none() {
                return Ok(private::client(&folder));
            }
        }
        let has_token = token.is_some() || matches!(Token::find(), Ok(Some(_)));
        let client = |socket: &Path| Ok(token.into_iter().fold(Client::new(socket), Client::with_token));
        let refuse = |problem: &str| Err(error!(PermissionDenied, "{problem}").hint(SHARED_SOCKET_ADVICE).into());
        // Anybody can make a mount whose source leads to a socket of theirs.
        let is_untrusted = || self.mount.is_some() && self.owner().is_some_and(|uid| uid != own_uid() && uid != 0);
        match (&self.data, self.shared_socket()) {
            (_, Some(socket)) => client(&socket),
            (None, None) => refuse("the mount belongs to another user, and only that user can query its daemon"),
            (Some(_), None) if has_token && is_untrusted() => {
                refuse("the mount belongs to another user, so the token was not sent")
            }
            (Some(data), None) => client(&Layout::of(data).socket),
        }
    }

    /// The socket in `NEXUS_SOCKET`, unless the data directory was named or is this user's. That socket may belong to
    /// any volume, whereas the one in the data directory is certain to be the right one.
    pub fn shared_socket(&self) -> Option<PathBuf> {
        let is_named = self.data.is_some() && self.mount.is_none();
        shared_socket().filter(|_| !is_named && self.owner() != Some(own_uid()))
    }

    /// The owner of the data directory.
    fn owner(&self) -> Option<u32> {
        Some(self.data.as_ref()?.metadata().ok()?.uid())
    }

    /// Sends a request to its daemon, and turns a failure into a message for the user.
    pub fn request(&self, request: &Request, timeout: Duration) -> CodedResult<Reply> {
        self.ask(request, timeout).map_err(|error| self.explain(error))
    }

    /// Sends a request whose result is streamed to `parts`, and turns a failure into a message for the user.
    pub fn stream(&self, request: &Request, timeout: Duration, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        self.client().and_then(|client| client.stream(request, timeout, parts)).map_err(|error| self.explain(error))
    }

    /// Sends a request whose reply says nothing.
    pub fn send(&self, request: impl Into<Request>) -> CodedResult<()> {
        self.request(&request.into(), STEP_TIMEOUT).map(drop)
    }

    /// Sends a typed request, and explains its failure.
    pub fn call<T>(&self, call: Call<T>) -> CodedResult<T> {
        self.call_within(call, STEP_TIMEOUT)
    }

    /// Like [`Volume::call`], with another timeout.
    pub fn call_within<T>(&self, call: Call<T>, timeout: Duration) -> CodedResult<T> {
        self.try_call(call, timeout).map_err(|error| self.explain(error))
    }

    /// Sends a typed request, for a caller that handles the kinds of failure.
    pub fn try_call<T>(&self, call: Call<T>, timeout: Duration) -> Result<T, ControlError> {
        self.client_for(&call.request)?.call(call, timeout)
    }

    /// Turns a failed request into a message for the user.
    pub fn explain(&self, error: ControlError) -> CodedError {
        if let ControlError::Refused(refusal) = &error
            && refusal.code() == ErrorCode::UnknownRequest
            && let Some(folder) = self.private_folder()
        {
            return private::with_upgrade_advice(refusal, &folder);
        }
        match error {
            ControlError::NobodyThere(_) if self.shared_socket().is_some() => {
                CodedError::from(error).hint("check NEXUS_SOCKET, and that the volume is mounted with --shared-socket")
            }
            ControlError::NotOurs(_) if shared_socket().is_none() => CodedError::from(error).hint(SHARED_SOCKET_ADVICE),
            ControlError::NobodyThere(_) if self.mount.is_some() => {
                error!(NotMounted, "the daemon of {} is not running", self.name()).hint("mount the volume again")
            }
            ControlError::NobodyThere(_) => error!(NotMounted, "{} is not mounted", self.name()).hint("mount it first"),
            error => error.into(),
        }
    }

    /// Requests its daemon's status.
    pub fn status(&self, timeout: Duration) -> CodedResult<Box<Status>> {
        self.call_within(calls::status(), timeout)
    }

    /// Its mount point, data directory or server, for messages.
    pub fn name(&self) -> String {
        if self.is_on_server() {
            return printable(&connect::server_flags().addresses().unwrap_or_default().join(",")).to_string();
        }
        let path = self.mount.as_ref().map(|mount| &mount.target).or(self.data.as_ref());
        path.cloned().or_else(shared_socket).map_or_else(String::new, |path| printable(&path).to_string())
    }
}

/// Whether `entry` is the mount at `target`, or a bind mount of it.
pub fn is_same_file_system(target: &Path, entry: &Entry) -> bool {
    matches!(table::mount_at(target), Ok(Some(other)) if other.device == entry.device)
}

/// All Nexus mounts in this namespace, oldest first. A bind mount is left out while an older mount of it exists.
pub fn without_bind_mounts() -> CodedResult<Vec<Volume>> {
    let mut devices = std::collections::HashSet::new();
    let mut volumes = with_bind_mounts()?;
    volumes.retain(|volume| devices.insert(volume.mount.as_ref().map(|mount| mount.device)));
    Ok(volumes)
}

/// The oldest mount of each volume in this namespace.
pub fn mounted() -> CodedResult<Vec<Volume>> {
    let mut directories = std::collections::HashSet::new();
    let mut volumes = without_bind_mounts()?;
    volumes.retain(|volume| volume.data.as_deref().is_none_or(|data| directories.insert(resolve(data))));
    Ok(volumes)
}

/// The volumes that `nexus-fuse serve` has open, among the default volume and this user's named ones.
pub fn served() -> Vec<Volume> {
    let named = Environment::of_process().volumes().ok().and_then(|dir| std::fs::read_dir(dir).ok());
    let named = named.into_iter().flatten().flatten().map(|entry| entry.path());
    let all: std::collections::BTreeSet<_> =
        default_data().into_iter().chain(named).map(|data| resolve(&data)).collect();
    all.into_iter().map(|data| Volume { data: Some(data), mount: None }).filter(Volume::is_served).collect()
}

fn default_data() -> Option<PathBuf> {
    nexus::Config::load(None, nexus::Settings::default()).ok().map(|config| config.data)
}

/// All Nexus entries in the mount table, oldest first.
pub fn with_bind_mounts() -> CodedResult<Vec<Volume>> {
    let environment = Environment::of_process();
    let entries = table::nexus_mounts().context("cannot read the mount table")?;
    Ok(entries.into_iter().map(|entry| Volume { data: data_of(&environment, &entry), mount: Some(entry) }).collect())
}

fn is_mine(entry: &Entry) -> bool {
    is_mounted_by(entry, own_uid())
}

fn is_mounted_by(entry: &Entry, uid: u32) -> bool {
    let user = uid.to_string();
    entry.super_options.split(',').filter_map(|word| word.strip_prefix("user_id=")).any(|id| id == user)
}

/// The data directory of a mount, derived from its source. A bare name is relative to the user who mounted it.
pub(crate) fn data_of(environment: &Environment, entry: &Entry) -> Option<PathBuf> {
    if !is_mine(entry) && !entry.source.contains('/') {
        return None;
    }
    environment.volume(Path::new(&entry.source)).ok()
}

/// The newest Nexus mount at `target`.
pub fn by_mount_point(target: &Path) -> CodedResult<Option<Volume>> {
    let target = resolve(target);
    Ok(with_bind_mounts()?
        .into_iter()
        .rev()
        .find(|volume| volume.mount.as_ref().is_some_and(|mount| mount.target == target)))
}

/// The volume that `path` is in, also through a zone, an attached bucket or a branch. `path` is absolute and has no
/// symbolic links.
pub fn around(path: &Path) -> Option<Volume> {
    let entry = mount_containing(path).ok()?.filter(Entry::is_ours)?;
    let volumes = with_bind_mounts().ok()?;
    let rank = |volume: &Volume| {
        let mount = volume.mount.as_ref()?;
        match entry.is_branch() {
            true => (mount.source == entry.source && mount.is_read_only() == entry.is_read_only()).then_some(0),
            false => path.starts_with(&mount.target).then(|| mount.target.components().count()),
        }
    };
    let own = || Volume { data: data_of(&Environment::of_process(), &entry), mount: Some(entry.clone()) };
    let found = volumes.into_iter().filter(|volume| rank(volume).is_some()).max_by_key(rank);
    found.or_else(|| (entry.is_branch() || entry.is_zone()).then(own))
}

/// Whether `entry` is a mount of `volume`, or of one of its zones or branches.
pub fn is_mount_of(volume: &Volume, entry: &Entry) -> bool {
    let data = || data_of(&Environment::of_process(), entry).as_deref().map(resolve);
    (entry.is_nexus() || entry.is_zone() || entry.is_branch())
        && (volume.mount.as_ref().is_some_and(|mount| mount.source == entry.source && mount.source.contains('/'))
            || volume.data.is_some() && data() == volume.data.as_deref().map(resolve))
}

/// The volume of the branch that is mounted at `target`.
pub fn by_branch_mount_point(target: &Path) -> Option<Volume> {
    let target = resolve(target);
    table::mount_at(&target).ok()?.filter(Entry::is_branch).and_then(|_| around(&target))
}

/// The mount that contains `path`: the deepest, and the newest of those on the same mount point.
pub(crate) fn mount_containing(path: &Path) -> CodedResult<Option<Entry>> {
    table::containing(path).context("cannot read the mount table")
}

/// The error for a canonical path whose volume cannot be found.
pub fn not_on_a_mount(path: &Path, typed: &Path) -> CodedError {
    match RemoteMount::around(path).and_then(|remote| remote.info().ok()?.workspace) {
        Some(workspace) => {
            error!(Unsupported, "{} is in {workspace} of a server, where this does not work", printable(typed))
        }
        None => error!(NotMounted, "{} is not on a Nexus mount", printable(typed)),
    }
}

/// The error for a path in a zone or attached bucket, where the command does not apply.
pub(crate) fn nested_error(path: &Path, top: &Path, is_zone: bool) -> CodedError {
    let (path, target) = (path.display(), top.display());
    match is_zone {
        true => error!(InvalidState, "{path} is in the zone at {target}, where single files cannot choose their store")
            .hint("`nexus-fuse zone store` sets the store of a whole zone"),
        false => {
            error!(
                InvalidState,
                "{path} is in the bucket that is attached at {target}: its files are uploaded at fsync and close"
            )
        }
    }
}

/// The server's volume; else the private volume in a tracked directory; else the mount that contains the current directory, also from within a zone, an attached bucket,
/// a branch or a remote mount; else the volume behind `NEXUS_SOCKET`; else the default volume if `serve` has it open; else the only
/// mount; else the only served volume.
pub fn nearest() -> CodedResult<Volume> {
    let is_named =
        |volume: &Volume| volume.private_folder().is_none() && (volume.data.is_some() || volume.mount.is_some());
    nearest_quietly().map(|volume| if is_named(&volume) { announced(volume) } else { volume })
}

/// Chooses as [`nearest`] does, but takes the private volume where that would guess among mounts that are all unlikely.
pub(crate) fn nearest_for_runs(is_unlikely: fn(&Volume) -> bool) -> CodedResult<Volume> {
    let here = std::env::current_dir().unwrap_or_default();
    let mounts = mounted()?;
    let is_guess = enclosing(&here)?.is_none()
        && RemoteMount::around(&here).is_none()
        && shared_socket().is_none()
        && !Volume { data: default_data(), mount: None }.is_served();
    match private::as_default() {
        Some(own) if is_guess && !mounts.is_empty() && mounts.iter().all(is_unlikely) => Ok(own),
        _ => nearest(),
    }
}

/// Like [`nearest`], without reporting the choice.
pub fn nearest_quietly() -> CodedResult<Volume> {
    if connect::has_server() {
        return Ok(Volume::OF_SERVER);
    }
    let (here, default) = (std::env::current_dir().unwrap_or_default(), Volume { data: default_data(), mount: None });
    let around_here =
        private::around(&here).or_else(|| RemoteMount::around(&here).map(Volume::of_remote)).or(enclosing(&here)?);
    match (around_here, mounted()?.as_slice()) {
        (Some(volume), _) => Ok(volume),
        (None, _) if shared_socket().is_some() => Ok(Volume { data: None, mount: None }),
        (None, _) if default.is_served() => Ok(default),
        (None, [only]) => Ok(only.clone()),
        (None, []) => match served().as_slice() {
            [only] => Ok(only.clone()),
            [] => private::as_default().ok_or_else(|| {
                error!(NotMounted, "no volume is mounted")
                    .hint("select a served one with --mount, or a server with --server")
            }),
            _ => Err(error!(InvalidInput, "several volumes are served").hint("select one with --mount")),
        },
        (None, _) => Err(error!(InvalidInput, "several volumes are mounted").hint("select one with --mount")),
    }
}

/// The volume that `path` is in, or below whose mount point it is on another file system.
fn enclosing(path: &Path) -> CodedResult<Option<Volume>> {
    if let Some(volume) = around(path) {
        return Ok(Some(volume));
    }
    let contains = |volume: &Volume| volume.mount.as_ref().is_some_and(|mount| path.starts_with(&mount.target));
    let depth = |volume: &Volume| volume.mount.as_ref().map(|mount| mount.target.components().count());
    Ok(with_bind_mounts()?.into_iter().filter(contains).max_by_key(depth))
}

/// Checks that `path`, which need not exist yet, is on a mount of the volume `name`.
pub fn check_within(name: &Path, path: &Path) -> CodedResult<()> {
    let real = |volume: &Volume| volume.data.as_deref().map(resolve);
    let named = by_name(Some(name), None)?;
    let resolved = resolve(path);
    match enclosing(&resolved)? {
        // Its paths are not those of this machine.
        _ if named.has_paths_from_root() => Ok(()),
        Some(volume) if real(&volume) == real(&named) => Ok(()),
        _ => Err(error!(InvalidInput, "{} is not in {}, the volume that --mount names", path.display(), named.name())),
    }
}

/// Reports once, on standard error, which volume was chosen by default.
fn announced(volume: Volume) -> Volume {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| warn(&format!("using the volume at {}", volume.name())));
    volume
}

/// The volume of the current directory, unless that is `chosen`.
pub fn other_around_here(chosen: &Volume) -> Option<Volume> {
    let real = |volume: &Volume| volume.data.as_deref().map(resolve);
    around(&std::env::current_dir().ok()?).filter(|other| real(other) != real(chosen))
}

/// Whoever runs a command inside another volume is unlikely to mean the default one.
fn warn_if_within_another(default: &Volume) {
    if let Some(other) = other_around_here(default) {
        let name = other.name();
        warn(&format!(
            "that is the default volume, not the one of the current directory: give --mount {name} for that"
        ));
    }
}

/// The default volume if it exists and `is_usable`; else [`nearest`].
fn unnamed(file: Option<&Path>, is_usable: fn(&Path) -> bool) -> CodedResult<Volume> {
    let is_in_remote = || std::env::current_dir().is_ok_and(|here| RemoteMount::around(&here).is_some());
    let is_tracked = || std::env::current_dir().is_ok_and(|here| private::around(&here).is_some());
    if connect::has_server() || file.is_none() && (shared_socket().is_some() || is_in_remote() || is_tracked()) {
        return nearest();
    }
    let config = nexus::Config::load(file, nexus::Settings::default())?;
    let default = existing(config.data.clone());
    if file.is_some() || default.is_ok() && is_usable(&config.data) || mounted()?.is_empty() && served().is_empty() {
        return default.map(announced).inspect(warn_if_within_another);
    }
    nearest()
}

/// The volume for `fsck`, which also works on a default volume that is not mounted. See [`by_name`].
pub fn to_check(name: Option<&Path>, file: Option<&Path>) -> CodedResult<Volume> {
    if name.is_some() { by_name(name, file) } else { unnamed(file, |_| true) }
}

/// Resolves `name` as a mount point, else as a volume name or data directory. Without a name, returns the volume that
/// `mount` would use with the configuration file `file` if it is mounted, else [`nearest`].
pub fn by_name(name: Option<&Path>, file: Option<&Path>) -> CodedResult<Volume> {
    let Some(name) = name else {
        return unnamed(file, |data| matches!(DataDir::holder(data), Ok(Some(_))));
    };
    if !connect::server_flags().server.is_empty() {
        return Err(
            error!(InvalidInput, "a server has one volume").hint(format!("leave out {}, or --server", printable(name)))
        );
    }
    let name = &nexus::config::input::path(name).or_code(ErrorCode::InvalidInput)?;
    if let Some(volume) = by_mount_point(name)?.or_else(|| by_branch_mount_point(name)) {
        return Ok(volume);
    }
    if let Some(remote) = RemoteMount::at(name) {
        return Ok(Volume::of_remote(remote));
    }
    let by_path = std::path::absolute(name).with_context(|| format!("cannot access {}", name.display()))?;
    match Environment::of_process().volume(name) {
        Ok(data) if data.is_dir() || !by_path.exists() => existing(data),
        _ => existing(by_path),
    }
}

/// Whether `path` is a volume's data directory.
pub fn is_data_dir(path: &Path) -> bool {
    let found = if path.is_dir() { DataDir::inspect(path) } else { Ok(Found::Nothing) };
    matches!(found, Ok(Found::Volume(_) | Found::Unfinished(_)) | Err(nexus::Error::Damaged { .. }))
}

fn existing(data: PathBuf) -> CodedResult<Volume> {
    let is_absent = || data.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
    let neither = || match mount_containing(&resolve(&data)) {
        Ok(Some(entry)) if entry.is_ours() && is_absent() => error!(NotFound, "{} does not exist", data.display()),
        Ok(Some(entry)) if entry.is_nexus() || entry.is_branch() => {
            error!(InvalidInput, "{} is in the mount {}", data.display(), entry.target.display())
                .hint("give the mount point instead")
        }
        Ok(Some(entry)) if entry.is_zone() => {
            error!(InvalidState, "{} is in the zone at {}", data.display(), entry.target.display())
                .hint("give the volume's mount point instead")
        }
        Ok(Some(entry)) if entry.is_ours() => nested_error(&data, &entry.target, false),
        _ => error!(NotFound, "{} is neither a Nexus mount point nor a volume", data.display()),
    };
    match DataDir::inspect(&data) {
        Ok(Found::Nothing) | Err(nexus::Error::NotAVolume { .. }) => Err(neither()),
        Err(nexus::Error::Io { .. }) if data.is_file() => Err(neither()),
        Ok(Found::Volume(_) | Found::Unfinished(_)) | Err(nexus::Error::Damaged { .. }) => {
            Ok(Volume { data: Some(data), mount: None })
        }
        Err(error) => Err(error.into()),
    }
}

/// `path` as the mount table shows it. The root of a dead mount cannot be canonicalised, but its parent can.
fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().ok().or_else(|| through_parent(path)).unwrap_or_else(|| path.to_owned())
}

/// The absolute form of a path that need not exist. Symbolic links are followed, except in the last component.
pub fn resolve_parents(path: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(path).ok()?;
    let mut existing = absolute.ancestors().skip(usize::from(absolute.file_name().is_some()));
    let (typed, mut resolved) = existing.find_map(|dir| Some((dir, dir.canonicalize().ok()?)))?;
    for part in absolute.strip_prefix(typed).ok()?.components() {
        match part {
            Component::ParentDir => drop(resolved.pop()),
            part => resolved.push(part),
        }
    }
    Some(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_resolved_as_far_as_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir(dir.join("real")).unwrap();
        std::os::unix::fs::symlink("real", dir.join("link")).unwrap();
        for (typed, resolved) in
            [("link", "link"), ("link/gone/file", "real/gone/file"), ("gone/../x", "x"), ("real/..", "")]
        {
            assert_eq!(resolve_parents(&dir.join(typed)), Some(dir.join(resolved)), "{typed}");
        }
    }
}
