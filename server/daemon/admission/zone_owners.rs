//! [`ZoneOwners`]: lets a Unix user see, and wait for, the state of the zones whose top directory they own.

use std::sync::Arc;

use nexus::zones::JoinedZone;
use nexus_control::{Incoming, Parts, Peer, Reply, Request, Responder, ZoneRequest, denial};
use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::vfs::{FileSystem, RequestContext};
use nexus_kernel::{FileId, Ino};
use nexus_services::Caller;
use nexus_services::api::Level;

use super::access::hide_foreign_paths;
use crate::served::Served;

/// Answers on the owners' socket. It executes no request that changes anything.
pub struct ZoneOwners(pub Arc<Served>);

fn not_an_owner() -> CodedError {
    denial("only root, and the user who owns a zone's top directory, may see that zone").hint("use sudo")
}

impl ZoneOwners {
    fn zones_of(&self, uid: u32) -> Vec<Arc<JoinedZone>> {
        let volume = &self.0.volume;
        let mut zones = volume.zone_manager().joined();
        zones.retain(|joined| {
            let top = FileId::new(joined.index(), Ino::ROOT);
            FileSystem::getattr(&**volume.fs(), &RequestContext::ROOT, top, None).is_ok_and(|top| top.inode.uid == uid)
        });
        zones
    }
}

impl Responder for ZoneOwners {
    fn authenticate(&self, peer: &Peer) -> CodedResult<Caller> {
        if peer.token.is_some() || self.zones_of(peer.uid).is_empty() {
            return Err(not_an_owner());
        }
        Ok(Caller { principal: Some(format!("uid {}", peer.uid)), level: Level::Agent, token_id: None })
    }

    fn respond(&self, incoming: Incoming<'_>, _: &mut Parts<'_>) -> CodedResult<Reply> {
        let is_allowed = incoming.request.is_for_zone_owners();
        let (true, Request::Zone { mut ask }) = (is_allowed, incoming.request) else {
            return Err(denial("the owner of a zone's top directory may only see its state").hint("use sudo"));
        };
        let owned = self.zones_of(incoming.peer.uid);
        if let ZoneRequest::Sync { name, .. } | ZoneRequest::Conflicts { name } | ZoneRequest::MissingContent { name } =
            &mut ask
        {
            // Another user's zone may have the same name, and must not show in an error.
            let joined = owned.iter().find(|joined| joined.name() == name || joined.id().to_string() == *name);
            *name = joined.ok_or_else(not_an_owner)?.id().to_string();
        }
        let is_owned = |id: &str| owned.iter().any(|joined| joined.id().to_string() == id);
        let mut reply = self.0.zones.handle(ask, FileId)?;
        match &mut reply {
            Reply::ZoneStores { stores } => stores.retain(|id, _| is_owned(id)),
            Reply::Zones { zones, closed, elsewhere } => {
                zones.retain(|zone| is_owned(&zone.id));
                hide_foreign_paths(zones);
                closed.clear();
                elsewhere.clear();
            }
            _ => {}
        }
        Ok(reply)
    }
}
