//! Tests of both sides of the control socket.

use std::io::{BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nexus_errors::{CodedResult, error};
use nexus_remote::lines::MAX_REPLY_BYTES;
use nexus_services::Caller;
use serde_json::{Value, json};

use super::*;

struct Echo;

fn only_the_owner(peer: &Peer) -> CodedResult<Caller> {
    peer.is_owner().then_some(Caller::OWNER).ok_or_else(|| error!(PermissionDenied, "permission denied"))
}

impl Responder for Echo {
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
        only_the_owner(peer)
    }

    fn respond(&self, Incoming { request, .. }: Incoming<'_>, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        if let Request::Scrub { after } = request {
            (0..after).try_for_each(|bytes| parts(Reply::Reclaimed { bytes }))?;
        }
        match request {
            Request::Check { deep } => {
                Ok(Reply::Findings { findings: vec![format!("deep {deep}")], checked: String::new() })
            }
            Request::Sync => Ok(Reply::Done),
            Request::Gc => {
                Ok(Reply::Findings { findings: vec!["x".repeat(MAX_REPLY_BYTES as usize)], checked: String::new() })
            }
            other => Err(error!(Unsupported, "no {other:?} today")),
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn requests_are_answered_at_a_path_of_any_length() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("long".repeat(50));
    std::fs::create_dir(&dir).unwrap();
    let path = dir.join("control.sock");
    let server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let client = Client::new(&path);
    assert_eq!(client.ask(&Request::Sync, TIMEOUT).unwrap(), Reply::Done);
    let reply = client.ask(&Request::Check { deep: true }, TIMEOUT).unwrap();
    assert_eq!(reply, Reply::Findings { findings: vec!["deep true".to_owned()], checked: String::new() });
    let error = client.ask(&Request::Status, TIMEOUT).unwrap_err().to_string();
    assert_eq!(error, "no Status today");
    let error = client.ask(&Request::Gc, TIMEOUT).unwrap_err().to_string();
    assert_eq!(error, "the reply is too long");
    drop(server);
    assert!(!path.exists());
    assert!(matches!(client.ask(&Request::Sync, TIMEOUT), Err(ControlError::NobodyThere(_))));
}

#[test]
fn parts_arrive_in_order_before_the_result() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let (_server, mut parts) = (ControlSocket::start(&path, Arc::new(Echo)).unwrap(), Vec::new());
    let result = Client::new(&path).stream(&Request::Scrub { after: 1000 }, TIMEOUT, &mut |part| {
        parts.push(part);
        Ok(())
    });
    assert_eq!(parts, (0..1000).map(|bytes| Reply::Reclaimed { bytes }).collect::<Vec<_>>());
    assert_eq!(result.unwrap_err().to_string(), "no Scrub { after: 1000 } today");
}

#[test]
fn a_stale_socket_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    drop(UnixListener::bind(&path).unwrap());
    assert!(matches!(Client::new(&path).ask(&Request::Sync, TIMEOUT), Err(ControlError::NobodyThere(_))));
    let _server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
    assert_eq!(Client::new(&path).ask(&Request::Sync, TIMEOUT).unwrap(), Reply::Done);
}

#[test]
fn malformed_requests_are_rejected_and_the_server_survives() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let _server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
    let too_long = vec![b'x'; MAX_REQUEST_BYTES as usize];
    let cases: [(&[u8], &str); 7] = [
        (b"hello\n", "invalid request"),
        (b"{\"version\":3,\"request\":{\"do\":\"sync\"}}\n", "speaks version 2"),
        (b"{\"version\":2,\"request\":{\"do\":\"format\"}}\n", "unknown variant"),
        (b"{\"version\":2,\"request\":{\"do\":\"check\"}}\n", "missing field"),
        (b"{\"version\":1,\"request\":{\"do\":\"sync\"}}", "truncated message"),
        (b"\xff\xfe\n", "invalid request"),
        (&too_long, "longer than 1048576"),
    ];
    for (line, expected) in cases {
        let mut stream = UnixStream::connect(&path).unwrap();
        stream.write_all(line).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains(expected), "{:?}: {answer}", String::from_utf8_lossy(line));
    }
    assert_eq!(Client::new(&path).ask(&Request::Sync, TIMEOUT).unwrap(), Reply::Done);
}

/// Writes to the descriptor that it is sent.
struct Reporter;

impl Responder for Reporter {
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
        only_the_owner(peer)
    }

    fn respond(&self, request: Incoming<'_>, _: &mut Parts<'_>) -> CodedResult<Reply> {
        let fd = request.fd.ok_or_else(|| error!(Protocol, "no descriptor"))?;
        assert_eq!(rustix::io::fcntl_getfd(&fd), Ok(rustix::io::FdFlags::CLOEXEC));
        write!(std::fs::File::from(fd), "received").unwrap();
        Ok(Reply::Done)
    }
}

#[test]
fn a_descriptor_arrives_with_a_request_of_any_length_and_is_then_closed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let (_server, client) = (ControlSocket::start(&path, Arc::new(Reporter)).unwrap(), Client::new(&path));
    let (mut reader, writer) = std::io::pipe().unwrap();
    let request = |length| Request::Remount { options: "x".repeat(length) };
    assert_eq!(client.ask_with_fd(&request(1_000_000), writer.as_fd(), TIMEOUT).unwrap(), Reply::Done);
    drop(writer);
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(text, "received");
    assert_eq!(client.ask(&request(1), TIMEOUT).unwrap_err().to_string(), "no descriptor");
    assert!(client.ask(&request(1 << 20), TIMEOUT).unwrap_err().to_string().contains("longer than 1048576"));
}

/// Sends one line, and returns the answer.
fn answer_to(path: &Path, line: &str) -> Value {
    let mut stream = UnixStream::connect(path).unwrap();
    writeln!(stream, "{line}").unwrap();
    serde_json::from_reader(stream).unwrap()
}

#[test]
fn a_command_of_the_last_release_is_served_and_an_older_one_is_told_to_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let _server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
    let answer = answer_to(&path, r#"{"version":1,"request":{"do":"sync"}}"#);
    assert_eq!(answer, json!({ "version": 1, "reply": { "is": "done" } }));

    let report = r#"{"do":"runs","ask":{"op":"report","number":1,"connections":[],"applied":0}}"#;
    let answer = answer_to(&path, &format!(r#"{{"version":1,"request":{report}}}"#));
    let text = answer["error"].as_str().unwrap();
    assert!(text.starts_with("this command is older than 0.5.0") && text.contains(": upgrade nexus-fuse"), "{text}");
}

#[test]
fn a_share_is_taken_under_both_names_and_sent_under_the_one_that_has_all_fields() {
    let plain = json!({ "zone": "share", "inode": 1, "name": "x", "ttl_sec": 2, "replicas": null, "open": false });
    let full = json!({
        "zone": "share_with", "inode": 1, "name": "x", "ttl_sec": 2, "replicas": null, "open": false, "mode": "strong",
        "ids": null
    });
    for sent in [&plain, &full] {
        let request: ZoneRequest = serde_json::from_value(sent.clone()).unwrap();
        assert_eq!(serde_json::to_value(request).unwrap(), full);
    }
}

/// Answers as a daemon of an earlier release does, while `client` runs. Returns the requests that it has executed.
fn as_release(release: &str, path: &Path, client: impl FnOnce()) -> Vec<Value> {
    let listener = UnixListener::bind(path).unwrap();
    let refusal = |text: &str| match release {
        "0.1.0" => json!({ "version": 1, "error": text }),
        _ => json!({ "version": 1, "error": text, "code": "unsupported" }),
    };
    let serve = || {
        let mut executed = Vec::new();
        for mut stream in listener.incoming().map_while(Result::ok) {
            let Some(line) = socket::read_line(&mut BufReader::new(&stream), 1000).unwrap() else { continue };
            let line: Value = serde_json::from_slice(&line).unwrap();
            let answer = if line["version"] != 1 {
                refusal("the daemon speaks version 1 of the control protocol, but the command line speaks version 2")
            } else if line["request"]["ask"]["op"] != "take_news" {
                executed.push(line);
                json!({ "version": 1, "reply": { "is": "done" } })
            } else if release == "0.5.0" {
                refusal("invalid request: missing field `number` at line 1 column 62")
            } else {
                refusal("invalid request: unknown variant `take_news`, expected one of `inherit`, `start`")
            };
            writeln!(stream, "{answer}").unwrap();
        }
        executed
    };
    std::thread::scope(|scope| {
        let daemon = scope.spawn(serve);
        client();
        rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap();
        daemon.join().unwrap()
    })
}

#[test]
fn a_daemon_of_the_last_release_executes_a_request_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let mut reply = None;
    let executed = as_release("0.5.0", &path, || reply = Client::new(&path).ask(&Request::Unmount, TIMEOUT).ok());
    assert_eq!(reply, Some(Reply::Done));
    assert_eq!(executed, [json!({ "version": 1, "request": { "do": "unmount" } })]);
}

#[test]
fn an_older_daemon_is_refused_before_it_executes_anything() {
    let pid = std::process::id();
    let kill = format!("stop it with `kill {pid}`");
    // The last has recorded its id in another namespace.
    for (release, recorded_pid, advice) in
        [("0.1.0", pid, &*kill), ("0.4.0", pid, &*kill), ("0.4.0", pid + 1, "stop it with SIGTERM")]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut lock = std::fs::File::create(dir.path().join("LOCK")).unwrap();
        lock.lock().unwrap();
        writeln!(lock, "pid {recorded_pid}").unwrap();
        let path = dir.path().join("control.sock");
        let mut error = None;
        let executed = as_release(release, &path, || error = Client::new(&path).ask(&Request::Gc, TIMEOUT).err());
        let text = error.unwrap().to_string();
        assert!(text.starts_with("the daemon is older than 0.5.0") && text.contains(advice), "{release}: {text}");
        assert!(executed.is_empty(), "{release}: {executed:?}");
    }
}

#[test]
fn a_current_daemon_gets_a_request_once_even_if_it_does_not_support_it() {
    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Responder for Counter {
        fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
            self.0.fetch_add(1, Ordering::Relaxed);
            only_the_owner(peer)
        }

        fn respond(&self, request: Incoming<'_>, parts: &mut Parts<'_>) -> CodedResult<Reply> {
            Echo.respond(request, parts)
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let counter = Arc::new(Counter::default());
    let _server = ControlSocket::start(&path, counter.clone()).unwrap();
    assert_eq!(Client::new(&path).ask(&Request::Sync, TIMEOUT).unwrap(), Reply::Done);
    assert_eq!(Client::new(&path).ask(&Request::Status, TIMEOUT).unwrap_err().to_string(), "no Status today");
    assert_eq!(counter.0.load(Ordering::Relaxed), 2);
}

#[test]
fn no_error_repeats_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let _server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
    for (line, expected) in [
        (r#"{"version":1,"request":{"do":"sync"},"token":"secret"}"#, "permission denied"),
        (r#"{"version":1,"request":{"do":"sync"},"token":["secret"]}"#, "invalid request"),
        (r#"{"version":1,"token":"secret"#, "invalid request"),
        (r#""secret""#, "invalid request"),
    ] {
        let mut stream = UnixStream::connect(&path).unwrap();
        writeln!(stream, "{line}").unwrap();
        let answer = std::io::read_to_string(stream).unwrap();
        assert!(answer.contains(expected) && !answer.contains("secret"), "{line}: {answer}");
    }
}

#[test]
fn a_shared_socket_replaces_only_a_stale_socket_and_removes_only_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (path, link) = (dir.path().join("shared.sock"), dir.path().join("link"));
    let refusal = |path| Listener::shared(path).err().unwrap().to_string();
    let other = UnixListener::bind(&path).unwrap();
    assert_eq!(refusal(&path), "another program is listening on it");
    // Another test's child process may have a copy of the descriptor for a moment.
    rustix::net::shutdown(&other, rustix::net::Shutdown::Both).unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    assert_eq!(refusal(&link), "it exists and is not a socket");
    let listener = Listener::shared(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o666);
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "text").unwrap();
    drop(listener);
    assert_eq!(refusal(&path), "it exists and is not a socket");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "text");
}

#[test]
fn idle_connections_to_the_shared_socket_do_not_hold_up_the_owner() {
    let dir = tempfile::tempdir().unwrap();
    let (private, shared) = (dir.path().join("control.sock"), dir.path().join("shared.sock"));
    let _private = ControlSocket::start(&private, Arc::new(Echo)).unwrap();
    let _shared = ControlSocket::on(Listener::shared(&shared).unwrap(), Arc::new(Echo)).unwrap();
    let _idle: Vec<_> = (0..server::MAX_CONNECTIONS_PER_USER).map(|_| UnixStream::connect(&shared).unwrap()).collect();
    let error = Client::new(&shared).ask(&Request::Sync, TIMEOUT).unwrap_err();
    assert_eq!(error.to_string(), "too many requests at once: try again");
    assert_eq!(Client::new(&private).ask(&Request::Sync, TIMEOUT).unwrap(), Reply::Done);
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config { cases: 64, failure_persistence: None, ..Default::default() })]

    #[test]
    fn any_text_survives_a_round_trip(options in "(?s).{0,100}") {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control.sock");
        let _server = ControlSocket::start(&path, Arc::new(Echo)).unwrap();
        let request = Request::Remount { options };
        let error = Client::new(&path).ask(&request, TIMEOUT).unwrap_err();
        assert_eq!(error.to_string(), format!("no {request:?} today"));
    }
}
