//! A served volume, and a proxy in front of it that can cut and stall connections.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus::snapshots::ClientChanges;
use nexus::{Volume, VolumeBuilder};
use nexus_harness::proxy::Proxy;
use nexus_kernel::fs::{FsOptions, LockRequest};
use nexus_kernel::vfs::{Handle, MountTable, OpenFlags, Position};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, RequestContext, Result, Timestamp};
use nexus_remote::{
    Backend, ConnectOptions, Delegator, Endpoint, Export, FileRights, Fork, Limits, Login, Refusal, RemoteFs, Server,
    WorkspaceExport, WorkspaceRequest, tls,
};
use parking_lot::Mutex;

/// The longest that anything is waited for.
pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const CTX: &RequestContext = &RequestContext::ROOT;
pub const BRANCH: &str = "branch";
pub const SECRET: &[u8] = &[7; 7777];
pub const ROOT: FileId = FileId::ROOT;
pub const WHOLE_FILE: LockRequest =
    LockRequest { owner: 1, flock: false, pid: 0, exclusive: true, start: 0, end: u64::MAX };

/// Admits every token as the principal of that name, with the whole volume.
#[derive(Clone)]
pub struct Guest {
    fs: Arc<NexusFs>,
    volume: Weak<Volume>,
    name: String,
    pub is_revoked: Arc<AtomicBool>,
}

impl Backend for Guest {
    fn login(&self, token: &str, _: &str) -> std::result::Result<Arc<dyn Login>, Refusal> {
        self.check().map(|_| Arc::new(Guest { name: token.to_owned(), ..self.clone() }) as _)
    }
}

impl Login for Guest {
    fn principal(&self) -> &str {
        &self.name
    }

    fn is_admin(&self) -> bool {
        self.name == "nxs_admin"
    }

    fn check(&self) -> std::result::Result<u64, Refusal> {
        if self.is_revoked.load(Ordering::SeqCst) { Err(Refusal::Denied("revoked".to_owned())) } else { Ok(0) }
    }

    fn export(&self, _: &Path, _: bool) -> std::result::Result<Export, Refusal> {
        let volume = Arc::new(self.fs.new_mount());
        Ok(Export {
            fs: Arc::new(MountTable::new(volume.clone(), Arc::default())),
            volume,
            root: ROOT,
            guard: Box::new(()),
        })
    }

    fn export_workspace(&self, request: &WorkspaceRequest) -> std::result::Result<Option<WorkspaceExport>, Refusal> {
        let Some(volume) = self.volume.upgrade().filter(|_| request.workspace.is_some()) else { return Ok(None) };
        let branch = volume.snapshots().open_branch_unfenced(BRANCH).unwrap();
        let changes =
            request.client.map(|client| volume.snapshots().notes().client_changes(BRANCH, client, &self.name).unwrap());
        let export = Export { root: branch.root(), guard: Box::new(branch), ..self.export(Path::new("/"), false)? };
        Ok(Some(WorkspaceExport {
            export,
            fork: Some(Fork { id: [1; 16], description: BRANCH.to_owned(), forked: Timestamp::default() }),
            delegator: changes.map(|changes| Box::new(Rights { changes, fs: self.fs.clone() }) as _),
            check: Box::new(|_| Ok(())),
        }))
    }

    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        send(request)
    }
}

/// Allows everything but reading the files that have the size of [`SECRET`].
struct Rights {
    changes: ClientChanges,
    fs: Arc<NexusFs>,
}

impl Delegator for Rights {
    fn ruled_names(&self) -> std::result::Result<Vec<Vec<u8>>, Refusal> {
        self.changes.is_alone().then(Vec::new).ok_or(Refusal::Denied("it is shared".to_owned()))
    }

    fn rights(&self, file: FileId) -> FileRights {
        FileRights {
            read: self.fs.cache().peek(file).is_none_or(|inode| inode.size != SECRET.len() as u64),
            write: true,
        }
    }

    fn record_prefetch(&self, _: FileId) -> Result<()> {
        Ok(())
    }

    fn reserve(&self, sequence: u64, count: usize) -> Result<Vec<u64>> {
        self.changes.reserve(sequence, count)
    }

    fn apply(
        &self,
        sequence: u64,
        time: Timestamp,
        ino: Option<u64>,
        change: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        self.changes.apply(sequence, time, ino, change)
    }

    fn apply_awaited(&self, change: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.changes.apply_awaited(change)
    }

    fn check(&self) -> Result<()> {
        self.changes.check()
    }

    fn applied(&self) -> Option<u64> {
        self.changes.applied()
    }

    fn is_changing(&self) -> bool {
        self.changes.is_changing()
    }

    fn finish(&self) -> Result<()> {
        self.changes.finish()
    }

    fn lose(&self, reason: &str) -> Result<()> {
        self.changes.lose(reason)
    }
}

pub struct Hub {
    pub server: Server,
    pub guest: Guest,
    pub address: SocketAddr,
    /// They must outlive the clients, which close their sessions on drop.
    proxies: Mutex<Vec<Arc<Proxy>>>,
    key: Vec<u8>,
    limits: Limits,
    pub volume: Arc<Volume>,
    _dir: tempfile::TempDir,
}

impl Hub {
    pub fn new() -> Hub {
        Hub::with(Limits::default())
    }

    pub fn with(limits: Limits) -> Hub {
        let (dir, key) = (tempfile::tempdir().unwrap(), tls::generate_key().unwrap());
        let options = FsOptions { caching_client: true, ..FsOptions::default() };
        let volume = Arc::new(VolumeBuilder::new(dir.path()).unwrap().fs_options(options).open().unwrap());
        let guest = Guest {
            fs: volume.fs().clone(),
            volume: Arc::downgrade(&volume),
            name: "nxs_guest".to_owned(),
            is_revoked: Arc::default(),
        };
        let (server, address) = serve(&guest, &key, &limits);
        Hub { server, guest, address, proxies: Mutex::default(), key, limits, volume, _dir: dir }
    }

    /// Replaces the server, and with it all sessions. Only clients behind a proxy find the new one.
    pub fn restart(&mut self) {
        self.server.stop();
        (self.server, self.address) = serve(&self.guest, &self.key, &self.limits);
        self.proxies.lock().iter().for_each(|proxy| proxy.redirect(&self.address.to_string()));
    }

    pub fn local(&self) -> &dyn FileSystem {
        &**self.volume.fs()
    }

    pub fn endpoint(&self, address: SocketAddr, name: &str) -> Endpoint {
        let token = tls::pin_token(&format!("nxs_{name}"), &self.key).unwrap();
        Endpoint::Servers { addresses: vec![address.to_string()], token, ca_file: None }
    }

    pub fn client(&self, name: &str) -> RemoteFs {
        RemoteFs::connect(&self.endpoint(self.address, name), &ConnectOptions::default()).unwrap()
    }

    pub fn proxied_client(&self) -> (RemoteFs, Arc<Proxy>) {
        self.proxied_client_with(&ConnectOptions::default())
    }

    pub fn proxied_client_with(&self, options: &ConnectOptions) -> (RemoteFs, Arc<Proxy>) {
        let proxy = Arc::new(Proxy::start(&self.address.to_string()).unwrap());
        self.proxies.lock().push(proxy.clone());
        (RemoteFs::connect(&self.endpoint(proxy.address().parse().unwrap(), "admin"), options).unwrap(), proxy)
    }
}

fn serve(guest: &Guest, key: &[u8], limits: &Limits) -> (Server, SocketAddr) {
    let server = Server::start(Arc::new(guest.clone()), limits.clone()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    server.listen(listener, tls::Identity::new(key, None).unwrap()).unwrap();
    (server, address)
}

/// Repeats a call once if its path was outdated, as Linux does.
pub fn retrying<T>(mut call: impl FnMut() -> Result<T>) -> Result<T> {
    match call() {
        Err(Error::Stale) => call(),
        result => result,
    }
}

pub fn find(fs: &dyn FileSystem, name: &str) -> Result<FileId> {
    fs.lookup(CTX, ROOT, name.as_bytes()).map(|attr| attr.node)
}

pub fn open(fs: &dyn FileSystem, name: &str, flags: OpenFlags) -> Result<(FileId, Handle)> {
    retrying(|| find(fs, name).and_then(|file| Ok((file, fs.open(CTX, file, flags)?.handle))))
}

pub fn create(fs: &dyn FileSystem, name: &str) -> (FileId, Handle) {
    let (attr, opened) = retrying(|| fs.create(CTX, ROOT, name.as_bytes(), 0o644, OpenFlags::READ_WRITE)).unwrap();
    (attr.node, opened.handle)
}

pub fn close(fs: &dyn FileSystem, (file, handle): (FileId, Handle)) -> Result<()> {
    fs.flush(CTX, file, handle, WHOLE_FILE.owner).and(fs.release(CTX, file, handle))
}

pub fn put(fs: &dyn FileSystem, name: &str, data: &[u8]) -> FileId {
    let (file, handle) = create(fs, name);
    assert_eq!(fs.write(CTX, file, handle, Position::At(0), data), Ok(data.len()));
    close(fs, (file, handle)).map(|()| file).unwrap()
}

pub fn read(fs: &dyn FileSystem, (file, handle): (FileId, Handle), offset: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    let len = fs.read(CTX, file, handle, offset, &mut out).unwrap();
    out.truncate(len);
    out
}

pub fn get(fs: &dyn FileSystem, name: &str) -> Vec<u8> {
    let opened = open(fs, name, OpenFlags::READ).unwrap();
    let data = read(fs, opened, 0, 1 << 20);
    close(fs, opened).map(|()| data).unwrap()
}
