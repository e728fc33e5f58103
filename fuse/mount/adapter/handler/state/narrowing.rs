//! [`Narrowing`]: the 32-bit cookies and inode numbers that one connection has given out (`readdir32`).

use nexus_kernel::FileId;
use nexus_kernel::vfs::is_attached;

use crate::adapter::readdir32::{Cookies, NarrowInos, Table};

pub(crate) struct Narrowing {
    /// Present with `readdir32`.
    cookies: Option<Cookies>,
    snapshot_inos: NarrowInos,
}

impl Narrowing {
    pub(crate) fn new(readdir32: bool) -> Narrowing {
        Narrowing { cookies: readdir32.then(Cookies::default), snapshot_inos: NarrowInos::default() }
    }

    /// The table that narrows the cookies of a directory, if they need it.
    pub(crate) fn cookies_of(&self, dir: FileId) -> Option<&Cookies> {
        // The cookies of an attached bucket are small already.
        self.cookies.as_ref().filter(|_| !is_attached(dir))
    }

    /// The 32-bit inode number of a file in a snapshot.
    pub(crate) fn snapshot_ino(&self, file: FileId) -> u64 {
        self.snapshot_inos.narrow(file)
    }

    pub(crate) fn save_cookies(&self) -> Option<Table> {
        self.cookies.as_ref().map(Cookies::save)
    }

    pub(crate) fn save_snapshot_inos(&self) -> Vec<(u64, u64)> {
        self.snapshot_inos.save()
    }

    pub(crate) fn restore(&self, cookies: Option<Table>, snapshot_inos: Vec<(u64, u64)>) {
        if let Some(own) = &self.cookies
            && let Some(saved) = cookies
        {
            own.restore(saved);
        }
        self.snapshot_inos.restore(snapshot_inos);
    }
}
