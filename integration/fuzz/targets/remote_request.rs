//! Fuzzes the server with the bytes that a client sends after the TLS and HTTP/2 framing.

#![no_main]

use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use nexus::kernel::FileId;
use nexus::kernel::vfs::MountTable;
use nexus::{Volume, VolumeBuilder};
use nexus_remote::{Backend, Export, Limits, Login, Refusal, Server, fuzz};

/// A client with the whole volume.
#[derive(Clone)]
struct Guest(Arc<Volume>);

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
        let volume = Arc::new(self.0.fs().new_mount());
        let fs = Arc::new(MountTable::new(volume.clone(), Arc::default()));
        Ok(Export { fs, volume, root: FileId::ROOT, guard: Box::new(()) })
    }

    fn control(&self, _: &[u8], _: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

static SERVED: LazyLock<(Server, Guest, tempfile::TempDir)> = LazyLock::new(|| {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let guest = Guest(Arc::new(VolumeBuilder::new(dir.path()).and_then(VolumeBuilder::open).expect("a volume")));
    (Server::start(Arc::new(guest.clone()), Limits::default()).expect("a server"), guest, dir)
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    fuzz::run_session(&SERVED.0, Arc::new(SERVED.1.clone()), input);
});
