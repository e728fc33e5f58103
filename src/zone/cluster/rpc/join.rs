//! The RPC client for a node that is not a member yet. It can join a zone and resolve paths.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::Clock;
use nexus_kernel::command::COMMAND_VERSION;
use nexus_proto as proto;
use nexus_proto::zone_api_service_client::ZoneApiServiceClient;
use tokio::runtime::Handle;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use super::client::{CallError, empty_reply, with_timeout};
use super::connect::{Connector, Target, Timing};
use super::convert;
use super::peer::{JoinRequest, Joined, RpcError, ZoneAddress};
use super::service::{INVITE_TOKEN, MAX_SMALL, REPLICA_BYTES};
use crate::cluster::pki::certificates::{NodeIdentity, NodeKey, PkiError};
use crate::cluster::pki::identity::Fingerprint;
use crate::cluster::pki::invite::Invite;
use crate::cluster::pki::tls;
use crate::cluster::raft::{Member, too_old};

/// Maximum number of attempts when following redirects to the leader.
const MAX_HOPS: usize = 5;
/// How long a join waits to learn the size of its replicas.
const SIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// An anonymous client of a zone. It trusts exactly the members certified by the CA with the given fingerprint.
pub(crate) struct JoinClient {
    zone: ZoneAddress,
    clock: Arc<dyn Clock>,
    handle: Handle,
    timing: Timing,
}

impl JoinClient {
    /// Creates a client for `zone` that runs on the runtime of `handle`.
    fn new(zone: ZoneAddress, clock: Arc<dyn Clock>, handle: Handle, timing: Timing) -> JoinClient {
        JoinClient { zone, clock, handle, timing }
    }

    /// Creates a client for the zone of an invitation.
    pub(crate) fn invited(invite: &Invite, clock: Arc<dyn Clock>, handle: Handle, timing: Timing) -> JoinClient {
        let zone = ZoneAddress { zone: invite.zone, addresses: invite.addresses.clone(), ca: invite.ca };
        JoinClient::new(zone, clock, handle, timing)
    }

    /// Joins the zone by sending the invitation's token and a signing request for `key`.
    ///
    /// Verifies that the returned certificate is for that key and zone, and is signed by the pinned CA. Follows a few
    /// redirects to the leader; `timeout` applies to each attempt.
    ///
    /// After [`CallError::TimedOut`] or [`CallError::Unreachable`], the token may have been consumed.
    pub(crate) async fn join(
        &self,
        invite: &Invite,
        key: &NodeKey,
        member: Member,
        timeout: Duration,
    ) -> Result<(Joined, NodeIdentity), CallError> {
        use proto::join_reply::Outcome;
        let csr = Bytes::from(key.csr().map_err(protocol)?);
        let request = JoinRequest { token: invite.token.clone(), csr, member, commands: COMMAND_VERSION };
        let mut addresses = self.zone.addresses.clone();
        for _ in 0..MAX_HOPS {
            let mut api = self.api(addresses)?;
            let message = convert::to_join(self.zone.zone, request.clone());
            match with_timeout(timeout, api.join_zone(message)).await?.outcome {
                Some(Outcome::Joined(joined)) => return self.check(convert::joined(joined)?, key),
                Some(Outcome::Refusal(refusal)) => match convert::refusal(refusal)? {
                    RpcError::NotLeader { addresses: leader, .. } if !leader.is_empty() => addresses = leader,
                    refusal => return Err(refusal.into()),
                },
                None => return Err(empty_reply()),
            }
        }
        Err(RpcError::Unavailable("too many redirects; the zone may have no leader".into()).into())
    }

    /// Asks how many bytes of replicas a new member would get.
    pub(crate) async fn replica_bytes(&self, invite: &Invite) -> Result<u64, CallError> {
        let header = convert::to_header(self.zone.zone);
        let mut request = tonic::Request::new(proto::ResolveRequest { header, components: Vec::new() });
        let mut token = MetadataValue::from_bytes(&invite.token.0);
        token.set_sensitive(true);
        request.metadata_mut().insert_bin(INVITE_TOKEN, token);
        let reply = tokio::time::timeout(SIZE_TIMEOUT, self.api(self.zone.addresses.clone())?.resolve(request)).await;
        let reply = reply.map_err(|_| CallError::TimedOut)??;
        let bytes = reply.metadata().get(REPLICA_BYTES).and_then(|text| text.to_str().ok()?.parse().ok());
        bytes.ok_or_else(|| CallError::Protocol(too_old("the member that made the invitation")))
    }

    fn api(&self, addresses: Vec<String>) -> Result<ZoneApiServiceClient<Channel>, CallError> {
        let config = tls::anonymous(self.zone.zone, self.zone.ca, &self.clock).map_err(protocol)?;
        let target = Target::new(self.zone.zone.dns_name(), addresses, config);
        let channel = Connector::new(Arc::new(target), self.timing).channel(&self.handle);
        Ok(ZoneApiServiceClient::new(channel).max_decoding_message_size(MAX_SMALL))
    }

    fn check(&self, joined: Joined, key: &NodeKey) -> Result<(Joined, NodeIdentity), CallError> {
        let invalid = |text: &str| Err(CallError::Protocol(format!("invalid join reply: {text}")));
        if joined.zone != self.zone.zone {
            return invalid("it is for another zone");
        }
        if Fingerprint::of(&joined.ca) != self.zone.ca {
            return invalid("its CA does not match the invitation");
        }
        let identity: Result<_, PkiError> = key.identity(&joined.certificate, &joined.ca, &*self.clock);
        let identity = identity.map_err(protocol)?;
        match (identity.certificate().zone, identity.certificate().member) == (joined.zone, joined.member) {
            true => Ok((joined, identity)),
            false => invalid("its certificate is for another member"),
        }
    }
}

fn protocol(error: impl std::fmt::Display) -> CallError {
    CallError::Protocol(error.to_string())
}
