//! [`Opener`]: the process that opened a file.
//!
//! Linux sends FLUSH for every descriptor that is closed, including duplicated and inherited ones. Only `/proc` shows
//! which close ends the writing.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use nexus_kernel::FileId;
use serde::{Deserialize, Serialize};

/// Programs that pass O_EXCL for each file they write, and do not use it as a lock.
const COPY_TOOLS: [&str; 8] = ["cp", "mv", "install", "rsync", "tar", "bsdtar", "cpio", "sed"];
/// How long the descriptors of a process are searched.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A process.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Opener {
    /// 0 if it is outside the daemon's pid namespace.
    pid: u32,
    /// Whether it is one of the usual tools that copy files.
    pub is_copy_tool: bool,
}

impl Opener {
    /// The process that `thread` belongs to.
    pub(crate) fn of(thread: u32) -> Opener {
        let status = fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
        let pid = field(&status, "Tgid:").and_then(|pid| pid.parse().ok()).unwrap_or(thread);
        Opener { pid, is_copy_tool: field(&status, "Name:").is_some_and(|name| COPY_TOOLS.contains(&name)) }
    }

    /// Whether `thread` is one of its threads.
    pub(crate) fn has_thread(&self, thread: u32) -> bool {
        thread != 0 && (thread == self.pid || Path::new(&format!("/proc/{}/task/{thread}", self.pid)).exists())
    }
}

/// Whether `thread` still has a writable descriptor for the file with this name and inode number. Ignores the high 16
/// bits of `st_ino`, which the mount table sets. If its descriptors cannot be seen, as without
/// `CAP_SYS_PTRACE`, it may have one, so the upload waits for the release.
pub(crate) fn has_descriptor(thread: u32, name: String, ino: u64) -> bool {
    let is_match = move |entry: fs::DirEntry| {
        match fs::read_link(entry.path()) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Some(true),
            target => target.ok().filter(|target| target.ends_with(&name))?,
        };
        let info = fs::read_to_string(format!("/proc/{thread}/fdinfo/{}", entry.file_name().to_str()?)).ok()?;
        let flags = u32::from_str_radix(field(&info, "flags:")?, 8).ok()?;
        Some(flags & 3 != 0 && FileId(field(&info, "ino:")?.parse().ok()?).ino().0 == ino)
    };
    let search = move || match fs::read_dir(format!("/proc/{thread}/fd")) {
        Ok(entries) => entries.flatten().filter_map(is_match).any(|found| found),
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    };
    // A process that closes files during exec(2) can hold a lock that the search needs, until the close returns.
    let (sender, result) = mpsc::channel();
    let spawned = std::thread::Builder::new().name("nexus-opener".into()).spawn(move || sender.send(search()));
    spawned.is_ok() && result.recv_timeout(SEARCH_TIMEOUT).unwrap_or(false)
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|client| client.strip_prefix(name)).map(str::trim)
}
