//! What a remote client sends after the TLS and HTTP/2 framing. The file system must pass fsck afterwards.
//!
//! Each input gets a new file system in memory, so that a failure can be reproduced and no input fills a real disk.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nexus_content::{ContentConfig, SegmentStore, Severity};
use nexus_drivers::disk::SimDisk;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::vfs::MountTable;
use nexus_kernel::{FileId, NexusFs, SystemClock, Zone};
use nexus_proto::fs as pb;
use nexus_remote::{Backend, Export, Limits, Login, Refusal, Server, fuzz};
use pb::client_message::Body;
use pb::request::Operation;
use prost::Message;

/// A client with the whole volume.
#[derive(Clone)]
struct Guest(Arc<NexusFs>);

impl Backend for Guest {
    fn login(&self, _: &str, _: &str) -> Result<Arc<dyn Login>, Refusal> {
        Ok(Arc::new(self.clone()))
    }
}

impl Login for Guest {
    fn principal(&self) -> &str {
        "user:guest"
    }

    fn is_admin(&self) -> bool {
        false
    }

    fn check(&self) -> Result<u64, Refusal> {
        Ok(0)
    }

    fn export(&self, _: &Path, _: bool) -> Result<Export, Refusal> {
        let volume = Arc::new(self.0.new_mount());
        let fs = Arc::new(MountTable::new(volume.clone(), Arc::default()));
        Ok(Export { fs, volume, root: FileId::ROOT, guard: Box::new(()) })
    }

    fn control(&self, _: &[u8], _: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Sessions that create and write a file, and then make one further request.
pub fn seeds() -> Vec<Vec<u8>> {
    let (root, file, name, data) = (FileId::ROOT.0, FileId::ROOT.0 + 1, || Bytes::from("a"), || Bytes::from("data"));
    let flags = Some(pb::OpenFlags { read: true, write: true, ..Default::default() });
    let create = (root, Operation::Create(pb::Create { name: name(), mode: 0o644, flags }));
    let write = (file, Operation::Write(pb::Write { offset: Some(0), data: data() }));
    let entry = || pb::Entry { dir: root, name: "b".into() };
    let mut requests = vec![
        (root, Operation::Lookup(name())),
        (root, Operation::Unlink(name())),
        (root, Operation::Opendir(pb::Empty {})),
        (root, Operation::Mknod(pb::Mknod { name: "b".into(), mode: 0o40755, ..Default::default() })),
        (root, Operation::Rename(pb::Rename { name: name(), to: Some(entry()), ..Default::default() })),
        (file, Operation::Link(entry())),
        (file, Operation::Open(pb::Open { flags, cached_version: None })),
        (file, Operation::Setxattr(pb::SetXattr { name: "user.x".into(), value: data(), ..Default::default() })),
    ];
    // Mutations seldom lengthen a varint within a message.
    for offset in [1, i64::MAX as u64 - 2, u64::MAX - 2] {
        let range = pb::Range { offset, length: 2 };
        requests.extend([
            (file, Operation::Read(range)),
            (file, Operation::Write(pb::Write { offset: Some(offset), data: name() })),
            (file, Operation::Setattr(pb::SetAttr { size: Some(offset), ..Default::default() })),
            (file, Operation::Fallocate(pb::Fallocate { mode: 1, range: Some(range) })),
            (file, Operation::Seek(pb::Seek { offset, hole: true })),
            (file, Operation::Copy(pb::Copy { source_handle: 1, source: Some(range), offset: 9 })),
            (file, Operation::Lock(pb::Lock { owner: 1, start: 1, end: offset, ..Default::default() })),
        ]);
    }
    let encode = |(file, operation)| {
        let request = pb::Request { file, handle: 1, operation: Some(operation), ..Default::default() };
        pb::ClientMessage { body: Some(Body::Request(request)) }.encode_length_delimited_to_vec()
    };
    requests.into_iter().map(|last| [create.clone(), write.clone(), last].map(encode).concat()).collect()
}

/// An input counts as accepted if it has stored content.
pub fn run(input: &[u8]) -> bool {
    if pb::ClientMessage::decode_length_delimited(input).is_err() {
        return false;
    }
    let (disk, blobs, clock) = (Arc::new(SimDisk::new()), Arc::new(MemoryStore::new()), Arc::new(SystemClock));
    disk.set_capacity(Some(64 << 20));
    let config =
        ContentConfig { allocate_step_bytes: 4096, reserve_bytes: Some(0), full_wait_ms: 0, ..Default::default() };
    let store = SegmentStore::open(disk.clone(), blobs, clock.clone(), Path::new("/data"), config).unwrap();
    let zone = DirectZone::open_or_format(Arc::new(MemoryMetastore::new()), store.clone(), clock, (0, 0));
    let zone: Arc<dyn Zone> = Arc::new(zone.unwrap());
    store.recover(std::slice::from_ref(&zone)).unwrap();

    let fs = NexusFs::with_zone(zone.clone(), store.clone(), FsOptions::default()).unwrap();
    let guest = Arc::new(Guest(Arc::new(fs)));
    fuzz::run_session(&Server::start(guest.clone(), Limits::default()).unwrap(), guest, input);
    nexus_content::check(&*zone, &store, false, &mut |finding| {
        assert!(finding.severity != Severity::Damage, "{}", finding.text);
    })
    .unwrap();
    disk.files().iter().any(|(path, _)| path.extension() == Some("seg".as_ref()))
}
