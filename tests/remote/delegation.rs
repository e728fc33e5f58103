//! A client with the delegation of a branch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;
use nexus_kernel::command::RenameMode;
use nexus_kernel::vfs::{OpenFlags, Position};
use nexus_kernel::{Error, FileSystem, conformance};
use nexus_remote::{ConnectOptions, Workspace};

use crate::fixture::*;

fn delegate(hub: &Hub) -> ConnectOptions {
    hub.volume.snapshots().create_branch(Some(ROOT), BRANCH, None).unwrap();
    ConnectOptions {
        workspace: Some(Workspace::Branch(BRANCH.to_owned())),
        delegate: true,
        ..ConnectOptions::default()
    }
}

#[test]
fn a_delegated_branch_conforms() {
    let hub = Hub::new();
    let (client, _proxy) = hub.proxied_client_with(&delegate(&hub));
    assert!(client.delegation().unwrap().is_held);
    conformance::file_system::run(&client, ROOT);
    assert_eq!(client.finish(), Ok(()));
}

#[test]
fn it_conforms_while_it_is_recalled_and_cut() {
    let hub = Hub::new();
    // Every reconnection outdates the resolved paths, and the suite works by ids and repeats no call.
    let (client, proxy) = hub.proxied_client_with(&ConnectOptions { checks_paths: false, ..delegate(&hub) });
    let branch = hub.volume.snapshots().open_branch(BRANCH).unwrap().root().zone();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                let sent = proxy.pieces_sent();
                wait_until("more pieces are sent", TIMEOUT, || {
                    Ok(is_done.load(Ordering::SeqCst) || proxy.pieces_sent() > sent + 7 + round % 23)
                })
                .unwrap();
                if round % 3 == 0 { hub.server.recall(branch) } else { proxy.cut() }
            }
        });
        let conforming = scope.spawn(|| {
            for round in (0..).take_while(|round| *round < 3 || client.state().reconnects < 5) {
                let name = format!("round{round}");
                let dir = client.mknod(CTX, ROOT, name.as_bytes(), nexus_kernel::command::NewKind::Directory, 0o755);
                conformance::file_system::run(&client, dir.unwrap().node);
            }
        });
        let result = conforming.join();
        is_done.store(true, Ordering::SeqCst);
        result.unwrap();
    });
    assert_eq!(client.finish(), Ok(()));
}

#[test]
fn small_files_need_no_round_trip() {
    let hub = Hub::new();
    let options = ConnectOptions { timeout: Duration::from_secs(5), ..delegate(&hub) };
    let (client, proxy) = hub.proxied_client_with(&options);
    put(&client, "first", b"");
    proxy.set(Link::Stalled);
    let file = put(&client, "new", b"content");
    client.rename(CTX, (ROOT, b"new"), (ROOT, b"renamed"), RenameMode::Replace, false).unwrap();
    assert_eq!((find(&client, "renamed"), find(&client, "new")), (Ok(file), Err(Error::NotFound)));
    assert_eq!(get(&client, "renamed"), b"content");
    let predicted = client.getattr(CTX, file, None).unwrap().inode;
    proxy.set(Link::Up);
    assert_eq!(client.finish(), Ok(()));

    let branch = hub.volume.snapshots().open_branch(BRANCH).unwrap();
    let made = hub.local().lookup(CTX, branch.root(), b"renamed").unwrap();
    assert_eq!(made.node.ino(), file.ino());
    assert_eq!((made.inode.size, made.inode.mtime, made.inode.ctime), (7, predicted.mtime, predicted.ctime));
}

#[test]
fn a_new_server_gets_each_unsent_change_once() {
    let mut hub = Hub::new();
    let (client, proxy) = hub.proxied_client_with(&delegate(&hub));
    put(&client, "first", b"1");
    proxy.set(Link::RepliesStalled);
    put(&client, "unconfirmed", b"2");
    proxy.set(Link::Stalled);
    put(&client, "unsent", b"3");
    let from = open(&client, "unsent", OpenFlags::READ).unwrap();
    let to = create(&client, "copy");
    assert_eq!(client.copy_file_range(CTX, (from.0, from.1, 0), (to.0, to.1, 0), 100), Ok(1));
    close(&client, from).and(close(&client, to)).unwrap();
    hub.restart();
    proxy.cut();
    proxy.set(Link::Up);
    assert_eq!(client.send_changes(), Ok(()));
    assert_eq!(["first", "unconfirmed", "unsent", "copy"].map(|name| get(&client, name)), [b"1", b"2", b"3", b"3"]);
}

#[test]
fn a_file_that_changes_while_it_is_prefetched_has_its_new_content() {
    let hub = Hub::new();
    for name in ["1", "2", "3", "4", "written", "emptied"] {
        put(hub.local(), name, b"old");
    }
    let (client, proxy) = hub.proxied_client_with(&delegate(&hub));
    assert_eq!(["1", "2", "3"].map(|name| get(&client, name)), [b"old"; 3]);
    let round_trips = || client.delegation().unwrap().round_trips;
    let (file, handle) = open(&client, "written", OpenFlags::WRITE).unwrap();
    let (reserving, _) = create(&client, "reserves");
    client.fsync(CTX, reserving, nexus_kernel::vfs::Handle::NONE, false).unwrap();
    proxy.set(Link::RepliesStalled);
    std::thread::scope(|scope| {
        let before = round_trips();
        scope.spawn(|| get(&client, "4"));
        wait_until("the first call is sent", TIMEOUT, || Ok(round_trips() > before)).unwrap();
        scope.spawn(|| {
            client.write(CTX, file, handle, Position::At(0), b"new").unwrap();
            open(&client, "emptied", OpenFlags { truncate: true, ..OpenFlags::WRITE }).unwrap();
        });
        wait_until("the second call is sent", TIMEOUT, || Ok(round_trips() > before + 1)).unwrap();
        proxy.set(Link::Up);
    });
    assert_eq!(get(&client, "written"), b"new");
    assert_eq!(get(&client, "emptied"), b"");
}

#[test]
fn an_awaited_change_does_not_land_behind_a_failed_one() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client_with(&delegate(&hub));
    let dir = client.mknod(CTX, ROOT, b"dir", nexus_kernel::command::NewKind::Directory, 0o755).unwrap().node;
    put(&client, "old", b"content");
    let branch = hub.volume.snapshots().open_branch_unfenced(BRANCH).unwrap();
    wait_until("the branch has the file", TIMEOUT, || Ok(hub.local().lookup(CTX, branch.root(), b"old").is_ok()))
        .unwrap();
    // A reservation lasts only while changes keep coming.
    put(&client, "busy", b"");
    proxy.set(Link::Stalled);
    put(&client, "lost", b"content");
    hub.volume.snapshots().notes().fence_clients(BRANCH, None).unwrap();
    std::thread::scope(|scope| {
        let before = client.state().requests;
        let renaming = scope.spawn(|| client.rename(CTX, (ROOT, b"old"), (dir, b"new"), RenameMode::Replace, false));
        wait_until("the rename is sent", TIMEOUT, || Ok(client.state().requests > before)).unwrap();
        proxy.set(Link::Up);
        assert!(renaming.join().unwrap().is_err());
    });
    assert!(hub.local().lookup(CTX, branch.root(), b"old").is_ok());
}

#[test]
fn a_fenced_client_with_nothing_left_to_send_goes_on() {
    let hub = Hub::new();
    hub.volume.snapshots().create_branch(Some(ROOT), BRANCH, None).unwrap();
    let notes = hub.volume.snapshots().notes();
    let changes = notes.client_changes(BRANCH, 1, "bob").unwrap();
    changes.reserve(1, 1).unwrap();
    notes.fence_clients(BRANCH, Some(1)).unwrap();
    assert_eq!(changes.check(), Ok(()));
    notes.fence_clients(BRANCH, Some(2)).unwrap();
    assert!(changes.check().is_err());
    assert_eq!(changes.finish().and_then(|()| changes.check()), Ok(()));
    assert_eq!(notes.accept_incomplete(BRANCH).unwrap(), None);
}
