//! Tests of the Redis driver against a real server: conformance, addresses, TLS and outages.

use std::sync::mpsc::RecvTimeoutError;
use std::time::Instant;

use nexus_harness::servers::{Authority, Valkey};
use nexus_harness::tool::wait_until;
use nexus_kernel::conformance::cache_store::run_shared;

use super::*;

const LIMIT: Duration = Duration::from_secs(60);

fn open(url: &str) -> RedisCacheStore {
    RedisCacheStore::new(&url.parse().unwrap()).unwrap()
}

/// Waits until `channel` has this many subscribers, and sends each of them "hello".
fn await_subscribers(store: &RedisCacheStore, channel: &str, count: usize) {
    let subscribed = || Ok(store.publish(channel, "hello".into()) == Ok(count));
    wait_until("the subscriptions are in place", LIMIT, subscribed).unwrap();
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: Result<T>, cause: &str) {
    let Err(Error::Unavailable(message)) = result else { panic!("{result:?}") };
    assert!(message.contains(cause) && !message.contains(Valkey::PASSWORD), "{message}");
}

#[test]
#[ignore = "needs Valkey"]
fn conforms() {
    let server = Valkey::start().unwrap();
    run_shared(&open(&server.url()), &open(&server.url()));
}

#[test]
#[ignore = "needs Valkey"]
fn every_form_of_address_reaches_the_server() {
    let server = Valkey::start().unwrap();
    open(&server.url()).set(b"key", "value".into(), LIMIT).unwrap();
    for url in [server.url().replace("redis://", "valkey://"), server.socket_url()] {
        assert_eq!(open(&url).get(b"key"), Ok(Some("value".into())));
    }
    let wrong = server.url().replace(Valkey::PASSWORD, &format!("{}2", Valkey::PASSWORD));
    assert_unavailable(open(&wrong).get(b"key"), "WRONGPASS");
    for url in ["http://:secret@h", "redis://:secret@h/x", "redis://:secret@h?sslrootcert=f", "rediss://h/#insecure"] {
        assert!(!RedisCacheStore::check_url(&url.parse().unwrap()).unwrap_err().contains("secret"), "{url}");
    }
}

#[test]
#[ignore = "needs Valkey"]
fn tls_verifies_the_server() {
    let (server, other) = (Valkey::start_with_tls().unwrap(), Authority::new().unwrap());
    let trusting = |root: &Authority| open(&format!("{}?sslrootcert={}", server.url(), root.certificate().display()));
    let store = trusting(server.authority().unwrap());
    let receiver = store.subscribe("news").unwrap();
    await_subscribers(&store, "news", 1);
    assert_eq!(receiver.recv_timeout(LIMIT).unwrap(), "hello");
    assert_unavailable(trusting(&other).get(b"key"), "invalid peer certificate");
}

#[test]
#[ignore = "needs Valkey"]
fn commands_and_subscriptions_reconnect() {
    let mut server = Valkey::start().unwrap();
    let store = open(&server.url());
    let before = store.subscribe("before").unwrap();
    assert_eq!(store.get(b"key"), Ok(None));
    server.kill().unwrap();
    server.restart().unwrap();
    assert_eq!(store.get(b"key"), Ok(None), "a connection that died while idle is replaced");
    server.stop().unwrap();
    assert_unavailable(store.get(b"key"), "refused");
    let during = store.subscribe("during").unwrap();
    server.restart().unwrap();
    for (channel, receiver) in [("before", &before), ("during", &during)] {
        await_subscribers(&store, channel, 1);
        assert_eq!(receiver.recv_timeout(LIMIT).unwrap(), "hello");
    }
    drop(before);
    await_subscribers(&store, "before", 0);
    drop(store);
    assert_eq!(during.recv_timeout(LIMIT), Err(RecvTimeoutError::Disconnected));
}

#[test]
#[ignore = "needs Valkey"]
fn a_silent_server_times_out_and_later_calls_fail_at_once() {
    let server = Valkey::start().unwrap();
    let (connected, new) = (open(&server.url()), open(&server.url()));
    let receiver = connected.subscribe("news").unwrap();
    connected.set(b"key", "value".into(), LIMIT).unwrap();
    server.pause().unwrap();
    for store in [&connected, &new] {
        let start = Instant::now();
        assert_unavailable(store.get(b"key"), "did not respond");
        let first = start.elapsed();
        assert_unavailable(store.delete(b"key"), "did not respond");
        assert!(first < 10 * TIMEOUT && start.elapsed() < first + TIMEOUT.mul_f32(0.9), "{first:?}");
    }
    server.resume().unwrap();
    // The first connection of the subscription may count as a subscriber until the server notices that it is closed.
    let delivered = || Ok(connected.publish("news", "hello".into()).is_ok() && receiver.try_recv().is_ok());
    wait_until("a message arrives", LIMIT, delivered).unwrap();
    assert_eq!(connected.get(b"other"), Ok(None), "a late reply is not taken for that of another command");
}
