//! How `cp` writes: into open directories that no name can leave, under a temporary name until a file is complete.

use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nexus::{Fs, OpenOptions};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::side::Side;

/// The file that is being written, which a signal removes.
static UNFINISHED: Mutex<Option<(Dir, OsString)>> = Mutex::new(None);

/// An open directory. Its methods take single names, and follow no symbolic link.
#[derive(Clone)]
pub(crate) enum Dir {
    Local(Arc<OwnedFd>),
    Nexus(Fs),
}

/// A new file.
pub(crate) trait Output: Write {
    /// Closes it, and reports every failed write.
    fn finish(self: Box<Self>, sync: bool) -> io::Result<()>;
}

impl Output for std::fs::File {
    fn finish(self: Box<Self>, sync: bool) -> io::Result<()> {
        sync.then(|| self.sync_all()).transpose()?;
        Ok(nix::unistd::close(*self)?)
    }
}

impl Output for nexus::File {
    fn finish(self: Box<Self>, sync: bool) -> io::Result<()> {
        sync.then(|| self.sync_all()).transpose()?;
        self.close()
    }
}

impl Dir {
    /// Opens a directory that the user has named, following links.
    pub(super) fn open(side: Side<'_>, path: &Path) -> io::Result<Dir> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match side {
            Side::Local => Ok(Dir::Local(Arc::new(rustix::fs::open(path, flags, Mode::empty())?))),
            Side::Nexus(fs) => fs.subtree(path).map(Dir::Nexus),
        }
    }

    /// The `st_mode` of an entry, if it exists.
    pub(super) fn mode(&self, name: &OsStr) -> io::Result<Option<u32>> {
        let found = match self {
            Dir::Local(fd) => {
                rustix::fs::statat(fd, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| stat.st_mode).map_err(Into::into)
            }
            Dir::Nexus(fs) => fs.symlink_metadata(name).map(|found| found.mode()),
        };
        match found {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Creates a subdirectory with at most the permissions `mode`.
    pub(super) fn create_dir(&self, name: &OsStr, mode: u32) -> io::Result<()> {
        match self {
            Dir::Local(fd) => Ok(rustix::fs::mkdirat(fd, name, Mode::from_raw_mode(mode))?),
            Dir::Nexus(fs) => {
                let made = fs.create_dir(name).and_then(|()| fs.metadata(name))?.permissions().mode();
                let excess = made & 0o777 & !mode;
                if excess == 0 { Ok(()) } else { fs.set_permissions(name, Permissions::from_mode(made & !excess)) }
            }
        }
    }

    pub(super) fn enter(&self, name: &OsStr) -> io::Result<Dir> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match self {
            Dir::Local(fd) => Ok(Dir::Local(Arc::new(rustix::fs::openat(fd, name, flags, Mode::empty())?))),
            Dir::Nexus(fs) => fs.subtree(name).map(Dir::Nexus),
        }
    }

    /// Creates a file with the permissions `mode`, less the umask unless they are to be `exact`.
    pub(super) fn create(&self, name: &OsStr, mode: u32, exact: bool) -> io::Result<Box<dyn Output>> {
        match self {
            Dir::Local(fd) => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = std::fs::File::from(rustix::fs::openat(fd, name, flags, Mode::from_raw_mode(mode))?);
                exact.then(|| file.set_permissions(Permissions::from_mode(mode))).transpose()?;
                Ok(Box::new(file))
            }
            Dir::Nexus(fs) => {
                let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(fs, name)?;
                exact.then(|| fs.set_permissions(name, Permissions::from_mode(mode))).transpose()?;
                Ok(Box::new(file))
            }
        }
    }

    pub(super) fn symlink(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        match self {
            Dir::Local(fd) => Ok(rustix::fs::symlinkat(target, fd, name)?),
            Dir::Nexus(fs) => fs.symlink(target, name),
        }
    }

    fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        match self {
            Dir::Local(fd) => Ok(rustix::fs::renameat(fd, from, fd, to)?),
            Dir::Nexus(fs) => fs.rename(from, to),
        }
    }

    fn remove(&self, name: &OsStr) -> io::Result<()> {
        match self {
            Dir::Local(fd) => Ok(rustix::fs::unlinkat(fd, name, AtFlags::empty())?),
            Dir::Nexus(fs) => fs.remove_file(name),
        }
    }
}

/// A file under a temporary name. It is removed unless it is published. Only one exists at a time.
pub(crate) struct Unfinished(());

impl Unfinished {
    /// Calls `create` with an unused name in `dir`.
    pub(super) fn create<T>(dir: &Dir, create: impl FnOnce(&OsStr) -> io::Result<T>) -> io::Result<(Unfinished, T)> {
        let name = OsString::from(format!(".nexus-cp-{:016x}", RandomState::new().hash_one(0)));
        let (unfinished, mut slot) = (Unfinished(()), UNFINISHED.lock());
        let created = create(&slot.insert((dir.clone(), name)).1);
        drop(slot);
        Ok((unfinished, created?))
    }

    /// Gives the file its name, in place of any that has it.
    pub(super) fn publish(self, name: &OsStr) -> io::Result<()> {
        let mut slot = UNFINISHED.lock();
        let renamed = slot.iter().try_for_each(|(dir, temporary)| dir.rename(temporary, name));
        slot.take_if(|_| renamed.is_ok());
        renamed
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some((dir, name)) = UNFINISHED.lock().take() {
            let _ = dir.remove(&name);
        }
    }
}

/// Makes SIGINT and SIGTERM remove the unfinished file before they end the process. A second signal ends it at once,
/// because the removal may wait for a server.
pub(super) fn clean_up_on_signal() -> io::Result<()> {
    on_signal(|| {
        // Stays locked, so that no further file is created or published.
        let slot = UNFINISHED.lock();
        if let Some((dir, name)) = &*slot {
            let _ = dir.remove(name);
        }
        slot
    })
}

/// Makes the first SIGINT or SIGTERM call `prepare` before it ends the process. The result is never dropped.
pub(super) fn on_signal<T: 'static>(prepare: fn() -> T) -> io::Result<()> {
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, is_ending.clone())?;
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let wait = move || {
        let Some(signal) = signals.forever().next() else { return };
        let _held = prepare();
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}
