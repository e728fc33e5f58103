//! Joining an open child zone without an invitation from a person.
//!
//! A member of the parent zone requests an invitation from a node that is a member of both zones, over their connection
//! in the parent. It therefore trusts and contacts no new party. A zone knows only its direct children, so nested zones
//! are joined one level at a time.

use std::time::Duration;

use nexus_kernel::query::scan::is_mounted_in;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Command, Error, Result, Table, Zone, model::keys};

use super::records::OPEN_KEY;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::handlers::refused;
use crate::cluster::node::{ADMIN_TIMEOUT, ZoneNode};
use crate::cluster::pki::{Invite, ZoneId};
use crate::cluster::rpc;
use crate::cluster::rpc::CallError;

/// Lifetime of such an invitation, which is redeemed immediately.
const INVITE_TTL: Duration = Duration::from_secs(600);

impl JoinedZone {
    /// Returns whether members of a parent zone may join this zone.
    pub(crate) fn is_open(&self) -> Result<bool> {
        let mut open = false;
        self.zone().read(&mut |state| {
            open = state.get(Table::Sys, &keys::sys(OPEN_KEY))?.is_some();
            Ok(())
        })?;
        Ok(open)
    }

    /// Sets whether members of a parent zone may join this zone.
    pub fn set_open(&self, open: bool) -> Result<()> {
        let value = open.then(|| vec![1]);
        self.zone().propose(&Command::SetSys { key: OPEN_KEY.to_owned(), value }).map(drop)
    }
}

impl ZoneNode {
    /// Creates an invitation to the zone `child` for a member of its parent `parent`.
    pub(crate) fn invite_to_child(
        &self,
        parent: &JoinedZone,
        child: ZoneId,
        ttl: Duration,
    ) -> std::result::Result<Invite, rpc::RpcError> {
        let failed = |error: Error| refused(&error);
        let unknown = || rpc::RpcError::NotFound("this node has no such child zone".into());
        if !is_mounted_in(&**parent.zone(), &child.0).map_err(failed)? {
            return Err(unknown());
        }
        let joined = self.zone(child).ok_or_else(unknown)?;
        if !joined.is_open().map_err(failed)? {
            return Err(rpc::RpcError::Denied("the zone is not open to members of its parent zone".into()));
        }
        self.invite(&joined, ttl.min(INVITE_TTL)).map_err(failed)
    }

    /// Requests an invitation to the zone `child` from the members of its parent `parent`. Members with an address in
    /// `hints` are asked first.
    pub fn invitation_within(&self, parent: &JoinedZone, child: ZoneId, hints: &[String]) -> Result<Invite> {
        let members = parent.zone().group().status().membership.members;
        let mut others: Vec<_> = members.iter().filter(|(id, _)| **id != parent.member()).collect();
        others.cold_sort_by_key(|(_, about)| !about.addresses.iter().any(|address| hints.contains(address)));
        let (mut denied, mut silent) = (false, Vec::new());
        for (id, about) in others {
            let client = parent.links().client(*id, about)?;
            match parent.block_on(client.invite(Some(child), INVITE_TTL, ADMIN_TIMEOUT)) {
                Ok(invite) if invite.zone == child => return Ok(invite),
                Err(CallError::Refused(rpc::RpcError::Denied(_))) => denied = true,
                Err(CallError::Refused(rpc::RpcError::NotFound(_))) => {}
                Ok(_) | Err(_) => silent.push(about.name.clone()),
            }
        }
        Err(Error::Unavailable(if denied {
            "the zone is not open to members of its parent zone: one of its members must invite this node (`nexus-fuse \
             zone invite`), or open it (`nexus-fuse zone open`)"
                .into()
        } else if silent.is_empty() {
            "no other member of the parent zone is in this zone: ask one of its members for an invitation".into()
        } else {
            format!("no member of both zones responded; not reached: {}", silent.join(", "))
        }))
    }
}
