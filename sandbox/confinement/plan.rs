//! Decides what the sandbox has at each path. It reads the host's file system, and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Access, FileType};
use rustix::io::Errno;

use crate::channel::Grant;
use crate::error::{Context, Error};
use crate::mount_table::{MountTable, file_type};
use crate::network::HostNetwork;
use crate::resolve::resolve_existing;
use crate::user::may_access;
use crate::{Bind, FileCopy, Overlay, Sandbox, User, resolve, transfer};

const DEVICES: [&str; 6] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"];
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/ptmx", "pts/ptmx"),
];
/// Files in /proc that tell uid 0 about the kernel's memory or other processes, even without capabilities.
const MASKED_IN_PROC: [&str; 12] = [
    "kcore",
    "key-users",
    "keys",
    "kmsg",
    "kpagecgroup",
    "kpagecount",
    "kpageflags",
    "latency_stats",
    "sched_debug",
    "slabinfo",
    "timer_list",
    "vmallocinfo",
];
/// File systems that expose other processes or the kernel's state, wherever the host has mounted them.
const HIDDEN_FS_TYPES: [&str; 7] = ["proc", "mqueue", "debugfs", "tracefs", "bpf", "pstore", "efivarfs"];
/// A larger directory is not split, because each entry costs a mount.
const MAX_SPLIT_ENTRIES: usize = 256;
/// The same limit for a directory that has to be split, because it lacks a mount point.
const MAX_EXTENDED_ENTRIES: usize = 8192;

/// What the sandbox has at one path, and beneath it unless a deeper step says otherwise.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Step {
    /// The host's file or tree at `source`.
    Host {
        source: PathBuf,
        writable: bool,
    },
    /// An empty, writable directory in memory.
    Private {
        mode: u32,
    },
    /// An empty, read-only directory.
    EmptyDir,
    /// An empty, read-only file.
    EmptyFile,
    /// A file in memory. It is read-only unless it is in a `Private` directory.
    File(Vec<u8>),
    /// A plain directory inside an `EmptyDir`.
    Dir,
    Link(PathBuf),
    Proc {
        writable: bool,
    },
    Pts,
    /// The mount point of the FUSE mount.
    Fuse,
    /// The mount point of [`Sandbox::part_of_fuse`], which is empty until then.
    PartOfFuse,
}

impl Step {
    pub(crate) fn host(path: &Path, writable: bool) -> Step {
        Step::Host { source: path.to_owned(), writable }
    }

    /// Whether the sandbox owns this directory, and so may create mount points in it.
    pub(crate) fn is_own_dir(&self) -> bool {
        matches!(self, Step::Private { .. } | Step::EmptyDir | Step::Dir | Step::PartOfFuse)
    }
}

/// What a command finds at a path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Shown {
    /// The host's files, which it cannot change.
    ReadOnly,
    /// The host's files at this path, which it can change.
    Writable(PathBuf),
    /// A directory in memory, which ends with the sandbox.
    Private,
    /// A file in memory.
    Copy,
    /// Nothing of the host's.
    Hidden,
    /// The FUSE mount.
    View,
}

/// The sandbox's file system.
#[derive(Default)]
pub(crate) struct Plan {
    /// By canonical path, so that parents come first.
    pub steps: BTreeMap<PathBuf, Step>,
    /// Mounts that the sandbox should hold no copy of. A copy keeps a file system alive after the host unmounts it.
    pub released: BTreeSet<PathBuf>,
    /// The candidates for the working directory that are shown.
    pub working_dirs: Vec<PathBuf>,
    /// What is mounted on top of the FUSE mount.
    pub on_fuse: Vec<Bind>,
    /// The host's executables that are mounted at further paths.
    pub programs: Vec<Bind>,
    /// The layers of the directories that are shown copy-on-write.
    pub layers: BTreeMap<PathBuf, PathBuf>,
    /// The regular files that are granted by themselves.
    pub followed: BTreeMap<PathBuf, Grant>,
    /// The `Private` directory that is not in memory.
    stored_home: Option<Bind>,
    hidden: BTreeSet<PathBuf>,
    /// The symbolic links that lead to what is shown.
    links: Vec<(PathBuf, PathBuf)>,
}

impl Plan {
    /// `can_unmount` tells whether inherited mounts can be unmounted. In a user namespace they cannot.
    pub(crate) fn new(
        sandbox: &Sandbox,
        network: &HostNetwork,
        table: &MountTable,
        can_unmount: bool,
    ) -> Result<Plan, Error> {
        let mut plan = Plan::default();
        plan.find_hidden(sandbox, table)?;
        plan.add_system(sandbox.is_nested);
        for home in &sandbox.homes {
            plan.add_home(home, table)?;
        }
        if let (Some(source), Some(home)) = (&sandbox.home_source, sandbox.homes.first()) {
            plan.stored_home =
                Some(Bind { source: resolve_existing(source).path, target: resolve_existing(home).path });
        }
        plan.add_covers(sandbox, table)?;
        for (paths, writable) in [(&sandbox.read, false), (&sandbox.write, true)] {
            paths.iter().try_for_each(|path| plan.show(path, writable))?;
        }
        sandbox.read_if_present.iter().for_each(|path| plan.show_if_present(path));
        sandbox.binds.iter().for_each(|bind| plan.add_bind(bind, sandbox));
        plan.add_overlays(sandbox);
        for path in plan.hidden.clone() {
            plan.mask(&path)?;
        }
        for socket in &network.sockets {
            plan.mask_socket(socket, table)?;
        }
        sandbox.copies.iter().chain(&network.settings).for_each(|copy| plan.add_copy(copy));
        let is_shown = |dir: &&PathBuf| {
            matches!(plan.step_at(dir), Some(Step::Host { .. }))
                || sandbox.fuse.as_ref().is_some_and(|fuse| dir.starts_with(&fuse.target))
        };
        plan.working_dirs = sandbox.working_dirs.iter().filter(is_shown).cloned().collect();
        plan.add_links();
        if !can_unmount {
            plan.split(Path::new("/"));
            plan.released.clear();
        }
        let transfer = sandbox.detached.as_ref().and_then(|detached| detached.transfer_program.clone());
        let transfer = transfer.map(|source| Bind { source, target: transfer::PATH.into() });
        for program in sandbox.programs.iter().chain(&transfer) {
            plan.add_own_mount(&program.target, Step::EmptyFile, sandbox.user.as_ref())?;
            plan.programs.push(program.clone());
        }
        for file in &sandbox.added_files {
            // A linked directory keeps its other files.
            let (Some(dir), Some(name)) = (file.path.parent(), file.path.file_name()) else { continue };
            let path = resolve_existing(dir).path.join(name);
            plan.add_own_mount(&path, Step::File(file.content.clone()), sandbox.user.as_ref())?;
        }
        if let Some(status) = &sandbox.status
            && let Some(dir) = status.path.parent()
        {
            plan.add_own_mount(dir, Step::EmptyDir, sandbox.user.as_ref())?;
            plan.steps.insert(status.path.clone(), Step::File(status.content.clone()));
        }
        if let Some(files) = &sandbox.files {
            plan.add_own_mount(&files.dir, Step::EmptyDir, sandbox.user.as_ref())?;
        }
        if let Some(fuse) = &sandbox.fuse {
            if let Some(files) = sandbox.files.as_ref().filter(|files| files.dir.starts_with(&fuse.target)) {
                return Err(Error::path(&fuse.target, format_args!("it would cover {}", files.dir.display())));
            }
            // It comes first, because the whole may be mounted below it.
            if let Some(part) = &sandbox.part_of_fuse {
                plan.add_own_mount(&part.target, Step::PartOfFuse, sandbox.user.as_ref())?;
            }
            plan.add_own_mount(&fuse.target, Step::Fuse, sandbox.user.as_ref())?;
        }
        plan.find_followed(sandbox);
        Ok(plan)
    }

    fn find_followed(&mut self, sandbox: &Sandbox) {
        let granted = sandbox.read.iter().chain(&sandbox.write).chain(&sandbox.read_if_present);
        for path in granted.filter_map(|path| Some(resolve(path).ok()?.path)) {
            let Some(&Step::Host { writable, .. }) = self.steps.get(&path) else { continue };
            if self.steps.get(&path) != Some(&Step::host(&path, writable))
                || file_type(&path) != Ok(FileType::RegularFile)
            {
                continue;
            }
            let has_right_above = sandbox.is_nested || self.writable().any(|dir| dir != path && path.starts_with(dir));
            let grant = match (writable, has_right_above) {
                (false, _) => Grant::Read,
                (true, true) => Grant::Write,
                (true, false) => Grant::WriteFirstFile,
            };
            self.followed.insert(path, grant);
        }
    }

    /// The steps that a user needs to know of.
    pub(crate) fn explain(&self) -> BTreeMap<PathBuf, Shown> {
        let shown = |step: &Step| match step {
            Step::Host { writable: false, .. } => Some(Shown::ReadOnly),
            Step::Host { source, .. } => Some(Shown::Writable(source.clone())),
            Step::Private { .. } => Some(Shown::Private),
            Step::EmptyDir | Step::EmptyFile => Some(Shown::Hidden),
            Step::File(_) => Some(Shown::Copy),
            Step::Fuse | Step::PartOfFuse => Some(Shown::View),
            Step::Dir | Step::Link(_) | Step::Proc { .. } | Step::Pts => None,
        };
        let steps = self.steps.iter().filter(|(path, _)| !path.starts_with("/dev") && !path.starts_with("/proc"));
        let on_fuse = self.on_fuse.iter().map(|bind| (bind.target.clone(), Shown::Writable(bind.source.clone())));
        let overlay = |dir: &Path| Some(Shown::Writable(self.layer_at(dir)?.join(Overlay::UPPER)));
        steps
            .filter_map(|(path, step)| {
                Some((path.clone(), overlay(path).or(shown(self.storage_of(path).as_ref().unwrap_or(step)))?))
            })
            .chain(on_fuse)
            .collect()
    }

    /// The layer of the overlay at `dir`, unless a later step has replaced that.
    pub(crate) fn layer_at(&self, dir: &Path) -> Option<&PathBuf> {
        if matches!(self.steps.get(dir)?, Step::Host { .. }) { self.layers.get(dir) } else { None }
    }

    /// What is mounted in place of the `Private` step at `path`, if that is not in memory.
    pub(crate) fn storage_of(&self, path: &Path) -> Option<Step> {
        let home = self.stored_home.as_ref().filter(|home| home.target == path)?;
        let is_private = matches!(self.steps.get(path), Some(Step::Private { .. }));
        is_private.then(|| Step::Host { source: home.source.clone(), writable: true })
    }

    /// The step that decides about `path`: its own, or its nearest ancestor's.
    pub(crate) fn step_at(&self, path: &Path) -> Option<&Step> {
        path.ancestors().find_map(|path| self.steps.get(path))
    }

    /// The paths beneath which the command may write.
    pub(crate) fn writable(&self) -> impl Iterator<Item = &Path> {
        let is_writable = |step: &Step| {
            matches!(
                step,
                Step::Host { writable: true, .. } | Step::Private { .. } | Step::Pts | Step::Fuse | Step::PartOfFuse
            )
        };
        self.steps
            .iter()
            .filter(move |(path, step)| is_writable(step) || self.layer_at(path).is_some())
            .map(|(path, _)| path.as_path())
    }

    fn find_hidden(&mut self, sandbox: &Sandbox, table: &MountTable) -> Result<(), Error> {
        self.released = sandbox.hide_fs_types.iter().flat_map(|fs_type| table.of_type(fs_type)).collect();
        self.hidden.extend(self.released.iter().cloned());
        self.hidden.extend(HIDDEN_FS_TYPES.iter().flat_map(|fs_type| table.of_type(fs_type)));
        for path in &sandbox.hide {
            let Some(resolved) = if_reachable(resolve(path), path)? else { continue };
            // Settings often name /dev/null to mean that there is no such file.
            if DEVICES.iter().any(|device| resolved.path == Path::new(device)) {
                continue;
            }
            for part in table.beneath(&resolved.path).chain([resolved.path.as_path()]) {
                self.hidden.extend(table.aliases(part));
            }
            self.hidden.insert(resolved.path);
        }
        Ok(())
    }

    fn add_system(&mut self, is_nested: bool) {
        let mut add = |path: &str, step| self.steps.insert(path.into(), step);
        add("/", Step::host(Path::new("/"), false));
        add("/proc", Step::Proc { writable: is_nested });
        // Linux mounts a further /proc only where no part of this one is covered.
        for name in MASKED_IN_PROC.iter().filter(|_| !is_nested) {
            add(&format!("/proc/{name}"), Step::EmptyFile);
        }
        add("/dev", Step::EmptyDir);
        add("/dev/pts", Step::Pts);
        add("/dev/shm", Step::Private { mode: 0o1777 });
        for device in DEVICES {
            add(device, Step::host(Path::new(device), true));
        }
        for (link, content) in DEVICE_LINKS {
            add(link, Step::Link(content.into()));
        }
        // The terminal is not in the new /dev/pts, and ttyname(3) needs to find it somewhere in /dev.
        let streams = crate::restrict::standard_streams();
        if let Some(source) = streams.into_iter().find_map(|fd| nix::unistd::ttyname(fd).ok()) {
            add("/dev/console", Step::Host { source, writable: true });
        }
        for (dir, mode) in [("/tmp", 0o1777), ("/run", 0o755)] {
            if let Ok(resolved) = resolve(Path::new(dir)) {
                self.steps.insert(resolved.path, Step::Private { mode });
            }
        }
    }

    fn add_home(&mut self, home: &Path, table: &MountTable) -> Result<(), Error> {
        let Some(resolved) = if_reachable(resolve(home), home)? else { return Ok(()) };
        table.aliases(&resolved.path).iter().try_for_each(|alias| self.mask(alias))?;
        self.steps.insert(resolved.path, Step::Private { mode: 0o700 });
        self.links.extend(resolved.links);
        Ok(())
    }

    pub(crate) fn hidden_ancestor(&self, path: &Path) -> Option<&PathBuf> {
        path.ancestors().find_map(|path| self.hidden.get(path))
    }

    fn show(&mut self, path: &Path, writable: bool) -> Result<(), Error> {
        let resolved = resolve(path).map_err(|error| Error::path(path, error))?;
        if let Some(hidden) = self.hidden_ancestor(&resolved.path) {
            return Err(Error::path(path, format_args!("{} is always out of its reach", hidden.display())));
        }
        self.steps.insert(resolved.path.clone(), Step::host(&resolved.path, writable));
        self.links.extend(resolved.links);
        Ok(())
    }

    fn show_if_present(&mut self, path: &Path) {
        let Ok(resolved) = resolve(path) else { return };
        let is_covered =
            !self.steps.contains_key(&resolved.path) && self.step_at(&resolved.path).is_some_and(Step::is_own_dir);
        if is_covered && self.hidden_ancestor(&resolved.path).is_none() {
            self.steps.insert(resolved.path.clone(), Step::host(&resolved.path, false));
        }
        self.links.extend(resolved.links);
    }

    fn add_bind(&mut self, bind: &Bind, sandbox: &Sandbox) {
        let target = resolve_existing(&bind.target);
        let source = resolve_existing(&bind.source).path;
        self.links.extend(target.links);
        let is_in_own_dir = target.path.parent().and_then(|dir| self.step_at(dir)).is_some_and(Step::is_own_dir);
        if sandbox.fuse.as_ref().is_some_and(|fuse| target.path.starts_with(&fuse.target)) {
            self.on_fuse.push(Bind { source, target: target.path });
        } else if is_in_own_dir || target.path.exists() {
            // What is shown below it would need mount points in the source, which only the same directory has.
            let is_protected = |path: &Path| {
                source == target.path && sandbox.read.iter().any(|read| resolve_existing(read).path == path)
            };
            self.steps.retain(|path, _| !path.starts_with(&target.path) || is_protected(path));
            self.steps.insert(target.path, Step::Host { source, writable: true });
        }
    }

    fn add_copy(&mut self, copy: &FileCopy) {
        let (Some(dir), Some(name)) = (copy.path.parent().map(resolve_existing), copy.path.file_name()) else { return };
        let place = match self.step_at(&dir.path) {
            Some(Step::Private { .. }) => crate::Resolved { path: dir.path.join(name), ..dir },
            _ => resolve_existing(&copy.path),
        };
        let has_place = place.path.is_file() || self.step_at(&place.path).is_some_and(Step::is_own_dir);
        if has_place && self.hidden_ancestor(&place.path).is_none() {
            self.pin_ancestors(&place.path);
            self.links.extend(place.links);
            self.steps.insert(place.path, Step::File(copy.content.clone()));
        }
    }

    fn mask_socket(&mut self, path: &Path, table: &MountTable) -> Result<(), Error> {
        // Looking into a hidden mount could hang.
        let found = self.hidden_ancestor(path).is_none().then(|| resolve(path).ok()).flatten();
        let Some(socket) = found.filter(|found| file_type(&found.path) == Ok(FileType::Socket)) else { return Ok(()) };
        table.aliases(&socket.path).iter().chain([&socket.path]).try_for_each(|path| self.mask(path))
    }

    /// Covers `path` with something empty, if it would be shown otherwise.
    pub(crate) fn mask(&mut self, path: &Path) -> Result<(), Error> {
        if matches!(self.step_at(path), Some(Step::Host { .. }))
            && let Some(file_type) = if_reachable(file_type(path).map_err(io::Error::from), path)?
        {
            self.pin_ancestors(path);
            let step = if file_type == FileType::Directory { Step::EmptyDir } else { Step::EmptyFile };
            self.steps.insert(path.to_owned(), step);
        }
        Ok(())
    }

    /// Makes the writable directories above `path` mount points, which cannot be renamed. Otherwise the command could
    /// move a hidden file to where the next sandbox shows it, and put its own in its place.
    fn pin_ancestors(&mut self, path: &Path) {
        for dir in path.ancestors().skip(1) {
            let shown = dir.ancestors().find_map(|top| self.steps.get_key_value(top));
            if matches!(shown, Some((top, Step::Host { source, writable: true })) if source == top) {
                self.steps.insert(dir.to_owned(), Step::host(dir, true));
            }
        }
    }

    /// Mounts something at `target`, which the command can then reach whatever the host has there and on the way.
    /// No hidden mount is entered, since its server may not answer.
    fn add_own_mount(&mut self, target: &Path, step: Step, user: Option<&User>) -> Result<(), Error> {
        if !target.is_absolute()
            || target.parent().is_none()
            || target.components().any(|it| it == Component::ParentDir)
        {
            return Err(Error::path(target, "a mount point must be an absolute path below /, without .."));
        }
        let allows = |dir: &Path, access| may_access(user, dir, access).context("check the command's rights");
        let way: Vec<_> = target.ancestors().zip(target.ancestors().skip(1)).collect();
        for (dir, parent) in way.into_iter().rev() {
            match self.step_at(dir) {
                Some(Step::Host { .. }) if file_type(dir) == Ok(FileType::Directory) => {
                    if dir == target || allows(dir, Access::EXEC_OK)? {
                        continue;
                    }
                    self.pin_ancestors(dir);
                    self.steps.insert(dir.to_owned(), Step::EmptyDir);
                }
                Some(Step::Host { .. } | Step::Link(_) | Step::EmptyFile | Step::File(_)) => {
                    if let Some(&Step::Host { writable, .. }) = self.step_at(parent) {
                        self.steps.insert(parent.to_owned(), Step::EmptyDir);
                        if allows(parent, Access::READ_OK)? {
                            self.show_entries(parent, writable).map_err(|error| Error::path(target, error))?;
                        }
                    }
                    self.steps.remove(dir);
                }
                _ => {}
            }
        }
        self.steps.retain(|path, _| !path.starts_with(target));
        self.pin_ancestors(target);
        self.steps.insert(target.to_owned(), step);
        Ok(())
    }

    /// Shows the entries that the host has in `dir`, except those that have a step already.
    fn show_entries(&mut self, dir: &Path, writable: bool) -> io::Result<()> {
        for (count, entry) in dir.read_dir()?.enumerate() {
            if count == MAX_EXTENDED_ENTRIES {
                return Err(io::Error::other(format!("{} has too many entries to add one: create it", dir.display())));
            }
            let show = |path: &PathBuf| path.read_link().map_or_else(|_| Step::host(path, writable), Step::Link);
            self.steps.entry(entry?.path()).or_insert_with_key(show);
        }
        Ok(())
    }

    /// Recreates the links that a private directory has covered.
    fn add_links(&mut self) {
        for (link, content) in std::mem::take(&mut self.links) {
            if self.step_at(&link).is_some_and(Step::is_own_dir) && self.hidden_ancestor(&link).is_none() {
                self.steps.entry(link).or_insert(Step::Link(content));
            }
        }
    }

    /// Shows the read-only `dir` entry by entry if a released mount is beneath it. A user namespace can bind a tree
    /// only with all its mounts.
    fn split(&mut self, dir: &Path) {
        let has_released = self.released.iter().any(|mount| mount.starts_with(dir));
        if !has_released || self.steps.get(dir) != Some(&Step::host(dir, false)) {
            return;
        }
        let entries = dir.read_dir().and_then(|entries| entries.take(MAX_SPLIT_ENTRIES + 1).collect());
        let Some(entries) = entries.ok().filter(|entries: &Vec<_>| entries.len() <= MAX_SPLIT_ENTRIES) else { return };
        self.steps.insert(dir.to_owned(), if dir.parent().is_none() { Step::EmptyDir } else { Step::Dir });
        for path in entries.iter().map(std::fs::DirEntry::path) {
            if !self.steps.contains_key(&path) {
                self.steps.insert(path.clone(), path.read_link().map_or_else(|_| Step::host(&path, false), Step::Link));
                self.split(&path);
            }
        }
    }
}

/// Whether an error means that there is nothing at a path that the command could reach.
pub(crate) fn is_unreachable(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS | Errno::NOTCONN))
}

fn if_reachable<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, Error> {
    match result {
        Err(error) if is_unreachable(&error) => Ok(None),
        result => result.map(Some).context(format_args!("hide {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A home directory with a few folders, and a sandbox that hides it.
    fn fixture() -> (tempfile::TempDir, PathBuf, Sandbox) {
        let temp = tempfile::tempdir().unwrap();
        let home = temp.path().canonicalize().unwrap();
        for dir in ["state/data/inner", "dotfiles/tool"] {
            std::fs::create_dir_all(home.join(dir)).unwrap();
        }
        let sandbox = Sandbox { homes: vec![home.clone()], hide: vec![home.join("state/data")], ..Sandbox::default() };
        (temp, home, sandbox)
    }

    fn plan(sandbox: &Sandbox) -> Result<Plan, Error> {
        Plan::new(sandbox, &HostNetwork::default(), &MountTable::read().unwrap(), true)
    }

    #[test]
    fn a_hidden_path_beneath_a_writable_one_is_masked_and_cannot_be_moved() {
        let (_temp, home, mut sandbox) = fixture();
        assert_eq!(plan(&sandbox).unwrap().step_at(&home.join("state/data")), Some(&Step::Private { mode: 0o700 }));
        sandbox.write.push(home.clone());
        let steps = plan(&sandbox).unwrap().steps;
        assert_eq!(steps[&home.join("state/data")], Step::EmptyDir);
        assert_eq!(steps[&home.join("state")], Step::host(&home.join("state"), true));
    }

    #[test]
    fn a_path_inside_a_hidden_one_is_refused_unless_it_is_optional() {
        let (_temp, home, mut sandbox) = fixture();
        let inner = home.join("state/data/inner");
        sandbox.read_if_present.push(inner.clone());
        assert!(!plan(&sandbox).unwrap().steps.contains_key(&inner));
        for path in [inner, "/proc/1".into()] {
            sandbox.read = vec![path];
            assert!(plan(&sandbox).err().unwrap().to_string().ends_with("is always out of its reach"));
        }
    }

    #[test]
    fn a_missing_mount_point_is_made_in_a_copy_of_its_directory() {
        let (_temp, home, mut sandbox) = fixture();
        sandbox.read.push(home.join("dotfiles"));
        let target = home.join("dotfiles/missing/mnt");
        sandbox.fuse = Some(crate::FuseMount { target: target.clone(), fs_type: String::new(), source: String::new() });
        let steps = plan(&sandbox).unwrap().steps;
        assert_eq!((&steps[&home.join("dotfiles")], &steps[&target]), (&Step::EmptyDir, &Step::Fuse));
        assert_eq!(steps[&home.join("dotfiles/tool")], Step::host(&home.join("dotfiles/tool"), false));
    }

    #[test]
    fn the_standard_devices_cannot_be_hidden() {
        let null = Path::new("/dev/null");
        let sandbox = Sandbox { hide: vec![null.to_owned()], ..Sandbox::default() };
        assert_eq!(plan(&sandbox).unwrap().steps[null], Step::host(null, true));
    }

    #[test]
    fn a_covered_link_to_a_shown_path_is_recreated() {
        let (_temp, home, mut sandbox) = fixture();
        std::os::unix::fs::symlink("dotfiles/tool", home.join(".tool")).unwrap();
        sandbox.read_if_present.push(home.join(".tool"));
        let steps = plan(&sandbox).unwrap().steps;
        assert_eq!(steps[&home.join(".tool")], Step::Link("dotfiles/tool".into()));
        assert_eq!(steps[&home.join("dotfiles/tool")], Step::host(&home.join("dotfiles/tool"), false));
    }

    #[test]
    fn only_shown_directories_can_be_the_working_directory() {
        let (_temp, home, mut sandbox) = fixture();
        sandbox.read.push(home.join("state"));
        sandbox.working_dirs = vec![home.clone(), home.join("state/data"), home.join("state"), "/usr".into()];
        assert_eq!(plan(&sandbox).unwrap().working_dirs, [home.join("state"), "/usr".into()]);
    }
}
