//! A served volume, and a proxy in front of it that can cut and stall connections.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus::{Volume, VolumeBuilder};
use nexus_kernel::fs::{FsOptions, LockRequest};
use nexus_kernel::vfs::{Handle, MountTable, OpenFlags, Position};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, RequestContext, Result};
use nexus_remote::{Backend, ConnectOptions, Endpoint, Export, Limits, Login, Refusal, RemoteFs, Server, tls};
use parking_lot::Mutex;

pub const CTX: &RequestContext = &RequestContext::ROOT;
pub const ROOT: FileId = FileId::ROOT;
pub const WHOLE_FILE: LockRequest =
    LockRequest { owner: 1, flock: false, pid: 0, exclusive: true, start: 0, end: u64::MAX };

/// Admits every token as the principal of that name, with the whole volume.
#[derive(Clone)]
pub struct Guest {
    fs: Arc<NexusFs>,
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

    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        send(request)
    }
}

pub struct Hub {
    pub server: Server,
    pub guest: Guest,
    pub address: Arc<Mutex<SocketAddr>>,
    key: Vec<u8>,
    limits: Limits,
    pub volume: Volume,
    _dir: tempfile::TempDir,
}

impl Hub {
    pub fn new() -> Hub {
        Hub::with(Limits::default())
    }

    pub fn with(limits: Limits) -> Hub {
        let (dir, key) = (tempfile::tempdir().unwrap(), tls::generate_key().unwrap());
        let options = FsOptions { caching_client: true, ..FsOptions::default() };
        let volume = VolumeBuilder::new(dir.path()).unwrap().fs_options(options).open().unwrap();
        let guest = Guest { fs: volume.fs().clone(), name: "nxs_guest".to_owned(), is_revoked: Arc::default() };
        let (server, address) = serve(&guest, &key, &limits);
        Hub { server, guest, address: Arc::new(Mutex::new(address)), key, limits, volume, _dir: dir }
    }

    /// Replaces the server, and with it all sessions. Only clients behind a proxy find the new one.
    pub fn restart(&mut self) {
        self.server.stop();
        let (server, address) = serve(&self.guest, &self.key, &self.limits);
        (self.server, *self.address.lock()) = (server, address);
    }

    pub fn local(&self) -> &dyn FileSystem {
        &**self.volume.fs()
    }

    pub fn endpoint(&self, address: SocketAddr, name: &str) -> Endpoint {
        let token = tls::pin_token(&format!("nxs_{name}"), &self.key).unwrap();
        Endpoint::Servers { addresses: vec![address.to_string()], token, ca_file: None }
    }

    pub fn client(&self, name: &str) -> RemoteFs {
        RemoteFs::connect(&self.endpoint(*self.address.lock(), name), &ConnectOptions::default()).unwrap()
    }

    pub fn proxied_client(&self) -> (RemoteFs, Proxy) {
        self.proxied_client_with(&ConnectOptions::default())
    }

    pub fn proxied_client_with(&self, options: &ConnectOptions) -> (RemoteFs, Proxy) {
        let proxy = Proxy::start(self.address.clone());
        (RemoteFs::connect(&self.endpoint(proxy.address, "admin"), options).unwrap(), proxy)
    }
}

fn serve(guest: &Guest, key: &[u8], limits: &Limits) -> (Server, SocketAddr) {
    let server = Server::start(Arc::new(guest.clone()), limits.clone()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    server.listen(listener, tls::Identity::new(key, None).unwrap()).unwrap();
    (server, address)
}

#[derive(Default)]
pub struct Switches {
    /// Holds back what the server sends.
    pub is_stalled: AtomicBool,
    /// Closes new connections.
    pub is_closed: AtomicBool,
    /// How often the client has sent something.
    pub sent: AtomicU64,
    sockets: Mutex<Vec<TcpStream>>,
}

pub struct Proxy {
    address: SocketAddr,
    pub switches: Arc<Switches>,
}

impl Proxy {
    fn start(target: Arc<Mutex<SocketAddr>>) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy { address: listener.local_addr().unwrap(), switches: Arc::default() };
        let switches = proxy.switches.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut sockets = switches.sockets.lock();
                let server = TcpStream::connect(*target.lock());
                let Some(server) = server.ok().filter(|_| !switches.is_closed.load(Ordering::SeqCst)) else { continue };
                for (from, to, is_reply) in [(&client, &server, false), (&server, &client, true)] {
                    let (from, to, switches) = (from.try_clone().unwrap(), to.try_clone().unwrap(), switches.clone());
                    std::thread::spawn(move || forward(from, to, &switches, is_reply));
                }
                sockets.extend([client, server]);
            }
        });
        proxy
    }

    pub fn stall(&self, is_stalled: bool) {
        self.switches.is_stalled.store(is_stalled, Ordering::SeqCst);
    }

    pub fn cut(&self) {
        self.switches.sockets.lock().drain(..).for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
    }

    /// Cuts the connections and refuses new ones, or accepts them again.
    pub fn close(&self, is_closed: bool) {
        self.switches.is_closed.store(is_closed, Ordering::SeqCst);
        if is_closed {
            self.cut();
        }
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, switches: &Switches, is_reply: bool) {
    let (mut buffer, _) = (vec![0; 1 << 16], to.set_nodelay(true));
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        while is_reply && switches.is_stalled.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        switches.sent.fetch_add(u64::from(!is_reply), Ordering::SeqCst);
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

#[track_caller]
pub fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out");
        std::thread::sleep(Duration::from_millis(2));
    }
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
