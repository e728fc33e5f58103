//! Tests that unauthorised and invalid requests are refused and counted.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use nexus_harness::tool::wait_until;
use nexus_kernel::Clock;
use nexus_proto as proto;
use nexus_proto::zone_api_service_client::ZoneApiServiceClient;
use nexus_proto::zone_transport_service_client::ZoneTransportServiceClient;
use tonic::Code;
use tonic::transport::Channel;

use super::fake::{CLIENT, Fixture, SERVER, TIMEOUT, ZONE, append, member};
use crate::cluster::pki::tls;
use crate::cluster::pki::*;
use crate::cluster::raft::MemberId;
use crate::cluster::rpc::connect::{Connector, Target};
use crate::cluster::rpc::convert;
use crate::cluster::rpc::*;

/// Waits until a refusal for `reason` has been counted.
fn wait_for_refusal(fixture: &Fixture, reason: Reason, count: u64) {
    wait_until(&format!("{reason:?} is counted"), TIMEOUT, || Ok(fixture.count(reason) >= count)).unwrap();
}

/// Opens a channel with the given TLS configuration and server name.
fn channel(fixture: &Fixture, config: rustls::ClientConfig, name: String) -> Channel {
    let target = Arc::new(Target::new(name, vec![fixture.address()], config));
    Connector::new(target, Timing::default()).channel(fixture.runtime.handle())
}

fn member_channel(fixture: &Fixture) -> Channel {
    let clock: Arc<dyn Clock> = fixture.clock.clone();
    channel(fixture, tls::client(&fixture.identity, &clock).unwrap(), ZONE.member_dns_name(SERVER))
}

fn anonymous_channel(fixture: &Fixture) -> Channel {
    let clock: Arc<dyn Clock> = fixture.clock.clone();
    let ca = fixture.fake.ca.lock().fingerprint();
    channel(fixture, tls::anonymous(ZONE, ca, &clock).unwrap(), ZONE.dns_name())
}

#[test]
fn without_a_certificate_only_joining_and_resolving_is_allowed() {
    let fixture = Fixture::new();
    let channel = anonymous_channel(&fixture);
    let header = convert::to_header(ZONE);
    fixture.runtime.block_on(async {
        let mut api = ZoneApiServiceClient::new(channel.clone());
        let request = proto::ReadIndexRequest { header: header.clone(), pledge: false };
        assert_eq!(api.read_index(request).await.unwrap_err().code(), Code::Unauthenticated);
        let request = proto::InviteRequest { header: header.clone(), ttl_s: 9, child: Default::default() };
        assert_eq!(api.invite_zone(request).await.unwrap_err().code(), Code::Unauthenticated);
        let mut transport = ZoneTransportServiceClient::new(channel);
        let request = proto::HeldRequest { header: header.clone(), inodes: vec![1], as_of: None };
        assert_eq!(transport.held(request).await.unwrap_err().code(), Code::Unauthenticated);
        let long = vec![Bytes::from(vec![b'x'; 200]); 400];
        let request = proto::ResolveRequest { header: header.clone(), components: long };
        assert_eq!(api.resolve(request).await.unwrap_err().code(), Code::OutOfRange);
        let request = proto::ResolveRequest { header, components: vec![] };
        assert!(api.resolve(request).await.is_ok());
    });
    assert_eq!((fixture.count(Reason::NoCertificate), fixture.count(Reason::TooLarge)), (3, 1));
    assert!(fixture.fake.callers.lock().is_empty());
}

#[test]
fn every_rpc_needs_a_certificate_unless_it_is_documented_as_open() {
    use tonic::codegen::{Service, http};
    let fixture = Fixture::new();
    let mut channel = anonymous_channel(&fixture);
    let page = include_str!("../../../../../docs/reference/privileges.md");
    let sources = [
        include_str!("../../../../../proto/zone_api.proto"),
        include_str!("../../../../../proto/zone_transport.proto"),
    ];
    let services = sources.iter().flat_map(|source| source.split("\nservice ").skip(1));
    for (service, source) in services.filter_map(|text| text.split_once(' ')) {
        for (method, _) in source.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split_once('(')) {
            let row = page.lines().find(|row| row.contains(&format!("`{method}`")));
            let is_open = row.unwrap_or_else(|| panic!("{method} is not documented")).starts_with("| anybody |");
            let request = http::Request::post(format!("/nexus.zone.v1.{service}/{method}"));
            let response = fixture.runtime.block_on(async {
                std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
                channel.call(request.body(tonic::body::Body::empty()).unwrap()).await.unwrap()
            });
            let code = tonic::Status::from_header_map(response.headers()).unwrap().code();
            // An open call gets as far as missing its message.
            assert_eq!(code, if is_open { Code::Internal } else { Code::Unauthenticated }, "{method}");
        }
    }
}

#[test]
fn a_certificate_of_another_zone_or_ca_is_refused() {
    let fixture = Fixture::new();
    for zone in [ZoneId([0xcc; 16]), ZONE] {
        let other = ZoneCa::create(zone, &*fixture.clock).unwrap();
        let identity = member(&other, CLIENT, &fixture.clock);
        // This client trusts the server's CA, so it is the server that rejects the handshake.
        let clock: Arc<dyn Clock> = fixture.clock.clone();
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(fixture.identity.ca_der().clone()).unwrap();
        let (chain, key) = identity.chain();
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.time_provider = tls::client(&identity, &clock).unwrap().time_provider;
        let channel = channel(&fixture, config, ZONE.member_dns_name(SERVER));
        let request = proto::ReadIndexRequest { header: convert::to_header(ZONE), pledge: false };
        let refused = fixture.runtime.block_on(ZoneApiServiceClient::new(channel).read_index(request));
        assert!(matches!(CallError::from(refused.unwrap_err()), CallError::Unreachable(_)));
        // A client that trusts only its own CA fails as well.
        let client = fixture.client_of(&identity, SERVER);
        assert!(matches!(fixture.runtime.block_on(client.read_index(TIMEOUT)), Err(CallError::Unreachable(_))));
    }
    wait_for_refusal(&fixture, Reason::BadCertificate, 1);
    assert!(fixture.fake.callers.lock().is_empty());
}

#[test]
fn a_revoked_certificate_is_refused_at_the_next_message() {
    let fixture = Fixture::new();
    let client = fixture.client();
    fixture.runtime.block_on(async {
        assert_eq!(client.read_index(TIMEOUT).await, Ok(77));
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let appends = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
        let mut replies = client.replicate(appends, TIMEOUT).await.unwrap();
        sender.send(append(0, 10)).unwrap();
        assert_eq!(replies.next().await, Some(Ok(AppendReply::Success)));
        fixture.fake.revoked.lock().insert(fixture.identity.certificate().fingerprint);
        sender.send(append(4, 10)).unwrap();
        let refused = replies.next().await;
        assert!(matches!(refused, Some(Err(CallError::Refused(RpcError::Denied(_))))), "{refused:?}");
        let refused = client.read_index(TIMEOUT).await;
        assert!(matches!(refused, Err(CallError::Refused(RpcError::Denied(_)))), "{refused:?}");
    });
    assert_eq!(fixture.count(Reason::Revoked), 2);
    assert_eq!(*fixture.fake.appended.lock(), [0]);
}

#[test]
fn an_expired_certificate_is_refused_on_old_connections_and_new() {
    let fixture = Fixture::new();
    let client = fixture.client();
    assert_eq!(fixture.runtime.block_on(client.read_index(TIMEOUT)), Ok(77));
    fixture.clock.advance(366 * 24 * 3600);
    let refused = fixture.runtime.block_on(client.read_index(TIMEOUT));
    assert!(matches!(refused, Err(CallError::Refused(RpcError::Denied(_)))), "{refused:?}");
    assert_eq!(fixture.count(Reason::Expired), 1);
    // Renew the server's certificate, but not the client's.
    let renewed = member(&fixture.fake.ca.lock(), SERVER, &fixture.clock);
    let clock: Arc<dyn Clock> = fixture.clock.clone();
    fixture.zones.put(&renewed, &clock).unwrap();
    let refused = fixture.runtime.block_on(fixture.client().read_index(TIMEOUT));
    assert!(matches!(refused, Err(CallError::Unreachable(_))), "{refused:?}");
    wait_for_refusal(&fixture, Reason::Expired, 2);
    assert_eq!(fixture.count(Reason::Expired), 2);
    let renewed = member(&fixture.fake.ca.lock(), CLIENT, &fixture.clock);
    assert_eq!(fixture.runtime.block_on(fixture.client_of(&renewed, SERVER).read_index(TIMEOUT)), Ok(77));
}

#[test]
fn another_member_or_zone_is_not_found_here() {
    let fixture = Fixture::new();
    let refused = fixture.runtime.block_on(fixture.client_of(&fixture.identity, MemberId(99)).read_index(TIMEOUT));
    assert!(matches!(refused, Err(CallError::Unreachable(_))), "{refused:?}");
    wait_for_refusal(&fixture, Reason::WrongName, 1);
    assert!(fixture.server().refusals().was_logged(Reason::WrongName));
    let client = fixture.client();
    assert_eq!(fixture.runtime.block_on(client.read_index(TIMEOUT)), Ok(77));
    fixture.zones.remove(ZONE);
    let refused = fixture.runtime.block_on(client.read_index(TIMEOUT));
    assert!(matches!(refused, Err(CallError::Refused(RpcError::NotFound(_)))), "{refused:?}");
    assert_eq!(fixture.count(Reason::ZoneGone), 1);
}

#[test]
fn request_headers_and_sizes_are_validated() {
    let fixture = Fixture::new();
    let channel = member_channel(&fixture);
    let mut api = ZoneApiServiceClient::new(channel.clone());
    let mut transport = ZoneTransportServiceClient::new(channel).max_encoding_message_size(64 << 20);
    let mut code = |header: Option<proto::Header>| {
        let request = proto::ReadIndexRequest { header, pledge: false };
        fixture.runtime.block_on(api.read_index(request)).map_or_else(|status| status.code(), |_| Code::Ok)
    };
    assert_eq!(code(convert::to_header(ZONE)), Code::Ok);
    assert_eq!(code(convert::to_header(ZoneId([1; 16]))), Code::PermissionDenied);
    assert_eq!(code(None), Code::InvalidArgument);
    let header = convert::to_header(ZONE).unwrap();
    assert_eq!(code(Some(proto::Header { version: 2, ..header.clone() })), Code::FailedPrecondition);
    assert_eq!(code(Some(proto::Header { zone: Bytes::from_static(b"x"), ..header.clone() })), Code::InvalidArgument);
    let request = proto::HeldRequest { header: Some(header.clone()), inodes: vec![u64::MAX; 300_000], as_of: None };
    let refused = fixture.runtime.block_on(transport.held(request)).unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange, "3 MB of inodes: {refused:?}");
    let entries = vec![Bytes::from(vec![0; 17 << 20])];
    let request = proto::AppendRequest { header: Some(header), entries, ..Default::default() };
    let refused = fixture.runtime.block_on(async {
        let replies = transport.replicate_entries(futures_util::stream::iter([request])).await?;
        replies.into_inner().message().await
    });
    assert_eq!(refused.unwrap_err().code(), Code::OutOfRange, "an append of 17 MiB");
    let counts = [Reason::OtherZone, Reason::Version, Reason::Malformed, Reason::TooLarge].map(|r| fixture.count(r));
    assert_eq!(counts, [1, 1, 2, 2]);
}

#[test]
fn garbage_and_plain_http_are_refused_without_harm() {
    let fixture = Fixture::with(Limits { handshake: Duration::from_millis(300), ..Limits::default() });
    for bytes in [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &[0xff; 4000], &b"GET / HTTP/1.1\r\n\r\n"[..], &[22, 3, 1]]
    {
        let mut stream = TcpStream::connect(fixture.server().address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The server may close the connection during the write.
        let _written = stream.write_all(bytes);
        let mut rest = Vec::new();
        let _read = stream.read_to_end(&mut rest);
        assert!(rest.len() < 64, "at most an alert: {rest:?}");
    }
    wait_until("four failed handshakes are counted", TIMEOUT, || Ok(fixture.count(Reason::Handshake) >= 4)).unwrap();
    assert_eq!(fixture.runtime.block_on(fixture.client().read_index(TIMEOUT)), Ok(77));
}

#[test]
fn anonymous_connections_are_limited_in_number_and_lifetime() {
    let limits = Limits { strangers: 1, stranger_life: Duration::from_millis(500), ..Limits::default() };
    let fixture = Fixture::with(limits);
    let resolve = |channel: Channel| {
        let request = proto::ResolveRequest { header: convert::to_header(ZONE), components: vec![] };
        fixture.runtime.block_on(ZoneApiServiceClient::new(channel).resolve(request)).is_ok()
    };
    let first = anonymous_channel(&fixture);
    assert!(resolve(first.clone()));
    assert!(!resolve(anonymous_channel(&fixture)), "the only anonymous slot is taken");
    wait_for_refusal(&fixture, Reason::TooManyConnections, 1);
    assert_eq!(fixture.runtime.block_on(fixture.client().read_index(TIMEOUT)), Ok(77), "members are not affected");
    wait_until("the anonymous connection expires", TIMEOUT, || Ok(resolve(anonymous_channel(&fixture)))).unwrap();
}
