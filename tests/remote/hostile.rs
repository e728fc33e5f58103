//! Limits, and clients that do not follow the protocol.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use nexus_harness::tool::wait_until;
use nexus_kernel::command::{NewKind, XattrMode};
use nexus_kernel::fs::XattrFlags;
use nexus_kernel::vfs::{OpenFlags, Position, SetAttr};
use nexus_kernel::{Error, FileSystem};
use nexus_proto::fs as pb;
use nexus_remote::{ConnectErrorKind, ConnectOptions, Limits, RemoteFs, fuzz};
use pb::client_message::Body;
use pb::request::Operation;
use prost::Message;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::fixture::*;

struct Connector(Option<UnixStream>);

impl tower_service::Service<tonic::transport::Uri> for Connector {
    type Response = TokioIo<tokio::net::UnixStream>;
    type Error = std::io::Error;
    type Future = std::future::Ready<std::io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<std::io::Result<()>> {
        Ok(()).into()
    }

    fn call(&mut self, _: tonic::transport::Uri) -> Self::Future {
        std::future::ready(tokio::net::UnixStream::from_std(self.0.take().unwrap()).map(TokioIo::new))
    }
}

async fn channel(hub: &Hub) -> Channel {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    hub.server.accept_local(theirs, Arc::new(hub.guest.clone())).unwrap();
    Endpoint::from_static("http://localhost").connect_with_connector(Connector(Some(ours))).await.unwrap()
}

/// Starts a session that sends these requests and stays open.
async fn send(hub: &Hub, requests: Vec<pb::Request>) -> Streaming<pb::ServerMessage> {
    send_after(hub, pb::Hello::default(), requests).await
}

async fn send_after(hub: &Hub, hello: pb::Hello, requests: Vec<pb::Request>) -> Streaming<pb::ServerMessage> {
    let bodies = [Body::Hello(hello)].into_iter().chain(requests.into_iter().map(Body::Request));
    let messages = tokio_stream::iter(bodies.map(|body| pb::ClientMessage { body: Some(body) }));
    let mut client = pb::file_system_client::FileSystemClient::new(channel(hub).await);
    client.session(messages.chain(tokio_stream::pending())).await.unwrap().into_inner()
}

fn request(slot: u32, file: u64, operation: Operation) -> pb::Request {
    let ticket = Some(pb::Ticket { slot, sequence: 1 });
    pb::Request { ticket, file, handle: 1, ordered: true, operation: Some(operation), ..Default::default() }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[test]
fn the_server_answers_health_checks() {
    let hub = Hub::new();
    runtime().block_on(async {
        let mut client = tonic_health::pb::health_client::HealthClient::new(channel(&hub).await);
        let answer = client.check(HealthCheckRequest { service: "nexus.fs.v1.FileSystem".to_owned() }).await;
        assert_eq!(answer.unwrap().get_ref().status(), ServingStatus::Serving);
    });
}

#[test]
fn too_large_a_message_and_too_many_requests_are_refused() {
    let hub = Hub::new();
    let large = request(0, 1, Operation::Write(pb::Write { offset: None, data: vec![0; 2 << 20].into() }));
    let beyond = request(256, 1, Operation::Getattr(pb::Empty {}));
    runtime().block_on(async {
        for (request, code) in [(large, Code::OutOfRange), (beyond, Code::ResourceExhausted)] {
            let mut errors = send(&hub, vec![request]).await.filter_map(Result::err);
            assert_eq!(errors.next().await.unwrap().code(), code);
        }
    });
}

#[test]
fn a_request_that_crosses_its_reply_is_not_run_again() {
    let (hub, (sender, outgoing)) = (Hub::new(), tokio::sync::mpsc::unbounded_channel());
    let send = |body| sender.send(pb::ClientMessage { body: Some(body) }).unwrap();
    runtime().block_on(async {
        send(Body::Hello(pb::Hello::default()));
        let mut client = pb::file_system_client::FileSystemClient::new(channel(&hub).await);
        let messages = client.session(UnboundedReceiverStream::new(outgoing)).await.unwrap().into_inner();
        let mut replies = messages.filter_map(|message| message.unwrap().reply);
        let open = request(0, 1, Operation::Opendir(pb::Empty {}));
        send(Body::Request(open.clone()));
        replies.next().await.unwrap();
        send(Body::Request(open));
        let ticket = Some(pb::Ticket { slot: 0, sequence: 2 });
        send(Body::Request(pb::Request { ticket, ..request(0, 1, Operation::Release(pb::Empty {})) }));
        assert_eq!(replies.next().await.unwrap(), pb::Reply { ticket, ..Default::default() });
    });
}

#[test]
fn a_client_that_does_not_read_is_not_served_further_and_holds_nobody_up() {
    let (hub, runtime) = (Hub::new(), runtime());
    let file = put(hub.local(), "file", &vec![7; 1 << 20]);
    let flags = Some(pb::OpenFlags { read: true, ..Default::default() });
    let open_it = request(0, file.0, Operation::Open(pb::Open { flags, cached_version: None }));
    let reads = (1..200).map(|slot| request(slot, file.0, Operation::Read(pb::Range { offset: 0, length: 1 << 20 })));
    let mut replies = runtime.block_on(send(&hub, [open_it].into_iter().chain(reads).collect()));
    wait_until("the server has eight requests", TIMEOUT, || Ok(hub.server.stats().requests >= 8)).unwrap();
    let client = hub.client("admin");
    let (file, handle) = open(&client, "file", OpenFlags::WRITE).unwrap();
    for _ in 0..100 {
        client.write(CTX, file, handle, Position::At(0), b"x").unwrap();
        client.flush(CTX, file, handle, 0).unwrap();
    }
    let served = hub.server.stats().requests - client.state().requests;
    assert!(served < 30, "{served} MiB of replies are waiting");
    let answered = (&mut replies).filter_map(|message| message.unwrap().reply).take(200).fold(0, |count, _| count + 1);
    assert_eq!(runtime.block_on(answered), 200);
}

#[test]
fn a_prefetch_needs_a_delegation_and_the_right_to_read_and_is_bounded() {
    let hub = Hub::new();
    let small = put(hub.local(), "small", b"small").0;
    let secret = put(hub.local(), "secret", SECRET).0;
    let largest = put(hub.local(), "largest", &vec![1; 128 << 10]).0;
    let too_large = put(hub.local(), "too large", &vec![1; (128 << 10) + 1]).0;
    hub.volume.snapshots().create_branch(Some(ROOT), BRANCH, None).unwrap();
    let outside = put(hub.local(), "outside", b"outside").0;
    let prefetch = |slot, files| request(slot, 1, Operation::Prefetch(pb::Prefetch { files }));
    let requests = vec![
        prefetch(0, vec![small]),
        request(1, 1, Operation::Delegate(pb::Empty {})),
        prefetch(2, vec![small, secret, too_large, outside, 1, u64::MAX]),
        prefetch(3, vec![largest; 20]),
        prefetch(4, vec![small; 1000]),
    ];
    let workspace = pb::Workspace { branch: BRANCH.to_owned(), client: vec![1; 16].into(), ..Default::default() };
    let replies: Vec<_> = runtime().block_on(async {
        let messages = send_after(&hub, pb::Hello { workspace: Some(workspace), ..Default::default() }, requests).await;
        messages.filter_map(|message| message.unwrap().reply).take(5).collect().await
    });
    assert!(replies[0].error.is_some() && replies[0].prefetched.is_empty());
    assert_eq!(replies[2].prefetched.iter().map(|whole| &*whole.data).collect::<Vec<_>>(), [b"small"]);
    assert!((1..=8).contains(&replies[3].prefetched.len()));
    assert!((1..=256).contains(&replies[4].prefetched.len()));
}

#[test]
fn connections_and_handles_are_limited_for_each_client() {
    let hub = Hub::with(Limits { connections_per_principal: 1, handles: 2, ..Limits::default() });
    let client = hub.client("bob");
    let second = RemoteFs::connect(&hub.endpoint(hub.address, "bob"), &ConnectOptions::default());
    assert_eq!(second.err().map(|error| error.kind), Some(ConnectErrorKind::Limit));
    let _open = ["a", "b"].map(|name| create(&client, name));
    let error = open(&client, "a", OpenFlags::READ).unwrap_err();
    assert!(error.to_string().contains("too many open files: a client may have 2"), "{error}");
    assert_eq!(get(&hub.client("alice"), "a"), b"");
}

#[test]
fn a_server_with_another_key_is_refused() {
    let (hub, other) = (Hub::new(), Hub::new());
    let connected = RemoteFs::connect(&hub.endpoint(other.address, "bob"), &ConnectOptions::default());
    assert_eq!(connected.err().map(|error| error.kind), Some(ConnectErrorKind::Certificate));
}

#[test]
fn only_an_admin_can_make_files_that_confer_privileges() {
    let hub = Hub::new();
    let (admin, bob) = (hub.client("admin"), hub.client("bob"));
    let (file, setuid) = (put(&bob, "program", b"x"), SetAttr { mode: Some(0o6755), ..SetAttr::default() });
    assert_eq!(bob.setattr(CTX, file, None, &SetAttr { mode: Some(0o2644), ..setuid }).unwrap().inode.mode, 0o644);
    assert_eq!(bob.setattr(CTX, file, None, &setuid).unwrap().inode.mode, 0o755);
    assert_eq!(
        retrying(|| bob.mknod(CTX, ROOT, b"disk", NewKind::BlockDevice(0x800), 0o666)),
        Err(Error::NotPermitted)
    );
    let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
    assert_eq!(bob.setxattr(CTX, file, b"security.capability", b"x", flags), Err(Error::NotPermitted));

    assert_eq!(admin.setattr(CTX, find(&admin, "program").unwrap(), None, &setuid).unwrap().inode.mode, 0o6755);
    let acl =
        [&[2, 0, 0, 0][..], &[1, 0, 7, 0], &[255; 4], &[4, 0, 5, 0], &[255; 4], &[32, 0, 5, 0], &[255; 4]].concat();
    assert_eq!(bob.setxattr(CTX, file, b"system.posix_acl_access", &acl, flags), Err(Error::NotPermitted));
    admin.setxattr(CTX, file, b"trusted.x", b"x", flags).unwrap();
    assert_eq!(
        (bob.getxattr(CTX, file, b"trusted.x"), bob.listxattr(CTX, file)),
        (Err(Error::NoAttribute), Ok(Vec::new()))
    );
    let (file, handle) = open(&bob, "program", OpenFlags::WRITE).unwrap();
    bob.write(CTX, file, handle, Position::At(0), b"y").unwrap();
    assert_eq!(hub.local().lookup(CTX, ROOT, b"program").unwrap().inode.mode, 0o755, "although bob claims to be root");
}

/// A request whose numbers and names are likely to hit a file, a handle or a boundary.
fn random_request(random: &mut fastrand::Rng) -> pb::Request {
    let numbers = [0, 1, 1, 1, 2, 2, 3, 4, 5, 4096, 1 << 20, 1 << 48, i64::MAX as u64, u64::MAX - 1, u64::MAX];
    let names = ["a", "b", "c", ".", "..", "", "a/b", "\0", ".snapshots", "user.x", "system.posix_acl_access"];
    let [a, b, c, file, handle] = [(); 5].map(|()| random.choice(numbers).unwrap());
    let [name, other] = [(); 2].map(|()| bytes::Bytes::from_static(random.choice(names).unwrap().as_bytes()));
    let (mode, yes, no, empty) = (random.u32(..1 << 16), random.bool(), random.bool(), pb::Empty {});
    let flags = Some(pb::OpenFlags { read: true, write: yes, truncate: no, ..Default::default() });
    let (range, entry) = (pb::Range { offset: a, length: b }, pb::Entry { dir: a, name: other.clone() });
    let lock = pb::Lock { owner: c, flock: yes, exclusive: no, start: a, end: b, ..Default::default() };
    let time = Some(pb::SetTime { at: Some(pb::Time { sec: b as i64, nsec: c as u32 }) });
    let operations = [
        Operation::Lookup(name.clone()),
        Operation::Setattr(pb::SetAttr { size: yes.then_some(a), mode: Some(mode), mtime: time, ..Default::default() }),
        Operation::Mknod(pb::Mknod { name: name.clone(), mode, rdev: 0, target: other.clone() }),
        Operation::Link(entry.clone()),
        Operation::Unlink(name.clone()),
        Operation::Rmdir(name.clone()),
        Operation::Rename(pb::Rename { name: name.clone(), to: Some(entry), mode: c as i32, whiteout: yes }),
        Operation::Open(pb::Open { flags, cached_version: None }),
        Operation::Create(pb::Create { name: name.clone(), mode, flags }),
        Operation::Tmpfile(mode),
        Operation::Read(range),
        Operation::Write(pb::Write { offset: yes.then_some(a), data: other.clone() }),
        Operation::Flush(c),
        Operation::Release(empty),
        Operation::Fallocate(pb::Fallocate { mode: c as i32, range: Some(range) }),
        Operation::Seek(pb::Seek { offset: a, hole: yes }),
        Operation::Copy(pb::Copy { source_handle: handle, source: Some(range), offset: c }),
        Operation::Opendir(empty),
        Operation::Readdir(a),
        Operation::Readlink(empty),
        Operation::Setxattr(pb::SetXattr { name, value: other, mode: 0, kill_setgid: yes }),
        Operation::TestLock(lock),
        Operation::Lock(lock),
        Operation::Unlock(lock),
    ];
    pb::Request { file, handle: handle % 3, operation: random.choice(operations), ..Default::default() }
}

#[test]
fn random_and_damaged_requests_harm_neither_the_server_nor_the_volume() {
    let (hub, mut replies) = (Hub::new(), 0);
    for seed in 0..40 {
        let (mut random, mut input) = (fastrand::Rng::with_seed(seed), Vec::new());
        for _ in 0..300 {
            let message = pb::ClientMessage { body: Some(Body::Request(random_request(&mut random))) };
            message.encode_length_delimited(&mut input).unwrap();
        }
        for _ in 0..seed % 4 {
            *random.choice(&mut input).unwrap() = random.u8(..);
        }
        replies += fuzz::run_session(&hub.server, Arc::new(hub.guest.clone()), &input);
    }
    assert!(replies >= 3000, "only {replies} requests were answered");
    let report = hub.volume.check(true).unwrap();
    assert!(report.findings.is_empty(), "{report:?}");
}
