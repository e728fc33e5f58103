//! [`Root`]: resolves paths below one directory. It keeps only that directory open, and any [`Linked`] one.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nexus_history::rules::path::{below, is_within, join, names};
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::{Error, Result};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawDir, ResolveFlags};

use super::access::{self, OwnerAccess, Widened};
use super::linked::{HOLDER, LINKED_GIT_DIR, Linked};
use super::{Changing, HostTraits, OrError, Status, memo, unless_absent};

/// Linux refuses a path that leaves the directory, passes a symbolic link, or enters another mount.
const CONFINED: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);
/// A longer path is resolved in pieces.
const MAX_PATH_BYTES: usize = 4000;
const LISTING_BUFFER_BYTES: usize = 32 << 10;

/// An open directory.
pub struct Root {
    dir: Arc<OwnedFd>,
    linked: Option<Linked>,
    /// Those of the directory itself. A linked one may lie on another file system.
    pub traits: HostTraits,
}

/// A name in an open directory. It need not exist.
pub struct Location<'a> {
    pub dir: Arc<OwnedFd>,
    pub name: &'a [u8],
    _searchable: Option<Widened>,
    _changing: Option<Changing>,
}

/// An entry of a directory.
pub struct Listed {
    pub name: Bytes,
    pub status: Status,
}

/// Returns a path's directory and its last name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (path.get(..slash).unwrap_or_default(), path.get(slash + 1..).unwrap_or_default()),
        None => (b"", path),
    }
}

fn resolve_as_owner(top: &OwnedFd, path: &[u8], flags: OFlags) -> Result<OwnedFd> {
    let mut dir = top.try_clone().or_error()?;
    for name in names(path) {
        let _searchable = Widened::to(&dir, 0o100);
        dir = resolve(&dir, name, OFlags::PATH)?;
    }
    let _readable = Widened::to(&dir, 0o500);
    resolve(&dir, b"", flags)
}

fn resolve(top: &OwnedFd, mut path: &[u8], flags: OFlags) -> Result<OwnedFd> {
    let open = |dir: &OwnedFd, path: &[u8], flags: OFlags| {
        let path = if path.is_empty() { b"." } else { path };
        rustix::fs::openat2(dir, path, flags | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), CONFINED).or_error()
    };
    let mut reached = None;
    while let Some(start) = path.get(..MAX_PATH_BYTES) {
        let (piece, _) = split(start);
        reached = Some(open(reached.as_ref().unwrap_or(top), piece, OFlags::PATH)?);
        path = path.get(piece.len() + 1..).unwrap_or_default();
    }
    open(reached.as_ref().unwrap_or(top), path, flags)
}

impl Root {
    /// Opens a directory by its canonical path. A symbolic link that has appeared in it since is refused.
    pub fn open(path: &Path) -> Result<Root> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::openat2(rustix::fs::CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS);
        let dir = dir.or_error()?;
        Ok(Root { traits: HostTraits::of(&dir), dir: Arc::new(dir), linked: None })
    }

    /// Opens a directory, and a git directory outside it, by their canonical paths.
    pub(crate) fn open_linked(path: &Path, repository: &Path) -> Result<Root> {
        if repository.starts_with(path) {
            return Err(Error::Invalid);
        }
        Ok(Root { linked: Some(Linked::new(Root::open(repository)?.dir, repository, path)), ..Root::open(path)? })
    }

    /// The host's path of what it has at [`LINKED_GIT_DIR`].
    pub(crate) fn repository(&self) -> Option<&Path> {
        self.linked.as_ref().map(|linked| &*linked.path)
    }

    /// The path of the open directory that has a path. Each may be on a file system of its own.
    pub(crate) fn top_of(&self, path: &[u8]) -> &'static [u8] {
        if self.linked.is_some() && is_within(path, HOLDER) { LINKED_GIT_DIR } else { b"" }
    }

    /// The paths of all open directories.
    pub(crate) fn tops(&self) -> &'static [&'static [u8]] {
        if self.linked.is_some() { &[b"", LINKED_GIT_DIR] } else { &[b""] }
    }

    /// Returns the open directory that has a path, and the rest of the path.
    fn start<'a>(&self, path: &'a [u8]) -> (&Arc<OwnedFd>, &'a [u8]) {
        match (&self.linked, below(path, LINKED_GIT_DIR)) {
            (Some(linked), Some(rest)) => (&linked.dir, rest),
            (Some(linked), None) if path == HOLDER => (&linked.dir, b""),
            _ => (&self.dir, path),
        }
    }

    /// See [`Linked::is_in_placeholder`].
    pub(crate) fn is_in_placeholder(&self, path: &[u8]) -> bool {
        self.linked.as_ref().is_some_and(|linked| linked.is_in_placeholder(path))
    }

    /// Fails for a directory that has to stay at its path, like a mount point.
    pub(crate) fn check_movable(&self, path: &[u8]) -> Result<()> {
        if self.linked.as_ref().is_some_and(|linked| linked.is_fixed(path)) { Err(Error::Busy) } else { Ok(()) }
    }

    /// Tells a placeholder from the directory whose attributes it has.
    fn identified(&self, path: &[u8], mut status: Status) -> Status {
        status.identity.path_hash = self.is_in_placeholder(path).into();
        status
    }

    /// Opens a directory below this one. With [`OFlags::PATH`] that needs no right to read it.
    pub(crate) fn directory(&self, path: &[u8], flags: OFlags) -> Result<OwnedFd> {
        if self.is_in_placeholder(path) {
            return Err(Error::CrossZone);
        }
        let (top, path) = self.start(path);
        match resolve(top, path, flags) {
            Err(Error::AccessDenied) if OwnerAccess::is_active() => resolve_as_owner(top, path, flags),
            opened => opened,
        }
    }

    /// Opens the directory that has a path's last name.
    pub fn locate<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        self.inspect(path).map(Location::for_change)
    }

    /// Like [`Root::locate`], for a caller that changes nothing there.
    pub(crate) fn inspect<'a>(&self, path: &'a [u8]) -> Result<Location<'a>> {
        let (top, rest) = self.start(path);
        let (above, name) = split(rest);
        if name == b".." {
            return Err(Error::Invalid);
        }
        // Resolving `.` would need the right to search it, which a change of its mode may have taken.
        let dir = if above.is_empty() {
            top.clone()
        } else {
            memo::directory(top, above, || self.directory(split(path).0, OFlags::PATH).map(Arc::new))?
        };
        if name.is_empty() {
            return Ok(Location { dir, name: b".", _searchable: None, _changing: None });
        }
        Ok(Location { _searchable: Widened::to(&dir, 0o100), dir, name, _changing: None })
    }

    pub fn status(&self, path: &[u8]) -> Result<Option<Status>> {
        memo::status(&self.dir, path, || {
            let status = self.inspect(path).and_then(|location| location.status());
            unless_absent(status.map(|status| self.identified(path, status)))
        })
    }

    /// Opens a file with one system call. It fails for a very long path, and gets no help from [`OwnerAccess`].
    pub(crate) fn open_directly(&self, path: &[u8], flags: OFlags) -> Result<File> {
        if self.is_in_placeholder(path) {
            return Err(Error::Invalid);
        }
        let (top, rest) = self.start(path);
        if rest.is_empty() {
            return Err(Error::Invalid);
        }
        rustix::fs::openat2(top, rest, flags | OFlags::CLOEXEC | OFlags::NOFOLLOW, Mode::empty(), CONFINED)
            .or_error()
            .map(File::from)
    }

    /// Like [`Root::status`], for a call that needs nothing else. An absent path then costs one system call.
    pub(crate) fn probe(&self, path: &[u8]) -> Result<Option<Status>> {
        match self.open_directly(path, OFlags::PATH) {
            Ok(file) => Status::of(file).map(Some),
            Err(Error::NotFound) => Ok(None),
            Err(_) => self.status(path),
        }
    }

    /// Returns the entries of a directory. One that is missing, or is a mount point, has none.
    pub fn list(&self, path: &[u8]) -> Result<Vec<Listed>> {
        self.list_some(path, |_, _| true, usize::MAX)
    }

    /// Returns up to `limit` entries whose type is wanted, and spares the examination of the others. A file system may
    /// report any type as unknown.
    pub(crate) fn list_some(
        &self,
        path: &[u8],
        mut is_wanted: impl FnMut(&[u8], FileType) -> bool,
        limit: usize,
    ) -> Result<Vec<Listed>> {
        let Some(dir) = unless_absent(self.directory(path, OFlags::RDONLY))? else { return Ok(Vec::new()) };
        let _searchable = Widened::to(&dir, 0o100);
        let mut buffer = Vec::with_capacity(LISTING_BUFFER_BYTES);
        let mut entries = RawDir::new(&dir, buffer.spare_capacity_mut());
        let mut listed = Vec::new();
        while listed.len() < limit
            && let Some(entry) = entries.next()
        {
            let Some(entry) = unless_absent(entry.or_error())? else { break };
            let name = entry.file_name().to_bytes();
            if matches!(name, b"." | b"..") || !is_wanted(name, entry.file_type()) {
                continue;
            }
            match Status::at(&dir, name) {
                Ok(_) if self.linked.is_some() && path.is_empty() && name == HOLDER => {}
                Ok(status) => {
                    let status = if status.is_dir() { self.identified(&join(path, name), status) } else { status };
                    listed.push(Listed { name: Bytes::copy_from_slice(name), status });
                }
                // It is gone, or is the mount point of a file system that does not answer.
                Err(Error::NotFound | Error::Io(_) | Error::AccessDenied) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(listed)
    }

    /// The space that its file system has left for the user.
    pub(crate) fn free_bytes(&self) -> u64 {
        rustix::fs::fstatvfs(&self.dir).map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Whether it is on the same file system as a path of `other`.
    pub(crate) fn is_on_device_of(&self, other: &Root, path: &[u8]) -> bool {
        let device = |dir: &OwnedFd| Status::of(dir).map(|status| status.number.device);
        device(&self.dir) == device(other.start(path).0)
    }

    /// Makes everything on the directory's file systems durable.
    pub fn sync_all(&self) -> Result<()> {
        rustix::fs::syncfs(self.directory(b"", OFlags::RDONLY)?).or_error()?;
        if !self.is_on_device_of(self, LINKED_GIT_DIR) {
            rustix::fs::syncfs(self.directory(LINKED_GIT_DIR, OFlags::RDONLY)?).or_error()?;
        }
        Ok(())
    }
}

impl Location<'_> {
    /// Allows changes through it.
    pub(crate) fn for_change(self) -> Self {
        Location { _changing: Some(Changing::begin()), ..self }
    }

    pub fn status(&self) -> Result<Status> {
        Status::at(&self.dir, if self.name == b"." { b"" } else { self.name })
    }

    /// Opens a file. A named pipe that has taken its place does not block the call.
    pub(crate) fn open(&self, flags: OFlags, mode: u32) -> Result<File> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
        let open = || rustix::fs::openat2(&self.dir, self.name, flags, Mode::from_raw_mode(mode), CONFINED).or_error();
        match open() {
            Err(Error::AccessDenied) if OwnerAccess::is_active() && !flags.contains(OFlags::CREATE) => {
                let _accessible = Widened::to(&self.handle()?, 0o600);
                open().map(File::from)
            }
            opened => opened.map(File::from),
        }
    }

    /// Returns a descriptor that only refers to the file, which needs no right to it.
    fn handle(&self) -> Result<OwnedFd> {
        if self.name == b"." {
            return self.dir.try_clone().or_error();
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat2(&self.dir, self.name, flags, Mode::empty(), CONFINED).or_error()
    }

    /// Opens a regular file for reading.
    pub fn open_regular(&self) -> Result<File> {
        let file = self.open(OFlags::RDONLY, 0)?;
        if Status::of(&file)?.is_regular() { Ok(file) } else { Err(Error::NotFound) }
    }

    /// A path for the calls that take no descriptor. They must not follow its last name.
    pub(crate) fn as_path(&self) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.dir.as_raw_fd())).join(OsStr::from_bytes(self.name))
    }

    pub fn read_link(&self) -> Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(&self.dir, self.name, Vec::new()).or_error()?.into_bytes())
    }

    /// Changes the mode. chmod(2) would follow a symbolic link.
    pub fn set_mode(&self, mode: u32) -> Result<()> {
        let file = self.handle()?;
        if Status::of(&file)?.inode.kind == nexus_kernel::model::FileKind::Symlink {
            return Err(Error::NotSupported);
        }
        access::set_mode(&file, mode).or_error()
    }

    /// Sets as much of the ownership as this user may. Only root can give a file away, but a member can set its group.
    pub(crate) fn restore_owner(&self, uid: u32, gid: u32) {
        if self.set_owner(Some(uid), Some(gid)).is_err() {
            let _ = self.set_owner(None, Some(gid));
        }
    }

    pub(crate) fn set_owner(&self, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        let uid = uid.map(rustix::fs::Uid::from_raw_unchecked);
        let gid = gid.map(rustix::fs::Gid::from_raw_unchecked);
        rustix::fs::chownat(&self.dir, self.name, uid, gid, AtFlags::SYMLINK_NOFOLLOW).or_error()
    }

    pub fn remove(&self, is_dir: bool) -> Result<()> {
        rustix::fs::unlinkat(&self.dir, self.name, if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() })
            .or_error()?;
        if is_dir {
            memo::note_move();
        }
        Ok(())
    }

    /// Gives the file another name.
    pub(crate) fn link_to(&self, new: &Location<'_>) -> Result<()> {
        rustix::fs::linkat(&self.dir, self.name, &new.dir, new.name, AtFlags::empty()).or_error()?;
        // Linux caches the attributes in the reply to a link, in which gocryptfs 2.3 has the size of the ciphertext.
        let _ = new.current_size();
        Ok(())
    }

    /// Asks the file system for the size, even if Linux has cached one.
    pub(crate) fn current_size(&self) -> Result<u64> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
        Ok(rustix::fs::statx(&self.dir, self.name, flags, rustix::fs::StatxFlags::SIZE).or_error()?.stx_size)
    }

    /// Moves the file, in place of any other.
    pub(crate) fn move_to(&self, new: &Location<'_>) -> Result<()> {
        rustix::fs::renameat(&self.dir, self.name, &new.dir, new.name).or_error().map(|()| memo::note_move())
    }

    /// Another name in the same directory.
    pub(crate) fn sibling<'a>(&self, name: &'a [u8]) -> Result<Location<'a>> {
        Ok(Location { dir: self.dir.clone(), name, _searchable: None, _changing: Some(Changing::begin()) })
    }
}

impl Files for Root {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        Ok(self.status(path)?.map(|status| status.inode.into()))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        if !self.is_dir(dir)? {
            return Ok(Vec::new());
        }
        Ok(self.list(dir)?.into_iter().map(|entry| entry.name.to_vec()).collect())
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        super::read_range(&self.inspect(path)?.open_regular()?, offset, len)
    }
}
