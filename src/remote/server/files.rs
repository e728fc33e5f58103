//! [`Files`]: the handles and references of one session. Dropping it releases them, and with them the session's locks.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use nexus_kernel::vfs::{Handle, OpenFlags, is_attached};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::client_cache::ClientCache;
use super::delegation::Delegation;
use super::outbox::Outbox;
use super::zones::{SavedZones, ZoneMap};
use super::{Export, Fork, Login, Observer, Refusal, WorkspaceExport, WorkspaceRequest};
use crate::Workspace;
use crate::wire::{self, pb};

const ROOT: &RequestContext = &RequestContext::ROOT;

/// An open file, or without flags a directory.
#[derive(Clone, Copy)]
pub(crate) struct Open {
    pub file: FileId,
    pub handle: Handle,
    pub flags: Option<OpenFlags>,
}

pub(crate) struct Files {
    pub zones: ZoneMap,
    pub outbox: Arc<Mutex<Outbox>>,
    /// By the client's number.
    handles: Mutex<HashMap<u64, Open>>,
    pub max_handles: usize,
    /// Keeps the client from naming the lock owners of others.
    owner_key: [u8; 16],
    scope: Scope,
    pub fork: Option<Fork>,
    pub delegation: Option<Delegation>,
    pub observer: Option<Box<dyn Observer>>,
    /// Whether the client has said goodbye.
    has_left: AtomicBool,
    /// The warning that the client has.
    warning: Mutex<Option<String>>,
    pub check: Box<dyn Fn(u64) -> std::result::Result<(), Refusal> + Send + Sync>,
    pub export: Export,
    /// The last field, so its receiver is disconnected once everything else is released.
    pub release_signal: OnceLock<mpsc::Sender<()>>,
}

/// What a client has asked for.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Scope {
    /// A path from the volume's root.
    pub subdir: Vec<u8>,
    pub read_only: bool,
    workspace: Option<Workspace>,
    confinement: Vec<u8>,
    /// Set if the client may ask for a delegation.
    client: Option<[u8; 16]>,
    #[serde(skip)]
    previous_id: Option<[u8; 16]>,
    #[serde(skip)]
    cache: ClientCache,
}

impl Scope {
    pub(super) fn of(hello: &pb::Hello) -> Scope {
        let subdir = if hello.subdir.is_empty() { b"/".to_vec() } else { hello.subdir.to_vec() };
        let pb::Workspace { branch, snapshot, confinement, client, id } = hello.workspace.clone().unwrap_or_default();
        let branch = (!branch.is_empty()).then_some(Workspace::Branch(branch));
        let workspace = (!snapshot.is_empty()).then_some(Workspace::Snapshot(snapshot)).or(branch);
        let client = <[u8; 16]>::try_from(&*client).ok();
        let previous_id = <[u8; 16]>::try_from(&*id).ok();
        Scope {
            subdir,
            read_only: hello.read_only,
            workspace,
            confinement: confinement.to_vec(),
            client,
            previous_id,
            cache: ClientCache::default(),
        }
    }

    /// Returns the files that a client with this scope gets.
    pub(super) fn open(&self, login: &dyn Login) -> std::result::Result<WorkspaceExport, Refusal> {
        let request = WorkspaceRequest {
            workspace: self.workspace.clone(),
            subdir: OsStr::from_bytes(&self.subdir).into(),
            read_only: self.read_only,
            confinement: self.confinement.clone(),
            client: self.client.map(u128::from_be_bytes),
            previous_id: self.previous_id,
            cache: self.cache.clone(),
        };
        let opened = login.export_workspace(&request)?;
        if request.client.is_some() && opened.as_ref().is_none_or(|opened| opened.delegator.is_none()) {
            return Err(Refusal::Denied("only the view of a branch can be delegated".to_owned()));
        }
        let live = || {
            let export = login.export(&request.subdir, self.read_only)?;
            Ok(WorkspaceExport { export, fork: None, delegator: None, check: Box::new(|_| Ok(())) })
        };
        opened.map_or_else(live, Ok)
    }
}

/// The files of a session, for the server that takes over at a restart.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedFiles {
    pub scope: Scope,
    pub handles: Vec<SavedHandle>,
    root: FileId,
    zones: SavedZones,
    references: Vec<(FileId, u64)>,
    moves: u64,
    owner_key: [u8; 16],
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedHandle {
    /// The client's number.
    number: u64,
    pub file: FileId,
    pub handle: Handle,
    /// `None` for a directory.
    pub access: Option<Access>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Access {
    read: bool,
    write: bool,
    append: bool,
}

impl Files {
    pub(super) fn new(
        opened: WorkspaceExport,
        scope: Scope,
        run: [u8; 16],
        hello: &pb::Hello,
        max_handles: usize,
    ) -> Result<Files> {
        let WorkspaceExport { export, fork, delegator, check } = opened;
        let outbox = Arc::new(Mutex::new(Outbox::new(hello.moves)));
        scope.cache.connect(&outbox, delegator.is_some());
        let zones = ZoneMap::new(export.volume.clone(), export.root, run, &hello.zones, outbox.clone());
        let files = Files {
            zones: zones.of_fork(fork.as_ref().map(|fork| fork.id)),
            outbox,
            handles: Mutex::default(),
            max_handles,
            owner_key: super::random().map_err(|error| Error::from_io("start a session", &error))?,
            scope,
            fork,
            delegation: delegator.map(|delegator| Delegation::new(delegator, false)),
            observer: None,
            has_left: AtomicBool::new(false),
            warning: Mutex::default(),
            check,
            export,
            release_signal: OnceLock::new(),
        };
        files.hold(files.export.root, 0).map(|_| files)
    }

    /// Gives the session of a branch its observer, once it has the handles of its predecessor.
    pub(super) fn observed(mut self, login: &dyn Login) -> Files {
        if self.fork.is_some()
            && let Some(observer) =
                login.observer(&self.export, self.scope.client.map(u128::from_be_bytes), self.is_of_run())
        {
            for (number, open) in self.handles.get_mut() {
                if open.flags.is_some_and(|flags| flags.write) {
                    observer.open(*number, &mut || Some(open.file));
                    observer.take_over(open.file);
                }
            }
            *self.warning.get_mut() = observer.warning();
            self.observer = Some(observer);
        }
        if self.warning.get_mut().is_none() {
            *self.warning.get_mut() = login.warning();
        }
        self
    }

    pub(super) fn warning(&self) -> String {
        self.warning.lock().clone().unwrap_or_default()
    }

    /// Tells the client if its warning has changed. One about its branch comes before one about its token.
    pub(super) fn update_warning(&self, login: &dyn Login) {
        let current = self.observer.as_ref().and_then(|observer| observer.warning()).or_else(|| login.warning());
        let previous = std::mem::replace(&mut *self.warning.lock(), current.clone());
        if previous != current {
            self.outbox.lock().amend(|message| message.warning = Some(current.unwrap_or_default()));
        }
    }

    /// Counts all files as finished. A client that leaves in order does not wait for its last releases.
    pub(super) fn note_goodbye(&self) {
        self.has_left.store(true, Ordering::SeqCst);
    }

    /// Whether it shows the live files to a run. Such a client shows all files as its user's, whoever owns them.
    pub(super) fn is_of_live_run(&self) -> bool {
        self.fork.is_none() && !self.scope.confinement.is_empty()
    }

    /// Tells the client to stop answering calls by itself, if it may be doing that.
    pub(super) fn recall(&self) {
        if self.delegation.as_ref().is_some_and(Delegation::is_held) {
            self.outbox.lock().amend(|message| message.recall = true);
        }
    }

    /// Returns the state of a session in which no request is running.
    pub(super) fn save(&self) -> SavedFiles {
        let save = |(number, Open { file, handle, flags }): (&u64, &Open)| SavedHandle {
            number: *number,
            file: *file,
            handle: *handle,
            access: flags.map(|flags| Access { read: flags.read, write: flags.write, append: flags.append }),
        };
        let handles = self.handles.lock().iter().map(save).collect();
        let zones = self.zones.save();
        let outbox = self.outbox.lock();
        SavedFiles {
            scope: self.scope.clone(),
            handles,
            root: self.export.root,
            zones,
            references: outbox.references(),
            moves: outbox.moves(),
            owner_key: self.owner_key,
        }
    }

    /// Opens the handles of a saved session under their old numbers, which their locks refer to.
    pub(super) fn restore(opened: WorkspaceExport, saved: &SavedFiles, max_handles: usize) -> Result<Files> {
        let WorkspaceExport { export, fork, delegator, check } = opened;
        if export.root != saved.root {
            return Err(Error::Stale);
        }
        let outbox = Arc::new(Mutex::new(Outbox::new(saved.moves)));
        saved.scope.cache.connect(&outbox, delegator.is_some());
        let zones = ZoneMap::new(export.volume.clone(), export.root, saved.zones.run, &[], outbox.clone());
        let files = Files {
            zones: zones.of_fork(fork.as_ref().map(|fork| fork.id)).restore(&saved.zones),
            outbox,
            handles: Mutex::default(),
            max_handles,
            owner_key: saved.owner_key,
            scope: saved.scope.clone(),
            fork,
            delegation: delegator.map(|delegator| Delegation::new(delegator, true)),
            observer: None,
            has_left: AtomicBool::new(false),
            warning: Mutex::default(),
            check,
            export,
            release_signal: OnceLock::new(),
        };
        for (file, references) in &saved.references {
            if let Ok(id) = files.zones.to_client(*file) {
                let mut outbox = files.outbox.lock();
                outbox.hold(*file, id, *references);
                // It may have lost its last name.
                outbox.closed(*file);
            }
        }
        for SavedHandle { number, file, handle, access } in &saved.handles {
            let flags =
                access.map(|Access { read, write, append }| OpenFlags { read, write, append, ..OpenFlags::default() });
            let mut ctx = RequestContext::ROOT;
            ctx.reopens = Some(*handle);
            // A listing needs nothing but its number. Only a file of a skill cannot be opened like this.
            if flags.is_none_or(|flags| files.fs().open(&ctx, *file, flags).is_ok_and(|now| now.handle == *handle)) {
                files.insert(*number, Open { file: *file, handle: *handle, flags });
            }
        }
        Ok(files)
    }

    /// Whether buffered writes were lost, and the client has yet to be told.
    pub(super) fn has_unreported_error(&self) -> bool {
        let mut written: Vec<Open> = self.handles.lock().values().copied().collect();
        written.retain(|open| open.flags.is_some_and(|flags| flags.write) && !is_attached(open.file));
        written.iter().any(|open| self.export.volume.handover().has_unreported_error(open.file, open.handle))
    }

    pub(super) fn fs(&self) -> &dyn FileSystem {
        &*self.export.fs
    }

    /// Whether a client comes from another volume, and would see nothing here. Its files would look deleted.
    pub(super) fn is_empty_substitute(&self, hello: &pb::Hello) -> bool {
        let own = self.export.volume.router().zone(self.export.root.zone()).map(|zone| zone.info().id);
        let is_substitute =
            hello.zones.iter().any(|zone| zone.index == 0 && own.as_ref().is_ok_and(|own| zone.id != own[..]));
        is_substitute && self.fork.is_none() && self.is_empty() == Ok(true)
    }

    fn is_empty(&self) -> Result<bool> {
        let fs = self.fs();
        let ctx = &nexus_kernel::RequestContext::ROOT;
        let root = self.export.root;
        let handle = fs.opendir(ctx, root)?;
        let mut is_empty = true;
        let mut cookie = 0;
        let listed = loop {
            let before = cookie;
            let listed = fs.readdir(ctx, root, handle, cookie, false, &mut |entry| {
                cookie = entry.cookie;
                is_empty = entry.name == "." || entry.name == "..";
                if is_empty { std::ops::ControlFlow::Continue(()) } else { std::ops::ControlFlow::Break(()) }
            });
            if listed.is_err() || !is_empty || cookie == before {
                break listed;
            }
        };
        fs.releasedir(ctx, root, handle).and(listed).map(|()| is_empty)
    }

    pub(super) fn lock_owner(&self, owner: u64) -> u64 {
        let digest = ring::digest::digest(&ring::digest::SHA256, &[&self.owner_key[..], &owner.to_be_bytes()].concat());
        digest.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    /// Records that the client gets to know a file, with `references` that a call has taken. Returns the client's id.
    pub(super) fn hold(&self, file: FileId, references: u64) -> Result<u64> {
        let id = self.zones.to_client(file).inspect_err(|_| self.fs().forget(file, references))?;
        if self.outbox.lock().is_full() {
            let open: HashSet<_> = self.handles.lock().values().map(|open| open.file).collect();
            self.release_all(|file| file == self.export.root || open.contains(&file));
        }
        self.outbox.lock().hold(file, id, references);
        Ok(id)
    }

    fn release_all(&self, is_kept: impl Fn(FileId) -> bool) {
        let released = self.outbox.lock().release_all(is_kept);
        released.into_iter().for_each(|(file, references)| self.fs().forget(file, references));
    }

    /// Translates a client's id. One that the session does not know, as after a restart, must be visible.
    pub(super) fn resolve(&self, id: u64) -> Result<FileId> {
        let file = self.zones.to_server(id)?;
        if !self.outbox.lock().holds(file) {
            match self.fs().lookup(ROOT, file, b".") {
                Err(Error::NotFound) => return Err(Error::Stale),
                found => self.hold(found?.node, 1)?,
            };
        }
        Ok(file)
    }

    /// Lets go of the files that were removed a while ago and are not open, so that their space is freed.
    pub(super) fn release_removed(&self) {
        let mut removed = self.outbox.lock().take_removed();
        removed.retain(|file| self.is_removed(*file) || is_attached(*file) && self.fs().cache().peek(*file).is_none());
        if removed.is_empty() {
            return;
        }
        let open: HashSet<_> = self.handles.lock().values().map(|open| open.file).collect();
        for file in removed.into_iter().filter(|file| !open.contains(file) && *file != self.export.root) {
            let references = self.outbox.lock().release(file);
            references.into_iter().for_each(|references| self.fs().forget(file, references));
        }
    }

    fn is_removed(&self, file: FileId) -> bool {
        self.fs().cache().peek(file).is_none_or(|inode| inode.nlink == 0)
    }

    pub(super) fn handle(&self, number: u64) -> Result<Open> {
        self.handles.lock().get(&number).copied().ok_or(Error::BadHandle)
    }

    /// Whether they are served to a confined command, whose run ends with the session.
    pub(super) fn is_of_run(&self) -> bool {
        !self.scope.confinement.is_empty()
    }

    pub(super) fn handle_count(&self) -> usize {
        self.handles.lock().len()
    }

    pub(super) fn has_open_files_in(&self, zone: ZoneIndex) -> bool {
        self.export.root.zone() == zone || self.handles.lock().values().any(|open| open.file.zone() == zone)
    }

    /// Fails unless the client may open something more under this number.
    pub(super) fn check_new_handle(&self, number: u64) -> Result<()> {
        match self.max_handles {
            _ if number == 0 => Err(Error::BadHandle),
            max if self.handle_count() >= max => {
                Err(Error::Unavailable(format!("too many open files: a client may have {max}")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn insert(&self, number: u64, open: Open) {
        let replaced = self.handles.lock().insert(number, open);
        replaced.into_iter().for_each(|replaced| self.close_quietly(replaced));
    }

    pub(super) fn release(&self, number: u64) -> Result<()> {
        let open = self.handles.lock().remove(&number);
        if let Some(observer) = &self.observer {
            observer.close(number);
        }
        self.close(open.ok_or(Error::BadHandle)?)
    }

    fn close(&self, Open { file, handle, flags }: Open) -> Result<()> {
        let fs = self.fs();
        let closed = if flags.is_some() { fs.release(ROOT, file, handle) } else { fs.releasedir(ROOT, file, handle) };
        if self.is_removed(file) {
            self.outbox.lock().closed(file);
        }
        closed
    }

    fn close_quietly(&self, open: Open) {
        if let Err(error) = self.close(open) {
            tracing::warn!("cannot close file {} of a client: {error}", open.file);
        }
    }

    /// Opens a handle of the client's last session again, with today's rights.
    pub(super) fn reopen(&self, old: &pb::OpenHandle) -> Result<()> {
        self.check_new_handle(old.handle)?;
        let file = self.resolve(old.file)?;
        let flags = wire::flags_from_wire(old.flags).ok().map(|flags| OpenFlags { truncate: false, ..flags });
        let handle = match flags {
            Some(flags) => self.fs().open(ROOT, file, flags)?.handle,
            None => self.fs().opendir(ROOT, file)?,
        };
        self.insert(old.handle, Open { file, handle, flags });
        Ok(())
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if let Some(observer) = &self.observer
            && *self.has_left.get_mut()
        {
            for number in self.handles.get_mut().keys() {
                observer.close(*number);
            }
        }
        std::mem::take(self.handles.get_mut()).into_values().for_each(|open| self.close_quietly(open));
        self.release_all(|_| false);
        self.export.volume.remove_invalidation_sinks();
    }
}
