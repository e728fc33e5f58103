//! Where a daemon of root answers the users who own its zones' top directories. They cannot enter its data directory.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;

use crate::socket::{self, Listener};

/// Only root can write here, so a client can trust what listens. Sandboxes have a `/run` of their own.
const DIRECTORY: &str = "/run/nexus-zones";

/// The socket of the daemon whose mounts have this source in the mount table.
pub fn path(source: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{:016x}.sock", xxh3_64(source.as_bytes())))
}

/// Binds that socket, and removes those that killed daemons have left.
pub fn listen(source: &str) -> io::Result<Listener> {
    DirBuilder::new().recursive(true).mode(0o755).create(DIRECTORY)?;
    let directory = fs::File::open(DIRECTORY)?;
    directory.set_permissions(Permissions::from_mode(0o755))?;
    // A socket that another daemon has bound, but does not listen on yet, would look stale.
    directory.lock()?;
    for entry in fs::read_dir(DIRECTORY)? {
        let entry = entry?;
        let is_stale =
            || socket::connect(&entry.path()).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) && is_stale() {
            fs::remove_file(entry.path())?;
        }
    }
    Listener::shared(&path(source))
}
