//! A client process that works in its own directory until it is stopped or a call fails, and keeps a journal on the
//! host file system.
//!
//! All calls are relative to descriptors, so the client keeps working on a detached mount.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags};

use crate::storm::journal::{Action, Content, ExitReason, Files, Journal};
use nexus_harness::failure::{Check, Stop, fail};
use nexus_harness::random::Random;

/// The number of descriptors that a [`Workload::Holds`] client keeps open.
const HELD: usize = 300;
/// The most files that a client has at once.
const MOST_FILES: usize = 12;

/// A client's workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    /// Mostly small files, and some large ones.
    Plain,
    /// Only small files, for crowded rounds.
    Small,
    /// Keeps many files open, including those that it unlinks.
    Holds,
}

/// A client's arguments.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientArgs {
    /// The mount point.
    pub point: PathBuf,
    /// The mount's device number, so that the client never works in the directory underneath.
    pub device: u64,
    /// The name of the client's directory.
    pub dir: String,
    /// The path of its journal.
    pub journal: PathBuf,
    /// The client stops once this file exists.
    pub stop: PathBuf,
    /// The seed of all its choices.
    pub seed: u64,
    /// Its workload.
    pub workload: Workload,
}

impl ClientArgs {
    /// Formats the arguments for a command line.
    pub fn to_strings(&self) -> Vec<String> {
        let path = |path: &PathBuf| path.to_string_lossy().into_owned();
        let workload = match self.workload {
            Workload::Plain => "plain",
            Workload::Small => "small",
            Workload::Holds => "holds",
        };
        vec![
            path(&self.point),
            self.device.to_string(),
            self.dir.clone(),
            path(&self.journal),
            path(&self.stop),
            self.seed.to_string(),
            workload.to_owned(),
        ]
    }

    /// Parses the arguments from a command line.
    pub fn parse(to_strings: &[String]) -> Check<ClientArgs> {
        let [point, device, dir, journal, stop, seed, workload] = to_strings else {
            fail!("a storm client takes seven arguments")
        };
        Ok(ClientArgs {
            point: point.into(),
            device: device.parse()?,
            dir: dir.clone(),
            journal: journal.into(),
            stop: stop.into(),
            seed: seed.parse()?,
            workload: match workload.as_str() {
                "plain" => Workload::Plain,
                "small" => Workload::Small,
                "holds" => Workload::Holds,
                _ => fail!("unknown workload {workload}"),
            },
        })
    }
}

/// Why a client exits.
enum End {
    Failed(io::Error),
    Wrong(String),
    /// The mount was gone before the client started.
    Late,
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> End {
        End::Failed(error)
    }
}

impl From<rustix::io::Errno> for End {
    fn from(errno: rustix::io::Errno) -> End {
        End::Failed(errno.into())
    }
}

type Step<T = ()> = Result<T, End>;

struct Client {
    root: OwnedFd,
    journal: File,
    random: Random,
    files: Files,
    held: Vec<(File, Content)>,
    workload: Workload,
    next: u64,
    doing: String,
}

/// Works until it has to stop, and writes the reason to the journal.
pub fn run(args: &ClientArgs) -> Check {
    let mut journal = OpenOptions::new().create(true).append(true).open(&args.journal)?;
    let last = match begin(args, journal.try_clone()?) {
        Ok(mut client) => loop {
            if args.stop.exists() {
                break ExitReason::Stopped;
            }
            match client.step() {
                Ok(()) => {}
                Err(End::Failed(error)) => break ExitReason::Error(error.raw_os_error().unwrap_or(0), client.doing),
                Err(End::Wrong(what)) => break ExitReason::Wrong(format!("{}: {what}", client.doing)),
                Err(End::Late) => break ExitReason::Stopped,
            }
        },
        Err(End::Failed(error)) => ExitReason::Error(error.raw_os_error().unwrap_or(0), "begin".to_owned()),
        Err(End::Wrong(what)) => ExitReason::Wrong(what),
        Err(End::Late) => ExitReason::Stopped,
    };
    journal.write_all(Journal::ends(&last).as_bytes())?;
    Ok(())
}

fn begin(args: &ClientArgs, mut journal: File) -> Step<Client> {
    let point = rustix::fs::open(&args.point, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    if rustix::fs::fstat(&point)?.st_dev != args.device {
        return Err(End::Late);
    }
    journal.write_all(Journal::begins(&Action::Begin).as_bytes())?;
    rustix::fs::mkdirat(&point, &*args.dir, Mode::from_raw_mode(0o755))?;
    journal.write_all(Journal::DONE.as_bytes())?;
    let root = rustix::fs::openat(&point, &*args.dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(Client {
        root,
        journal,
        random: Random::new(args.seed),
        files: Files::new(),
        held: Vec::new(),
        workload: args.workload,
        next: 0,
        doing: String::new(),
    })
}

impl Client {
    fn step(&mut self) -> Step {
        match self.random.weighted([10, 5, 2, 3, 5, 4, 8, 5, 3, 6, 3]) {
            0 => self.create(),
            1 => self.append(),
            2 => self.cut(),
            3 => self.map(),
            4 => self.rename(),
            5 => self.unlink(),
            6 => self.read(),
            7 => self.list(),
            8 => self.sync(),
            9 => self.look(),
            _ => self.use_held(),
        }
    }

    /// Performs `action`, with a journal entry before and after.
    fn act(&mut self, action: Action, how: impl FnOnce(&mut Client) -> Step) -> Step {
        self.doing = action.to_string();
        self.journal.write_all(Journal::begins(&action).as_bytes())?;
        how(self)?;
        self.journal.write_all(Journal::DONE.as_bytes())?;
        action.apply(&mut self.files);
        Ok(())
    }

    fn a_file(&mut self) -> Option<(String, Content)> {
        let count = self.files.len() as u64;
        let at = self.random.below(count) as usize;
        self.files.iter().nth(at).map(|(name, content)| (name.clone(), *content))
    }

    fn new_name(&mut self) -> String {
        self.next += 1;
        format!("f{}", self.next)
    }

    fn some_bytes(&mut self) -> usize {
        match (self.workload, self.random.below(20)) {
            (Workload::Plain, 0) => self.random.below(2 << 20) as usize,
            (Workload::Plain, 1..4) => self.random.below(200_000) as usize,
            _ => self.random.below(9000) as usize,
        }
    }

    fn open(&self, name: &str, flags: OFlags) -> Step<File> {
        let file = rustix::fs::openat(&self.root, name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o644))?;
        Ok(file.into())
    }

    fn create(&mut self) -> Step {
        if self.files.len() >= MOST_FILES {
            return self.unlink();
        }
        let (name, content) = (self.new_name(), Content { seed: self.random.next_u64(), len: self.some_bytes() });
        let (action, synced) = (Action::Create(name.clone(), content), self.random.one_in(4));
        self.act(action, |client| {
            let file = client.open(&name, OFlags::CREATE | OFlags::EXCL | OFlags::RDWR)?;
            client.write_pieces(&file, &content.bytes(), 0)?;
            if synced {
                file.sync_all()?;
            }
            if client.workload == Workload::Holds {
                client.hold(file, content);
            }
            Ok(())
        })
    }

    fn write_pieces(&mut self, file: &File, bytes: &[u8], from: usize) -> Step {
        let mut at = from;
        while at < bytes.len() {
            let piece = 1 + self.random.below(bytes.len() as u64) as usize;
            let end = (at + piece).min(bytes.len());
            file.write_all_at(bytes.get(at..end).unwrap_or_default(), at as u64)?;
            at = end;
        }
        Ok(())
    }

    fn hold(&mut self, file: File, content: Content) {
        if self.held.len() >= HELD {
            let at = self.random.below(HELD as u64) as usize;
            self.held.swap_remove(at);
        }
        self.held.push((file, content));
    }

    fn append(&mut self) -> Step {
        let Some((name, content)) = self.a_file() else { return Ok(()) };
        let longer = Content { len: content.len + 1 + self.some_bytes(), ..content };
        self.forget_held(content);
        self.act(Action::Append(name.clone(), longer.len), |client| {
            let file = client.open(&name, OFlags::WRONLY)?;
            client.write_pieces(&file, &longer.bytes(), content.len)
        })
    }

    fn cut(&mut self) -> Step {
        let Some((name, content)) = self.a_file() else { return Ok(()) };
        let len = self.random.below(content.len as u64 + 1) as usize;
        self.forget_held(content);
        self.act(Action::Cut(name.clone(), len), |client| {
            Ok(client.open(&name, OFlags::WRONLY)?.set_len(len as u64)?)
        })
    }

    fn map(&mut self) -> Step {
        let Some((name, content)) = self.a_file().filter(|(_, content)| content.len > 0) else { return Ok(()) };
        let other = Content { seed: self.random.next_u64(), ..content };
        self.forget_held(content);
        self.act(Action::Map(name.clone(), other.seed), |client| {
            let file = client.open(&name, OFlags::RDWR)?;
            write_through_map(&file, &other.bytes())
        })
    }

    /// Stops verifying open files whose content is about to change.
    fn forget_held(&mut self, content: Content) {
        self.held.retain(|(_, held)| held.seed != content.seed);
    }

    fn rename(&mut self) -> Step {
        let Some((from, _)) = self.a_file() else { return Ok(()) };
        let to = match self.a_file() {
            Some((other, _)) if other != from && self.random.one_in(3) => other,
            _ => self.new_name(),
        };
        self.act(Action::Rename(from.clone(), to.clone()), |client| {
            Ok(rustix::fs::renameat(&client.root, &*from, &client.root, &*to)?)
        })
    }

    fn unlink(&mut self) -> Step {
        let Some((name, content)) = self.a_file() else { return Ok(()) };
        if self.workload == Workload::Holds {
            self.doing = format!("open {name} before unlinking it");
            let file = self.open(&name, OFlags::RDONLY)?;
            self.hold(file, content);
        }
        self.act(Action::Unlink(name.clone()), |client| {
            Ok(rustix::fs::unlinkat(&client.root, &*name, AtFlags::empty())?)
        })
    }

    fn read(&mut self) -> Step {
        let Some((name, content)) = self.a_file() else { return Ok(()) };
        self.doing = format!("read {name}");
        let file = self.open(&name, OFlags::RDONLY)?;
        compare(&file, content)
    }

    fn list(&mut self) -> Step {
        self.doing = "list".to_owned();
        let mut names = Vec::new();
        for entry in Dir::read_from(self.root.as_fd())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." {
                names.push(name);
            }
        }
        names.sort();
        let expected: Vec<String> = self.files.keys().cloned().collect();
        if names != expected {
            return Err(End::Wrong(format!("{names:?}, expected {expected:?}")));
        }
        Ok(())
    }

    fn sync(&mut self) -> Step {
        let Some((name, _)) = self.a_file() else { return Ok(()) };
        if self.random.one_in(4) {
            self.doing = "fsync the directory".to_owned();
            return Ok(rustix::fs::fsync(&self.root)?);
        }
        self.doing = format!("fsync {name}");
        Ok(self.open(&name, OFlags::RDONLY)?.sync_data()?)
    }

    fn look(&mut self) -> Step {
        let Some((name, content)) = self.a_file() else { return Ok(()) };
        self.doing = format!("stat {name}");
        let size = rustix::fs::statat(&self.root, &*name, AtFlags::SYMLINK_NOFOLLOW)?.st_size;
        if size != content.len as i64 {
            return Err(End::Wrong(format!("{size} bytes, but {} were written", content.len)));
        }
        self.doing = "stat a missing name".to_owned();
        match rustix::fs::statat(&self.root, "nobody", AtFlags::SYMLINK_NOFOLLOW) {
            Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
            Ok(_) => Err(End::Wrong("it exists".to_owned())),
        }
    }

    fn use_held(&mut self) -> Step {
        let count = self.held.len() as u64;
        let at = self.random.below(count) as usize;
        self.doing = "read a file that was kept open".to_owned();
        match self.held.get(at) {
            Some((file, content)) => compare(file, *content),
            None => Ok(()),
        }
    }
}

fn compare(file: &File, content: Content) -> Step {
    let wanted = content.bytes();
    let mut bytes = vec![0; wanted.len() + 1];
    let mut len = 0;
    while let Some(room) = bytes.get_mut(len..).filter(|room| !room.is_empty()) {
        match file.read_at(room, len as u64)? {
            0 => break,
            count => len += count,
        }
    }
    if bytes.get(..len) != Some(&wanted) {
        return Err(End::Wrong(format!("{len} bytes read, {} expected, or the content differs", wanted.len())));
    }
    Ok(())
}

/// If the mount fails, this raises SIGBUS, which ends the process.
#[allow(unsafe_code, reason = "a file mapping has no safe wrapper")]
fn write_through_map(file: &File, bytes: &[u8]) -> Step {
    let flags = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: a new mapping at an address that Linux chooses overlaps no existing memory.
    let start = unsafe { rustix::mm::mmap(std::ptr::null_mut(), bytes.len(), flags, MapFlags::SHARED, file, 0)? };
    // SAFETY: the mapping is `bytes.len()` long, and no other process writes to this client's files.
    unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), start.cast(), bytes.len()) };
    // SAFETY: the range is still mapped.
    let synced = unsafe { rustix::mm::msync(start, bytes.len(), MsyncFlags::SYNC) };
    // SAFETY: the range was mapped above, and is not used afterwards.
    unsafe { rustix::mm::munmap(start, bytes.len())? };
    Ok(synced?)
}

/// The entry point of a client process, given its command-line arguments.
pub fn main(to_strings: &[String]) -> Check {
    let args = ClientArgs::parse(to_strings)?;
    match fs::metadata(&args.journal) {
        Ok(_) => Err(Stop::Failed("the journal already exists".to_owned())),
        Err(_) => run(&args),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_round_trip_through_a_command_line() {
        for workload in [Workload::Plain, Workload::Small, Workload::Holds] {
            let args = ClientArgs {
                point: "/mnt/x".into(),
                device: 42,
                dir: "c1".into(),
                journal: "/tmp/j".into(),
                stop: "/tmp/s".into(),
                seed: 7,
                workload,
            };
            assert_eq!(ClientArgs::parse(&args.to_strings()), Ok(args));
        }
        assert!(ClientArgs::parse(&[]).is_err());
    }
}
