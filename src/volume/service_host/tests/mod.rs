//! Tests of the services on a real volume, without a mount.

mod auth;
mod clock;
mod jobs;
mod log;
mod model;
mod records;
mod registry;
mod runs;
mod speed;
mod stack;
mod triggers;
mod year;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use nexus_errors::{CodedError, ErrorCode};
use nexus_kernel::command::NewKind;
use nexus_kernel::vfs::Handle;
use nexus_kernel::{FileId, FileSystem, RequestContext};
use nexus_services::api::{Level, RawPath, Request, Response};
use nexus_services::{Caller, MountMap};

use crate::config::ServiceStoreConfig;
use crate::testing::config;
use crate::{Fs, Volume, VolumeBuilder};

const CTX: &RequestContext = &RequestContext::ROOT;

struct Fixture {
    volume: Volume,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(record_store: &str) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let stores = ServiceStoreConfig { record_store: record_store.parse().unwrap(), ..Default::default() };
        Fixture {
            volume: VolumeBuilder::with_config(config(dir.path())).service_stores(stores).open().unwrap(),
            _dir: dir,
        }
    }

    fn owner(&self) -> &dyn FileSystem {
        &**self.volume.fs()
    }

    /// The owner's files, by path.
    fn files(&self) -> Fs {
        Fs::new(self.volume.fs().clone(), FileId::ROOT)
    }

    fn try_ask(&self, request: Request) -> nexus_services::Result<Response> {
        self.volume.service_manager().handle(&Caller::OWNER, &request, &MountMap::identity())
    }

    #[track_caller]
    fn ask(&self, request: Request) -> Response {
        self.try_ask(request).unwrap()
    }

    fn add_user(&self, name: &str) {
        self.ask(Request::AddUser { name: name.into(), level: Level::Agent, uid: None, oidc: None });
    }

    fn grant(&self, user: &str, relation: &str, path: &str) {
        self.ask(Request::Grant { user: user.into(), relation: relation.into(), path: raw(path), condition: None });
    }

    fn view(&self, principal: &str) -> Arc<dyn FileSystem> {
        let view = self.volume.service_manager().open_view(principal, None).unwrap();
        view.wrap(view.base(self.volume.fs()), Path::new("/")).unwrap().0
    }
}

fn raw(path: &str) -> RawPath {
    RawPath(path.into())
}

fn mkdir(fs: &dyn FileSystem, dir: FileId, name: &str) -> FileId {
    fs.mknod(CTX, dir, name.as_bytes(), NewKind::Directory, 0o755).unwrap().node
}

/// The entries of a directory, without the dots.
fn list(fs: &dyn FileSystem, dir: FileId) -> nexus_kernel::Result<Vec<(String, FileId)>> {
    let (mut found, mut cookie) = (Vec::new(), 0);
    loop {
        let before = cookie;
        fs.readdir(CTX, dir, Handle::NONE, before, true, &mut |entry| {
            cookie = entry.cookie;
            found.push((String::from_utf8_lossy(&entry.name).into_owned(), entry.node));
            ControlFlow::Continue(())
        })?;
        if cookie == before {
            found.retain(|(name, _)| name != "." && name != "..");
            return Ok(found);
        }
    }
}

#[test]
fn a_file_that_is_replaced_after_its_lookup_can_still_be_opened() {
    let fixture = Fixture::new("sqlite");
    let (owner, read) = (fixture.owner(), nexus_kernel::vfs::OpenFlags::READ);
    let [seen, unseen] = ["seen", "unseen"].map(|name| {
        // The handle keeps the file, as the lookup of a mount would.
        owner.create(CTX, FileId::ROOT, name.as_bytes(), 0o644, read).unwrap().0.node
    });
    fixture.add_user("bob");
    fixture.grant("user:bob", "viewer", "/");
    let view = fixture.view("user:bob");
    view.lookup(CTX, FileId::ROOT, b"seen").unwrap();
    ["seen", "unseen"].iter().for_each(|name| owner.unlink(CTX, FileId::ROOT, name.as_bytes()).unwrap());
    assert!(view.open(CTX, seen, read).is_ok());
    assert_eq!(view.open(CTX, unseen, read), Err(nexus_kernel::Error::NotFound));
}

#[test]
fn a_refusal_has_its_code_and_its_hint() {
    let fixture = Fixture::new("sqlite");
    let refusal = |request| CodedError::from(fixture.try_ask(request).unwrap_err());
    let add = |name: &str| Request::AddUser { name: name.into(), level: Level::Agent, uid: None, oidc: None };
    fixture.add_user("bob");
    assert_eq!(refusal(add("bob")).code(), ErrorCode::AlreadyExists);
    assert_eq!(refusal(add("no good")).code(), ErrorCode::InvalidInput);
    let unknown = refusal(Request::RemoveAgent { name: "fixer".into() });
    assert_eq!(unknown.code(), ErrorCode::NotFound);
    assert_eq!(unknown.next_step(), Some("`nexus-fuse agent ls` lists them"));
}
