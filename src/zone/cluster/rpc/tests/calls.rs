//! Round trips of every RPC.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use nexus_harness::tool::wait_until;
use nexus_kernel::{BlobId, Clock, Ino};

use super::fake::{CLIENT, Fixture, SERVER, TIMEOUT, ZONE, append, at, member, newcomer, vote};
use crate::cluster::pki::testing::TestClock;
use crate::cluster::pki::*;
use crate::cluster::raft::{MemberId, ProcessId, QuiesceOffer};
use crate::cluster::replication::Part;
use crate::cluster::rpc::*;

#[test]
fn unary_calls_round_trip() {
    let fixture = Fixture::new();
    let client = fixture.client();
    fixture.runtime.block_on(async {
        let request = VoteRequest { vote: vote(4), last: Some(at(2, 9)), pre: false, transfer: false };
        let reply = client.vote(request, TIMEOUT).await;
        assert_eq!(reply, Ok(VoteReply { vote: vote(4), granted: true, last: Some(at(2, 9)) }));
        let reply = client.vote(VoteRequest { last: None, pre: true, ..request }, TIMEOUT).await;
        assert_eq!(reply, Ok(VoteReply { vote: vote(4), granted: false, last: None }));
        let transfer = TransferLeader { from: vote(4), to: SERVER, last: None };
        assert_eq!(client.transfer_leader(transfer, TIMEOUT).await, Ok(()));
        let elsewhere = client.transfer_leader(TransferLeader { to: CLIENT, ..transfer }, TIMEOUT).await;
        assert_eq!(elsewhere, Err(RpcError::Denied("not me".into()).into()));
        assert_eq!(client.held(&[Ino(1), Ino(2), Ino(4)], None, TIMEOUT).await, Ok(vec![Ino(2), Ino(4)]));
        assert_eq!(client.held(&[Ino(1), Ino(2), Ino(4)], Some(4), TIMEOUT).await, Ok(vec![Ino(4)]));
        let part = |offset: u64, bytes: usize| Part { blob: BlobId(9), offset, bytes: vec![3; bytes].into() };
        assert_eq!(
            client.keep_content(Lane::Content, vec![part(0, 10), part(20, 5)], &[BlobId(9)], TIMEOUT).await,
            Ok(())
        );
        assert_eq!(client.keep_content(Lane::Content, vec![part(25, MAX_BATCH)], &[], TIMEOUT).await, Ok(()));
        let too_much = client.keep_content(Lane::Content, vec![part(0, MAX_BATCH + 1)], &[], TIMEOUT).await;
        assert!(matches!(too_much, Err(CallError::Protocol(_))));
        let kept = client.kept_content(&[BlobId(9), BlobId(1)], TIMEOUT).await.unwrap();
        let kept: Vec<Vec<_>> = kept.iter().map(|ranges| ranges.iter().collect()).collect();
        assert_eq!(kept, [vec![(0, 10), (20, 25 + MAX_BATCH as u64)], vec![]]);
        let offer = QuiesceOffer { vote: vote(4), last: at(2, 8), process: ProcessId([6; 16]) };
        assert_eq!(client.rest(&offer, TIMEOUT).await, Ok(Some(offer.process)));
        assert_eq!(client.rest(&QuiesceOffer { last: at(2, 9), ..offer }, TIMEOUT).await, Ok(None));
        let here = ["here:1".to_owned()];
        assert_eq!(client.greet(&[3, 7, 9], &here, TIMEOUT).await, Ok(true));
        assert_eq!(client.greet(&[3, 7, 9], &[], TIMEOUT).await, Ok(false));
        assert_eq!(client.greet(&[3; MAX_INCARNATIONS], &here, TIMEOUT).await, Ok(false));
        let nowhere = client.greet(&[7], &["here".to_owned()], TIMEOUT).await;
        assert!(matches!(nowhere, Err(CallError::Refused(RpcError::Invalid(_)))), "{nowhere:?}");
        let none = client.greet(&[], &here, TIMEOUT).await;
        assert!(matches!(none, Err(CallError::Refused(RpcError::Invalid(_)))), "{none:?}");
        assert!(client.greet(&[3; MAX_INCARNATIONS + 1], &here, TIMEOUT).await.is_err());
        let zones = vec![(ZONE, 5), (ZoneId([7; 16]), 6)];
        let alive = Alive { process: offer.process, zones };
        assert_eq!(client.alive(&alive, TIMEOUT).await, Ok(vec![ZoneId([7; 16])]));
        let batch = |bytes: usize| vec![Proposal { bytes: Bytes::from(vec![1; bytes]), deadline: TIMEOUT }];
        assert_eq!(client.propose(batch(300), TIMEOUT).await, Ok(at(1, 300)));
        assert_eq!(client.propose(batch(MAX_BATCH), TIMEOUT).await, Ok(at(1, MAX_BATCH as u64)));
        assert!(matches!(client.propose(batch(MAX_BATCH + 1), TIMEOUT).await, Err(CallError::Protocol(_))));
        assert_eq!(client.read_index(TIMEOUT).await, Ok(77));
        *fixture.fake.leader_at.lock() = Some("leader:1".into());
        let not_leader = RpcError::NotLeader { leader: Some(CLIENT), addresses: vec!["leader:1".into()] };
        assert_eq!(client.propose(batch(1), TIMEOUT).await, Err(not_leader.into()));
        assert_eq!(client.read_index(TIMEOUT).await, Err(RpcError::Unavailable("no quorum".into()).into()));
    });
    let shown = fixture.identity.certificate();
    let (certificate, key) = (shown.fingerprint, shown.key);
    let callers: Vec<_> = fixture.fake.callers.lock().iter().copied().collect();
    assert_eq!(callers, [Caller { zone: ZONE, member: CLIENT, certificate, key, proofs: Default::default() }]);
}

#[test]
fn queries_and_watches_work_until_the_caller_is_revoked() {
    let fixture = Fixture::new();
    let client = fixture.client();
    fixture.runtime.block_on(async {
        let answer = client.query(4, Query::Lookup(Ino(1), b"name".to_vec()), TIMEOUT).await;
        assert_eq!(answer, Ok(QueryAnswer { index: 5, records: vec![Bytes::from_static(b"name")] }));
        let none = client.query(4, Query::Extents(Ino(7), 0, MAX_ENTRIES), TIMEOUT).await;
        assert_eq!(none, Err(RpcError::NotFound("no such thing".into()).into()));
        for wrong in [Query::Inode(Ino(0)), Query::ReadDir(Ino(1), 0, MAX_ENTRIES + 1), Query::ReadDir(Ino(1), 0, 0)] {
            let refused = client.query(0, wrong, TIMEOUT).await;
            assert!(matches!(refused, Err(CallError::Refused(RpcError::Invalid(_)))), "{refused:?}");
        }
        assert_eq!(fixture.count(Reason::Malformed), 3);
        for (from, first) in [(None, 100), (Some(7), 7)] {
            let events: Vec<_> = client.watch(from, TIMEOUT).await.unwrap().collect().await;
            let next: Vec<_> = events.iter().map(|event| event.as_ref().map(|event| event.next).ok()).collect();
            assert_eq!(next, [Some(first), Some(first + 1), None]);
            assert_eq!(events[2], Err(RpcError::Unavailable("it ends".into()).into()));
        }
        fixture.fake.revoked.lock().insert(fixture.identity.certificate().fingerprint);
        let refused = client.watch(None, TIMEOUT).await.err();
        assert!(matches!(refused, Some(CallError::Refused(RpcError::Denied(_)))), "{refused:?}");
        assert!(client.query(0, Query::Inode(Ino(1)), TIMEOUT).await.is_err());
        assert_eq!(fixture.count(Reason::Revoked), 2);
    });
}

#[test]
fn pipelined_appends_keep_their_order() {
    let fixture = Fixture::new();
    let replies: Vec<_> = fixture.runtime.block_on(async {
        let appends = stream::iter((0..1000).map(|index| append(index, 200)));
        fixture.client().replicate(appends, TIMEOUT).await.unwrap().collect().await
    });
    assert_eq!(*fixture.fake.appended.lock(), (0..1000).collect::<Vec<_>>());
    let expected = |index: u64| match index % 4 {
        0 => AppendReply::Success,
        1 => AppendReply::Partial(Some(at(3, index - 1))),
        2 => AppendReply::Conflict,
        _ => AppendReply::HigherVote(vote(index)),
    };
    assert_eq!(replies, (0..1000).map(|index| Ok(expected(index))).collect::<Vec<_>>());
}

#[test]
fn invalid_append_ends_the_stream_after_earlier_replies() {
    let fixture = Fixture::new();
    let replies: Vec<_> = fixture.runtime.block_on(async {
        let mut gap = append(1, 10);
        gap.previous = Some(at(3, 5));
        let appends = stream::iter([append(0, 10), gap, append(2, 10)]);
        fixture.client().replicate(appends, TIMEOUT).await.unwrap().collect().await
    });
    assert_eq!(replies[0], Ok(AppendReply::Success));
    assert!(matches!(&replies[1..], [Err(CallError::Refused(RpcError::Invalid(_)))]), "{replies:?}");
    assert_eq!((fixture.count(Reason::Malformed), fixture.fake.appended.lock().clone()), (1, vec![0]));
}

#[test]
fn a_snapshot_and_a_blob_arrive_whole_or_not_at_all() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let head = |total_bytes| SnapshotHead {
        vote: vote(5),
        id: "3-7".into(),
        last: Some(at(3, 7)),
        membership: Bytes::from_static(b"m"),
        total_bytes,
    };
    fixture.runtime.block_on(async {
        let pieces = || stream::iter([3, MAX_CHUNK * 2 + 1, 5].map(|len| Bytes::from(vec![8; len])));
        let total = (MAX_CHUNK * 2 + 9) as u64;
        assert_eq!(client.install_snapshot(head(total), pieces(), TIMEOUT).await, Ok(vote(5)));
        for wrong in [total + 1, total - 1] {
            let refused = client.install_snapshot(head(wrong), pieces(), TIMEOUT).await;
            assert!(matches!(refused, Err(CallError::Refused(RpcError::Invalid(_)))), "{refused:?}");
        }
        assert_eq!(client.install_snapshot(head(0), stream::empty(), TIMEOUT).await, Ok(vote(5)));
        let outcomes: Vec<_> = fixture.fake.snapshot.lock().iter().map(|end| end.clone().ok()).collect();
        assert_eq!(outcomes, [Some(total), None, None, Some(0)]);

        let range = BlobRange { blob: BlobId(1), offset: 5, len: MAX_CHUNK as u64 + 3, at_hand: false };
        let pieces: Vec<_> = client.fetch_blob(range, TIMEOUT).await.unwrap().collect().await;
        assert_eq!(pieces.iter().map(|piece| piece.as_ref().unwrap().len()).collect::<Vec<_>>(), [MAX_CHUNK, 3]);
        let broken = BlobRange { blob: BlobId(2), ..range };
        let pieces: Vec<_> = client.fetch_blob(broken, TIMEOUT).await.unwrap().collect().await;
        assert_eq!(
            pieces,
            [Ok(Bytes::from_static(b"ab")), Err(RpcError::Unavailable("gone".into()).into())],
            "an error must not look like the end of the stream"
        );
        let more = client.fetch_blob(BlobRange { len: 1, ..broken }, TIMEOUT).await.unwrap().next().await;
        assert!(matches!(more, Some(Err(CallError::Protocol(_)))), "more than asked for: {more:?}");
        let none = client.fetch_blob(BlobRange { blob: BlobId(3), ..range }, TIMEOUT).await.err();
        assert_eq!(none, Some(RpcError::NotFound("no such blob".into()).into()));
    });
}

#[test]
fn an_invitation_admits_one_member() {
    let fixture = Fixture::new();
    let child = fixture.runtime.block_on(fixture.client().invite(Some(ZoneId([8; 16])), TIMEOUT, TIMEOUT)).unwrap();
    assert_eq!(child.zone, ZoneId([8; 16]));
    let invite = fixture.invite();
    let key = NodeKey::create().unwrap();
    let joiner = fixture.joiner(&invite);
    // The first member contacted redirects to the leader.
    *fixture.fake.leader_at.lock() = Some(fixture.address());
    let (joined, identity) = fixture.runtime.block_on(joiner.join(&invite, &key, newcomer(), TIMEOUT)).unwrap();
    assert_eq!((joined.zone, joined.member, joined.zone_name.as_str()), (ZONE, CLIENT, "home"));
    assert_eq!(fixture.runtime.block_on(fixture.client_of(&identity, SERVER).read_index(TIMEOUT)), Ok(77));
    // The token has been consumed.
    let again = fixture.runtime.block_on(joiner.join(&invite, &key, newcomer(), TIMEOUT)).unwrap_err();
    assert!(matches!(again, CallError::Refused(RpcError::Denied(_))), "{again:?}");
}

#[test]
fn a_joining_node_trusts_only_the_invited_zone() {
    let fixture = Fixture::new();
    let invite = fixture.invite();
    let key = NodeKey::create().unwrap();
    let mut other_ca = invite.clone();
    other_ca.ca = Fingerprint([1; 32]);
    let mut other_zone = invite.clone();
    other_zone.zone = ZoneId([9; 16]);
    for wrong in [other_ca, other_zone] {
        let refused =
            fixture.runtime.block_on(fixture.joiner(&wrong).join(&wrong, &key, newcomer(), TIMEOUT)).unwrap_err();
        assert!(matches!(refused, CallError::Unreachable(_)), "{refused:?}");
    }
    assert_eq!(fixture.fake.tokens.lock().len(), 1, "the token was not sent");
}

#[test]
fn a_client_reconnects_and_tries_the_next_address() {
    let mut fixture = Fixture::new();
    let client = fixture.client();
    let read = |fixture: &Fixture| fixture.runtime.block_on(client.read_index(TIMEOUT));
    assert_eq!(read(&fixture), Ok(77));
    fixture.runtime.block_on(fixture.server.take().unwrap().shutdown());
    assert!(matches!(read(&fixture), Err(CallError::Unreachable(_))));
    let next = Fixture::new();
    // The same member id at a new address, listed after one where nothing listens.
    let der = next.fake.ca.lock().certificate().to_vec();
    assert_ne!(der, fixture.identity.ca(), "another CA of the same zone");
    client.set_addresses(vec!["127.0.0.1:1".into(), next.address()]);
    client.set_identity(&member(&next.fake.ca.lock(), MemberId(5), &next.clock)).unwrap();
    wait_until("the client reconnects", TIMEOUT, || Ok(read(&fixture) == Ok(77))).unwrap();
}

/// A node whose clock is off by hours can join, and can act as client and as server.
#[test]
fn hours_of_clock_skew_are_tolerated() {
    for hours in [-20, -1, 1, 20] {
        let fixture = Fixture::new();
        let clock = TestClock::new();
        clock.advance(hours * 3600);
        let clock: Arc<dyn Clock> = clock;
        let invite = fixture.invite();
        let handle = fixture.runtime.handle();
        let joiner = JoinClient::invited(&invite, clock.clone(), handle.clone(), Timing::default());
        let key = NodeKey::create().unwrap();
        let joined = fixture.runtime.block_on(joiner.join(&invite, &key, newcomer(), TIMEOUT));
        let (_, identity) = joined.unwrap_or_else(|error| panic!("{hours} h: {error}"));
        let client =
            PeerClient::new(&identity, (SERVER, vec![fixture.address()]), clock.clone(), handle, Timing::default());
        assert_eq!(fixture.runtime.block_on(client.unwrap().read_index(TIMEOUT)), Ok(77), "{hours} h");
        let zones = Arc::<ServedZones>::default();
        zones.put(&identity, &clock).unwrap();
        let parts = ServerParts {
            peer: Arc::new(Arc::clone(&fixture.fake)),
            guard: Arc::new(Arc::clone(&fixture.fake)),
            zones,
            clock,
            limits: Limits::default(),
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Server::start(listener, handle, parts).unwrap();
        let place = (identity.certificate().member, vec![server.address().to_string()]);
        let client = PeerClient::new(&fixture.identity, place, fixture.clock.clone(), handle, Timing::default());
        assert_eq!(fixture.runtime.block_on(client.unwrap().read_index(TIMEOUT)), Ok(77), "{hours} h");
        fixture.runtime.block_on(server.shutdown());
    }
}
