//! The contract of a file system, and what the client may cache and batch.

use std::sync::atomic::Ordering;

use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::model::Protection;
use nexus_kernel::vfs::{OpenFlags, Position, SetAttr};
use nexus_kernel::{Error, FileSystem, conformance};

use crate::fixture::*;

#[test]
fn a_remote_file_system_conforms() {
    let hub = Hub::new();
    let client = hub.client("admin");
    conformance::file_system::run(&client, ROOT);
}

#[test]
fn attributes_and_names_are_cached_until_they_are_revoked() {
    let hub = Hub::new();
    let client = hub.client("admin");
    let file = put(&client, "file", b"one");
    let before = client.state().requests;
    assert_eq!(client.lookup(CTX, ROOT, b"file").unwrap().size(), 3);
    assert_eq!(client.getxattr(CTX, file, b"user.x"), Err(Error::NoAttribute));
    assert_eq!(client.state().requests, before);

    let change = SetAttr { size: Some(1), ..SetAttr::default() };
    hub.local().setattr(CTX, find(hub.local(), "file").unwrap(), None, &change).unwrap();
    wait_until("the client sees the new size", TIMEOUT, || Ok(client.getattr(CTX, file, None).unwrap().size() == 1))
        .unwrap();
    hub.local().unlink(CTX, ROOT, b"file").unwrap();
    wait_until("the client sees the removal", TIMEOUT, || {
        Ok(retrying(|| find(&client, "file")) == Err(Error::NotFound))
    })
    .unwrap();
}

#[test]
fn an_open_never_follows_a_name_whose_revocation_is_still_on_its_way() {
    let hub = Hub::new();
    let ((client, proxy), other) = (hub.proxied_client(), hub.client("other"));
    let old = put(&client, "file", b"old");
    proxy.set(Link::RepliesStalled);
    put(&other, "next", b"new");
    retrying(|| other.rename(CTX, (ROOT, b"next"), (ROOT, b"file"), RenameMode::Replace, false)).unwrap();
    assert_eq!(find(&client, "file"), Ok(old), "the name is cached");
    proxy.set(Link::Up);
    assert_eq!(client.open(CTX, old, OpenFlags::READ), Err(Error::Stale));
    assert_eq!(get(&client, "file"), b"new");
}

#[test]
fn a_change_never_follows_a_directory_that_was_moved() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let dir = retrying(|| client.mknod(CTX, ROOT, b"dir", NewKind::Directory, 0o755)).unwrap().node;
    proxy.set(Link::RepliesStalled);
    hub.local().rename(CTX, (ROOT, b"dir"), (ROOT, b"moved"), RenameMode::Replace, false).unwrap();
    assert_eq!(find(&client, "dir"), Ok(dir));
    proxy.set(Link::Up);
    assert_eq!(client.mknod(CTX, dir, b"new", NewKind::Fifo, 0o644), Err(Error::Stale));
    assert_eq!(find(&client, "dir"), Err(Error::NotFound));
    assert_eq!(hub.local().lookup(CTX, find(hub.local(), "moved").unwrap(), b"new"), Err(Error::NotFound));
}

#[test]
fn writes_and_attribute_changes_do_not_wait_for_the_server() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let (file, handle) = create(&client, "file");
    proxy.set(Link::RepliesStalled);
    let before = client.state().requests;
    for offset in 0..1000 {
        assert_eq!(client.write(CTX, file, handle, Position::At(offset), b"x"), Ok(1));
    }
    let attr = client.setattr(CTX, file, None, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).unwrap();
    assert_eq!((attr.size(), attr.inode.mode), (1000, 0o600));
    assert!(client.state().requests - before < 500, "the writes share requests");
    proxy.set(Link::Up);
    close(&client, (file, handle)).unwrap();
    let stored = hub.local().lookup(CTX, ROOT, b"file").unwrap();
    assert_eq!((stored.size(), stored.inode.mode), (1000, 0o600));
}

#[test]
fn an_unlock_follows_the_writes_to_other_files() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let ((lock, lock_handle), (data, handle)) = (create(&client, "lock"), create(&client, "data"));
    client.lock(CTX, lock, lock_handle, &WHOLE_FILE, false).unwrap();
    let is_locked = || hub.local().test_lock(CTX, find(hub.local(), "lock").unwrap(), &WHOLE_FILE).unwrap().is_some();
    proxy.set(Link::RepliesStalled);
    let before = client.state().requests;
    client.write(CTX, data, handle, Position::At(0), b"new").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| client.unlock(CTX, lock, &WHOLE_FILE).unwrap());
        wait_until("the write and the unlock are sent", TIMEOUT, || {
            Ok(client.state().requests == before + 2 && get(hub.local(), "data") == b"new")
        })
        .unwrap();
        let was_locked = is_locked();
        proxy.set(Link::Up);
        assert!(was_locked, "the client does not know yet that the write is done");
    });
    assert!(!is_locked());
}

#[test]
fn names_are_revoked_under_concurrent_replacements() {
    let hub = Hub::new();
    let (client, local) = (hub.client("admin"), hub.local());
    for round in 0..50 {
        let names = [0, 1, 2].map(|number| format!("{round}-{number}"));
        names.iter().for_each(|name| _ = put(local, name, b""));
        std::thread::scope(|scope| {
            for name in &names {
                scope.spawn(|| local.rename(CTX, (ROOT, name.as_bytes()), (ROOT, b"file"), RenameMode::Replace, false));
                let _ = find(&client, "file");
            }
        });
        // Its answer comes after the revocations.
        client.statfs(CTX, ROOT).unwrap();
        assert_eq!(find(&client, "file"), find(local, "file"), "round {round}");
    }
}

#[test]
fn a_failed_write_is_reported_by_close_and_once_by_fsync() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let (file, handle) = create(&client, "file");
    proxy.set(Link::RepliesStalled);
    let protection = Protection { immutable: true, append_only: false };
    hub.local().set_protection(CTX, find(hub.local(), "file").unwrap(), protection).unwrap();
    assert_eq!(client.write(CTX, file, handle, Position::At(0), b"lost"), Ok(4));
    proxy.set(Link::Up);
    assert_eq!(client.flush(CTX, file, handle, 0), Err(Error::NotPermitted));
    assert_eq!(client.fsync(CTX, file, handle, false), Err(Error::NotPermitted));
    assert_eq!(client.fsync(CTX, file, handle, false), Ok(()));
}

#[test]
fn a_handle_that_was_not_opened_for_reading_cannot_read() {
    let hub = Hub::new();
    let client = hub.client("admin");
    put(&client, "file", b"content");
    let (file, handle) = open(&client, "file", OpenFlags::WRITE).unwrap();
    assert_eq!(client.read(CTX, file, handle, 0, &mut [0; 7]), Err(Error::BadHandle));
}

#[test]
fn prefetched_content_is_right_and_is_dropped_when_the_file_changes() {
    let hub = Hub::new();
    let (client, mut random) = (hub.client("admin"), fastrand::Rng::with_seed(1));
    let mut data = vec![0; (5 << 20) + 17];
    random.fill(&mut data);
    put(&client, "file", &data);
    let (opened, before) = (open(&client, "file", OpenFlags::READ).unwrap(), client.state().requests);
    for (index, piece) in data.chunks(16 << 10).enumerate() {
        assert!(read(&client, opened, (index as u64) << 14, 16 << 10) == piece, "piece {index}");
    }
    assert!(client.state().requests - before < 40, "321 reads took {} requests", client.state().requests - before);
    for _ in 0..100 {
        let (offset, len) = (random.usize(..data.len() + 9), random.usize(1..2 << 20));
        assert!(
            read(&client, opened, offset as u64, len) == data[offset.min(data.len())..data.len().min(offset + len)]
        );
    }

    let opened = open(&client, "file", OpenFlags::READ).unwrap();
    let (file, handle) = open(hub.local(), "file", OpenFlags::WRITE).unwrap();
    hub.local().write(CTX, file, handle, Position::At(0), b"changed").unwrap();
    // The answer comes after the revocation.
    client.lock(CTX, opened.0, opened.1, &WHOLE_FILE, false).unwrap();
    assert_eq!(read(&client, opened, 0, 7), b"changed");
}

#[test]
fn a_removed_file_is_freed_although_a_client_has_seen_it() {
    let hub = Hub::new();
    let (client, other) = (hub.client("admin"), hub.client("other"));
    let files = ["own", "foreign"].map(|name| (put(&client, name, b"data"), find(hub.local(), name).unwrap()).1);
    retrying(|| client.unlink(CTX, ROOT, b"own")).unwrap();
    retrying(|| other.unlink(CTX, ROOT, b"foreign")).unwrap();
    wait_until("the server forgets the files", TIMEOUT, || {
        Ok(files.iter().all(|file| hub.local().cache().peek(*file).is_none()))
    })
    .unwrap();
}

#[test]
fn a_revoked_token_stops_open_handles_and_cached_answers() {
    let hub = Hub::new();
    let client = hub.client("admin");
    let (file, handle) = create(&client, "file");
    hub.guest.is_revoked.store(true, Ordering::SeqCst);
    let written = client.write(CTX, file, handle, Position::At(0), b"late").and(client.fsync(CTX, file, handle, false));
    assert_eq!(written, Err(Error::AccessDenied));
    assert_eq!(client.getattr(CTX, file, None), Err(Error::AccessDenied));
    assert_eq!(get(hub.local(), "file"), b"");
}

#[test]
fn a_new_socket_is_not_refused_for_its_path_because_bind_would_not_retry() {
    let hub = Hub::new();
    let client = hub.client("admin");
    let dir = retrying(|| client.mknod(CTX, ROOT, b"dir", NewKind::Directory, 0o755)).unwrap().node;
    assert_eq!(find(&client, "dir"), Ok(dir));
    hub.server.revoke_all();
    client.mknod(CTX, dir, b"socket", NewKind::Socket, 0o644).unwrap();
}
