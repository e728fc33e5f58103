//! Loads a service that keeps users and agents from removing files: `custom_service NEW_DATA_DIR`.
//!
//! The service adds a layer to every view, which sees each call before the file system does.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus::Fs;
use nexus::kernel::command::RenameMode;
use nexus::kernel::vfs::{Layer, Stage};
use nexus::kernel::{Error, FileId, FileSystem, RequestContext, Result, forward};
use nexus::services::api::{RawPath, Request, Scope};
use nexus::services::{Caller, Context, MountMap, Service};

#[derive(Clone, Default)]
struct KeepFiles {
    refusals: Arc<AtomicU64>,
}

impl Service for KeepFiles {
    fn name(&self) -> &str {
        "keep-files"
    }

    fn start(&self, _: &Context) -> Result<()> {
        Ok(())
    }

    fn stop(&self) {}

    fn layer(&self, _principal: &str) -> Option<Box<dyn Layer>> {
        Some(Box::new(self.clone()))
    }
}

impl Layer for KeepFiles {
    fn stage(&self) -> Stage {
        Stage::Hooks
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(Guarded { inner, service: self.clone() })
    }
}

struct Guarded {
    inner: Arc<dyn FileSystem>,
    service: KeepFiles,
}

impl FileSystem for Guarded {
    forward!(inner: lookup, forget, getattr, setattr, set_protection, readlink, mknod, link, rmdir, open, create,
        tmpfile, read, write, flush, release, fsync, fallocate, seek, copy_file_range, opendir, readdir, releasedir,
        fsyncdir, statfs, getxattr, setxattr, listxattr, removexattr, test_lock, lock, unlock, errno, cache);

    fn unlink(&self, _: &RequestContext, _: FileId, _: &[u8]) -> Result<()> {
        self.service.refusals.fetch_add(1, Ordering::Relaxed);
        Err(Error::NotPermitted)
    }

    /// Replacing a file would remove it too.
    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let mode = if mode == RenameMode::Replace { RenameMode::NoReplace } else { mode };
        self.inner.rename(ctx, from, to, mode, whiteout)
    }
}

pub(crate) fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let fs = Fs::open(std::env::args_os().nth(1).ok_or("usage: custom_service NEW_DATA_DIR")?)?;
    let (volume, service) = (fs.volume().ok_or("not a volume")?, KeepFiles::default());
    volume.services().load(Arc::new(service.clone()))?;

    fs.create_dir("reports")?;
    let scope = Scope { write: vec![RawPath("/reports".into())], ..Scope::default() };
    let add = Request::AddAgent { name: "writer".into(), owner: None, scope, ttl_sec: None };
    volume.service_manager().handle(&Caller::OWNER, &add, &MountMap::identity())?;

    let agent = fs.as_principal("agent:writer")?;
    agent.write("reports/today.txt", "all is well")?;
    if let Err(error) = agent.remove_file("reports/today.txt") {
        println!("the agent cannot remove its report: {error}");
    }
    agent.close()?;
    fs.remove_file("reports/today.txt")?;
    println!("the owner can; refusals: {}", service.refusals.load(Ordering::Relaxed));
    Ok(fs.close()?)
}
