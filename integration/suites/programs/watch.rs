//! An inotify watcher sees the changes made on the same mount.

use std::fs;
use std::mem::MaybeUninit;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;

/// Creates, changes, renames and removes files, and checks the watcher's events.
pub fn run(lab: &Lab) -> Check {
    let target = lab.target("inotify")?;
    let dir = target.root().join("watched");
    fs::create_dir(&dir)?;
    let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    let all = WatchFlags::CREATE
        | WatchFlags::CLOSE_WRITE
        | WatchFlags::ATTRIB
        | WatchFlags::MOVE
        | WatchFlags::DELETE
        | WatchFlags::DELETE_SELF;
    inotify::add_watch(&watcher, &dir, all)?;

    fs::write(dir.join("a"), "text")?;
    fs::rename(dir.join("a"), dir.join("b"))?;
    fs::hard_link(dir.join("b"), dir.join("c"))?;
    let mut permissions = fs::metadata(dir.join("b"))?.permissions();
    permissions.set_readonly(true);
    fs::set_permissions(dir.join("b"), permissions)?;
    fs::remove_file(dir.join("c"))?;
    fs::create_dir(dir.join("d"))?;
    fs::rename(dir.join("b"), target.root().join("outside"))?;
    fs::remove_dir(dir.join("d"))?;
    fs::remove_dir(&dir)?;

    let mut buffer = [MaybeUninit::uninit(); 8192];
    let mut reader = inotify::Reader::new(&watcher, &mut buffer);
    let mut events = Vec::new();
    loop {
        match reader.next() {
            Ok(event) => {
                let name = event.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
                events.push((event.events().difference(ReadFlags::ISDIR), name));
            }
            Err(rustix::io::Errno::AGAIN) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let expected = [
        (ReadFlags::CREATE, "a"),
        (ReadFlags::CLOSE_WRITE, "a"),
        (ReadFlags::MOVED_FROM, "a"),
        (ReadFlags::MOVED_TO, "b"),
        (ReadFlags::CREATE, "c"),
        (ReadFlags::ATTRIB, "b"),
        (ReadFlags::DELETE, "c"),
        (ReadFlags::CREATE, "d"),
        (ReadFlags::MOVED_FROM, "b"),
        (ReadFlags::DELETE, "d"),
        (ReadFlags::DELETE_SELF, ""),
    ];
    let mut at = events.iter();
    for (flag, name) in expected {
        ensure!(
            at.any(|(events, event_name)| events.contains(flag) && event_name == name),
            "the event {flag:?} {name:?} is missing or out of order in {events:?}"
        );
    }
    target.finish()
}
