//! Lost connections, lost sessions, and locks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;
use nexus_kernel::fs::LockTicket;
use nexus_kernel::vfs::{OpenFlags, Position};
use nexus_kernel::{Error, FileSystem};
use nexus_remote::{ConnectOptions, Limits, RemoteFs};

use crate::fixture::*;

#[test]
fn a_change_whose_reply_was_lost_takes_effect_once() {
    let hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let (file, handle) = create(&client, "file");
    proxy.set(Link::RepliesStalled);
    client.write(CTX, file, handle, Position::End, b"once").unwrap();
    wait_until("the write arrives", TIMEOUT, || Ok(get(hub.local(), "file") == b"once")).unwrap();
    proxy.cut();
    proxy.set(Link::Up);
    close(&client, (file, handle)).unwrap();
    assert_eq!((get(hub.local(), "file"), client.state().reconnects), (b"once".to_vec(), 1));
}

#[test]
fn appends_and_locks_survive_many_cuts() {
    let hub = Hub::new();
    let ((client, proxy), is_done) = (hub.proxied_client(), AtomicBool::new(false));
    let (file, handle) = create(&client, "log");
    client.lock(CTX, file, handle, &WHOLE_FILE, false).unwrap();
    let mut expected = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                let sent = proxy.pieces_sent();
                wait_until("more pieces are sent", TIMEOUT, || {
                    Ok(is_done.load(Ordering::SeqCst) || proxy.pieces_sent() > sent + 20)
                })
                .unwrap();
                proxy.cut();
            }
        });
        for number in (0..).take_while(|_| client.state().reconnects < 5) {
            let line = format!("{number}\n");
            client.write(CTX, file, handle, Position::End, line.as_bytes()).unwrap();
            expected.extend(line.bytes());
            assert_eq!(client.getattr(CTX, file, None).unwrap().size(), expected.len() as u64);
        }
        is_done.store(true, Ordering::SeqCst);
    });
    assert!(hub.local().test_lock(CTX, find(hub.local(), "log").unwrap(), &WHOLE_FILE).unwrap().is_some());
    close(&client, (file, handle)).unwrap();
    assert!(get(hub.local(), "log") == expected);
}

#[test]
fn after_a_restart_handles_reopen_and_lost_locks_fence_theirs() {
    let mut hub = Hub::new();
    let (client, _proxy) = hub.proxied_client();
    let [plain, locked, unlocked] = ["plain", "locked", "unlocked"].map(|name| create(&client, name));
    for (file, handle) in [locked, unlocked] {
        client.lock(CTX, file, handle, &WHOLE_FILE, false).unwrap();
    }
    client.unlock(CTX, unlocked.0, &WHOLE_FILE).unwrap();
    hub.restart();
    wait_until("the client reconnects", TIMEOUT, || Ok(client.state().reconnects == 1)).unwrap();
    for (file, handle) in [plain, unlocked] {
        client.write(CTX, file, handle, Position::At(0), b"after").unwrap();
        close(&client, (file, handle)).unwrap();
    }
    assert_eq!((find(&client, "plain"), get(hub.local(), "plain")), (Ok(plain.0), b"after".to_vec()));
    assert_eq!(client.write(CTX, locked.0, locked.1, Position::At(0), b"x"), Err(Error::LockLost));
    assert_eq!(close(&client, locked), Err(Error::LockLost));
    wait_until("all handles are released", TIMEOUT, || Ok(hub.server.clients()[0].handles == 0)).unwrap();
}

#[test]
fn a_change_whose_outcome_is_unknown_fails_with_eio() {
    let mut hub = Hub::new();
    let (client, proxy) = hub.proxied_client();
    let (file, handle) = create(&client, "file");
    proxy.set(Link::RepliesStalled);
    client.write(CTX, file, handle, Position::End, b"once").unwrap();
    wait_until("the write arrives", TIMEOUT, || Ok(get(hub.local(), "file") == b"once")).unwrap();
    proxy.set(Link::Down);
    hub.restart();
    proxy.set(Link::Up);
    assert!(matches!(close(&client, (file, handle)), Err(Error::Unavailable(_))));
    assert_eq!(get(&client, "file"), b"once");
}

#[test]
fn a_client_that_stays_away_times_out_and_loses_its_locks() {
    let hub = Hub::with(Limits { lease: Duration::from_secs(3), ..Limits::default() });
    let (client, proxy) =
        hub.proxied_client_with(&ConnectOptions { timeout: Duration::from_secs(1), ..Default::default() });
    let (file, handle) = create(&client, "file");
    client.lock(CTX, file, handle, &WHOLE_FILE, false).unwrap();
    let (same, local) = open(hub.local(), "file", OpenFlags::WRITE).unwrap();
    assert_eq!(hub.local().lock(CTX, same, local, &WHOLE_FILE, false), Err(Error::Conflict));
    proxy.set(Link::Down);
    wait_until("the client reports the outage", TIMEOUT, || Ok(client.state().problem.is_some())).unwrap();
    assert!(matches!(client.unlink(CTX, ROOT, b"file"), Err(Error::Unavailable(_))));
    hub.local().lock(CTX, same, local, &WHOLE_FILE, true).unwrap();
    proxy.set(Link::Up);
    wait_until("the outage ends", TIMEOUT, || Ok(client.state().problem.is_none())).unwrap();
    assert_eq!(client.fsync(CTX, file, handle, false), Err(Error::LockLost));
    assert_eq!(find(&client, "file"), Ok(file), "a call that has timed out unsent is dropped");
}

#[test]
fn a_wait_for_a_lock_can_be_cancelled_and_owners_of_two_clients_differ() {
    let hub = Hub::new();
    let (first, second, ticket) = (hub.client("admin"), hub.client("admin"), LockTicket::default());
    let (file, handle) = create(&first, "file");
    first.lock(CTX, file, handle, &WHOLE_FILE, false).unwrap();
    let (same, other) = open(&second, "file", OpenFlags::WRITE).unwrap();
    second.unlock(CTX, same, &WHOLE_FILE).unwrap();
    ticket.cancel();
    assert_eq!(second.lock(&CTX.with_cancel(&ticket), same, other, &WHOLE_FILE, true), Err(Error::Interrupted));
    first.close();
    assert_eq!(second.lock(CTX, same, other, &WHOLE_FILE, true), Ok(()));
}

#[test]
fn a_lock_that_is_granted_to_a_released_handle_is_given_back() {
    let hub = Hub::new();
    let client = hub.client("bob");
    let (file, waiter) = create(&client, "file");
    let (same, holder) = open(hub.local(), "file", OpenFlags::WRITE).unwrap();
    hub.local().lock(CTX, same, holder, &WHOLE_FILE, false).unwrap();
    std::thread::scope(|scope| {
        let before = hub.server.stats().requests;
        let waiting = scope.spawn(|| client.lock(CTX, file, waiter, &WHOLE_FILE, true));
        wait_until("the lock request arrives", TIMEOUT, || Ok(hub.server.stats().requests > before)).unwrap();
        client.release(CTX, file, waiter).unwrap();
        wait_until("all handles are released", TIMEOUT, || Ok(hub.server.clients()[0].handles == 0)).unwrap();
        hub.local().unlock(CTX, same, &WHOLE_FILE).unwrap();
        assert_eq!(waiting.join().unwrap(), Err(Error::BadHandle));
    });
    assert_eq!(hub.local().lock(CTX, same, holder, &WHOLE_FILE, false), Ok(()));
}

#[test]
fn a_lock_that_was_interrupted_during_an_outage_does_not_undo_its_retry() {
    let hub = Hub::new();
    let ((client, proxy), ticket) = (hub.proxied_client(), LockTicket::default());
    let (file, handle) = create(&client, "file");
    let is_locked = || hub.local().test_lock(CTX, find(hub.local(), "file").unwrap(), &WHOLE_FILE).unwrap().is_some();
    proxy.set(Link::RepliesStalled);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| client.lock(&CTX.with_cancel(&ticket), file, handle, &WHOLE_FILE, true));
        wait_until("the file is locked", TIMEOUT, || Ok(is_locked())).unwrap();
        proxy.set(Link::Down);
        ticket.cancel();
        assert_eq!(first.join().unwrap(), Err(Error::Interrupted));
        let before = client.state().requests;
        let second = scope.spawn(|| client.lock(CTX, file, handle, &WHOLE_FILE, true));
        wait_until("the second lock request is sent", TIMEOUT, || Ok(client.state().requests > before)).unwrap();
        proxy.set(Link::Up);
        assert_eq!(second.join().unwrap(), Ok(()));
    });
    client.fsync(CTX, file, handle, false).unwrap();
    assert!(is_locked());
}

#[test]
fn closes_share_one_timeout_and_reach_the_server_later() {
    let hub = Hub::new();
    let timeout = Duration::from_secs(2);
    let (client, proxy) = hub.proxied_client_with(&ConnectOptions { timeout, ..Default::default() });
    let files: Vec<_> = (0..20).map(|number| create(&client, &number.to_string())).collect();
    proxy.set(Link::Down);
    wait_until("the client reports the outage", TIMEOUT, || Ok(client.state().problem.is_some())).unwrap();
    let start = std::time::Instant::now();
    files.iter().for_each(|file| assert!(matches!(close(&client, *file), Err(Error::Unavailable(_)))));
    assert!(start.elapsed() < timeout * 15);
    proxy.set(Link::Up);
    wait_until("all handles are released", TIMEOUT, || Ok(hub.server.clients()[0].handles == 0)).unwrap();
}

#[test]
fn a_disconnected_session_makes_room_for_a_new_one_unless_it_has_locks() {
    let hub = Hub::with(Limits { connections_per_principal: 2, lease: Duration::from_secs(600), ..Limits::default() });
    let (locker, locker_proxy) = hub.proxied_client();
    let (file, handle) = create(&locker, "locked");
    locker.lock(CTX, file, handle, &WHOLE_FILE, false).unwrap();
    locker_proxy.set(Link::Down);
    let (writer, writer_proxy) = hub.proxied_client();
    let (written, written_handle) = create(&writer, "written");
    writer_proxy.set(Link::Down);

    let endpoint = hub.endpoint(hub.address, "admin");
    wait_until(
        "a client can connect",
        TIMEOUT,
        || Ok(RemoteFs::connect(&endpoint, &ConnectOptions::default()).is_ok()),
    )
    .unwrap();
    assert!(hub.local().test_lock(CTX, find(hub.local(), "locked").unwrap(), &WHOLE_FILE).unwrap().is_some());

    writer_proxy.set(Link::Up);
    locker_proxy.set(Link::Up);
    writer.write(CTX, written, written_handle, Position::End, b"later").unwrap();
    close(&writer, (written, written_handle)).unwrap();
    assert_eq!(get(hub.local(), "written"), b"later");
}
