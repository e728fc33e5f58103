//! [`Ledger`]: the supervisor's list of its daemon's mounts.

use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::{Message, MountRecord, Shown, receive, send};
use nexus_control::RawPath;
use nexus_server::mountinfo as table;

/// Follows the mounts of one daemon after another. Dropping it lets the connections that it holds die.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Oldest first.
    mounts: Arc<Mutex<Vec<Listed>>>,
    /// The socket to the current daemon, and the thread that serves it.
    listener: Option<(UnixStream, JoinHandle<()>)>,
}

struct Listed {
    record: MountRecord,
    connection: Option<OwnedFd>,
    /// It was there at a crash, and is not back yet. It may have been detached with the mount around it.
    is_pending: bool,
}

impl Ledger {
    /// Returns the standard input for the next daemon.
    pub(crate) fn connect(&mut self) -> io::Result<OwnedFd> {
        let (ours, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let ours = UnixStream::from(ours);
        let socket = ours.try_clone()?;
        let mounts = self.mounts.clone();
        let thread = std::thread::Builder::new().name("ledger".into()).spawn(move || serve(&socket, &mounts))?;
        self.listener = Some((ours, thread));
        Ok(theirs)
    }

    /// Reads the last messages of a daemon that has exited, and keeps the mounts that it has left behind and that nobody
    /// has unmounted since.
    pub(crate) fn update(&mut self) {
        if let Some((socket, thread)) = self.listener.take() {
            let _ = socket.shutdown(Shutdown::Both);
            // A panic of the thread has been logged, and the list is valid as far as it got.
            let _ = thread.join();
        }
        let table = table::mounts().unwrap_or_default();
        let mut kept: Vec<Listed> = Vec::new();
        let mut mounts = self.mounts.lock();
        for mut listed in mounts.drain(..) {
            match listed.record.find_in(&table) {
                // Renaming a directory moves the mounts below it.
                Some(entry) => listed.record.target = RawPath(entry.target.clone()),
                None if listed.is_pending && kept.iter().any(|outer| listed.record.is_inside(&outer.record)) => {}
                None => continue,
            }
            listed.is_pending = true;
            kept.push(listed);
        }
        *mounts = kept;
    }

    /// The mounts, oldest first.
    pub(crate) fn records(&self) -> Vec<MountRecord> {
        self.mounts.lock().iter().map(|listed| listed.record.clone()).collect()
    }

    /// The oldest mount that a daemon can start with.
    pub(crate) fn first(&self) -> Option<MountRecord> {
        self.records().into_iter().find(|record| record.shown == Shown::Volume)
    }

    /// Lets the connection of a mount die.
    pub(crate) fn release(&self, device: (u32, u32)) {
        for listed in self.mounts.lock().iter_mut().filter(|listed| listed.record.device == device) {
            listed.connection = None;
        }
    }
}

/// Tells a daemon the mounts of its predecessor, and then follows its own.
fn serve(socket: &UnixStream, mounts: &Mutex<Vec<Listed>>) {
    while let Some((message, connection)) = receive(socket) {
        let mut mounts = mounts.lock();
        match message {
            Message::Hello => {
                // These fail only if the daemon is gone.
                for listed in mounts.iter() {
                    let _ = send(socket, &Message::Mounted(listed.record.clone()), listed.connection.as_ref());
                }
                let _ = send(socket, &Message::Done, None);
            }
            Message::Mounted(record) => {
                let replaced = mounts.iter_mut().find(|old| old.is_pending && old.record.target == record.target);
                let new = Listed { record, connection, is_pending: false };
                match replaced {
                    Some(old) => *old = new,
                    None => mounts.push(new),
                }
            }
            Message::Remounted { device, options } => {
                if let Some(listed) = mounts.iter_mut().rfind(|listed| listed.is_live(device)) {
                    listed.record.options = with_remount(&listed.record.options, &options);
                }
            }
            Message::Unmounted { device } => {
                // Linux may have given the number to a newer mount already.
                if let Some(oldest) = mounts.iter().position(|listed| listed.is_live(device)) {
                    mounts.remove(oldest);
                }
            }
            Message::Done => {
                for listed in mounts.iter_mut().filter(|listed| listed.is_pending) {
                    listed.connection = None;
                    listed.is_pending = false;
                }
            }
        }
    }
}

impl Listed {
    fn is_live(&self, device: (u32, u32)) -> bool {
        !self.is_pending && self.record.device == device
    }
}

/// Appends the options of a remount, which override earlier ones. Repeating a remount does not make the list grow.
fn with_remount(options: &str, remount: &str) -> String {
    let change: Vec<&str> = remount.split(',').filter(|word| !word.is_empty() && word.trim() != "remount").collect();
    let change = format!(",{}", change.join(","));
    let kept = format!(",{options},").replace(&format!("{change},"), ",");
    format!("{}{change}", kept.trim_end_matches(',')).trim_matches(',').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_remount_comes_last_and_once() {
        assert_eq!(with_remount("", "remount,ro"), "ro");
        assert_eq!(with_remount("root_only", "remount"), "root_only");
        let remounts = ["remount,ro", "rw,remount", "remount,ro"];
        let options = remounts.iter().fold("root_only".to_owned(), |options, remount| with_remount(&options, remount));
        assert_eq!(options, "root_only,rw,ro");
    }
}
