//! Tests for whom a host forwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_harness::tool::wait_until;
use nexus_kernel::Clock;
use nexus_proto as proto;
use tonic::Code;

use super::fake::{CLIENT, Fixture, SERVER, TIMEOUT, ZONE, member};
use crate::cluster::pki::NodeIdentity;
use crate::cluster::raft::MemberId;
use crate::cluster::rpc::tunnel::Evidence;
use crate::cluster::rpc::{Limits, PeerClient, ServedZones, Server, ServerParts, Timing, convert};

const GUEST: MemberId = MemberId(77);

#[test]
fn a_host_forwards_only_between_current_members_of_which_one_is_its_guest() {
    let fixture = Fixture::new();
    let runtime = &fixture.runtime;
    let clock: Arc<dyn Clock> = fixture.clock.clone();
    let client = |identity: &NodeIdentity, id: MemberId| {
        let addresses = if id == SERVER { vec![fixture.address()] } else { Vec::new() };
        PeerClient::new(identity, (id, addresses), clock.clone(), runtime.handle(), Timing::default()).unwrap()
    };
    let peers = |ids: &[MemberId]| ids.iter().map(|id| (*id, client(&fixture.identity, *id))).collect();
    let host = fixture.zones.add_tunnels(ZONE, SERVER);
    host.set_peers(peers(&[CLIENT, GUEST]));
    let to_host = client(&fixture.identity, SERVER);
    let refusal = |to: MemberId| {
        let request = proto::ForwardRequest { header: convert::to_header(ZONE), member: to.0 };
        runtime.block_on(to_host.tunnel_service().forward(request)).unwrap_err().code()
    };
    assert_eq!(refusal(GUEST), Code::NotFound, "it does not stand by yet");

    let identity = member(&fixture.fake.ca.lock(), GUEST, &fixture.clock);
    let zones = Arc::<ServedZones>::default();
    zones.put(&identity, &clock).unwrap();
    let guest = zones.add_tunnels(ZONE, GUEST);
    let fake = Arc::new(fixture.fake.clone());
    let parts = ServerParts { peer: fake.clone(), guard: fake, zones, clock: clock.clone(), limits: Limits::default() };
    let _server = Server::start(std::net::TcpListener::bind("127.0.0.1:0").unwrap(), runtime.handle(), parts).unwrap();
    let guest_to_host = client(&identity, SERVER);
    runtime.spawn(async move { guest.stand_by(&guest_to_host, Evidence::NewConnection).await });

    let caller = ServedZones::default().add_tunnels(ZONE, CLIENT);
    let to_guest = client(&fixture.identity, GUEST);
    to_guest.target().set_zone(&caller, std::sync::Weak::new(), GUEST);
    caller.set_peers(BTreeMap::from([(SERVER, to_host.clone()), (GUEST, to_guest.clone())]));
    let caller_to_host = to_host.clone();
    runtime.spawn(async move { caller.stand_by(&caller_to_host, Evidence::NewConnection).await });
    let responds = || runtime.block_on(to_guest.kept_content(&[], TIMEOUT)).is_ok();
    wait_until("the guest responds", TIMEOUT, || Ok(responds())).unwrap();
    assert_eq!(refusal(MemberId(78)), Code::NotFound);

    host.set_peers(peers(&[GUEST]));
    assert_eq!(refusal(GUEST), Code::NotFound);
    wait_until("the former member's tunnel is closed", TIMEOUT, || Ok(!responds())).unwrap();
    assert!(!runtime.block_on(to_guest.is_listening()), "only the host accepts connections");
}
