//! [`Daemon`]: a volume with its server, assembled as `nexus-fuse` does it but without FUSE, and the commands for it.
//!
//! Each method must be called on a thread of the daemon's host.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nexus::state::{Condition, ConditionKind, Severity};
use nexus::zones::DEFAULT_PORT;
use nexus::{Config, Fs, Volume, VolumeBuilder};
use nexus_control::calls::{self, Call};
use nexus_control::{Incoming, Peer, Reply, Request, Responder, Status, ZoneRequest};
use nexus_errors::CodedResult;
use nexus_kernel::{FileId, Timestamp};
use nexus_server::exports::Exports;
use nexus_server::front_end::NoMounts;
use nexus_server::runs::Runs;
use nexus_server::zones::{ZoneAddress, Zones};
use nexus_server::{Extras, Served, VolumeServer};
use nexus_sim_os::Host;

use super::ZONE;
use crate::run::Required;

pub(crate) struct Daemon {
    /// The files, from the volume's root and with its zones.
    pub fs: Fs,
    server: Arc<VolumeServer>,
}

/// What `zone sync --wait` has said, if it has succeeded.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Synced {
    InSync,
    WithWarning,
}

impl Daemon {
    pub(crate) fn open(config: &Config) -> CodedResult<Daemon> {
        let volume = Arc::new(VolumeBuilder::with_config(config.clone()).open()?);
        let exports = Exports::new(volume.fs().clone(), None);
        let mounts = Arc::new(NoMounts(exports.clone()));
        let served = Served::new(&volume, mounts.clone(), mounts.clone(), Zones::new(volume.clone(), mounts.clone()));
        let server = VolumeServer::start(served, Runs::new(volume.path()), mounts, config, &Extras::default());
        Ok(Daemon { fs: Fs::new(exports.own_tree(None).table, FileId::ROOT), server })
    }

    /// Listens for other members, and shows the zones. As at a mount, a failure becomes a health condition.
    pub(crate) fn start_zones(&self) {
        let host = Host::current().expect("the caller is on the daemon's host");
        let address = ZoneAddress { listen: SocketAddr::from((host.address(), DEFAULT_PORT)), advertised: Vec::new() };
        if let Err(error) = self.server.served().zones.begin(Some(address)) {
            tracing::info!("cannot start the zones: {error}");
        }
    }

    /// Closes the volume, as an unmount does.
    pub(super) fn close(&self) -> CodedResult<()> {
        self.server.served().zones.stop();
        Ok(self.volume().close()?)
    }

    pub(super) fn volume(&self) -> &Volume {
        &self.server.served().volume
    }

    /// Executes a request as if root had sent it through the control socket.
    pub(crate) fn request(&self, request: impl Into<Request>) -> CodedResult<Reply> {
        let peer = Peer { uid: 0, token: None };
        let caller = self.server.authenticate(&peer)?;
        self.server
            .respond(Incoming { peer: &peer, caller: &caller, request: request.into(), fd: None }, &mut |_| Ok(()))
    }

    pub(crate) fn call<T>(&self, call: Call<T>) -> CodedResult<T> {
        (call.read)(self.request(call.request)?)
    }

    pub(crate) fn status(&self) -> Status {
        *self.call(calls::status()).required("get the status")
    }

    /// The conditions that make `status` unhealthy.
    pub(crate) fn errors(&self) -> Vec<Condition> {
        let mut conditions = self.status().health.conditions;
        conditions.retain(|condition| condition.severity == Severity::Error);
        conditions
    }

    /// Whether `status` has an error or a warning of this kind.
    pub(crate) fn reports(&self, kind: ConditionKind) -> bool {
        self.status().health.conditions.iter().any(|condition| condition.kind == kind)
    }

    /// `nexus-fuse flush`.
    pub(crate) fn flush(&self) -> CodedResult<()> {
        let mut mark = None;
        loop {
            let flushed = self.call(calls::flush(mark))?;
            if flushed.left_bytes == 0 {
                return Ok(());
            }
            mark = Some(flushed.mark);
        }
    }

    /// `nexus-fuse scrub`. Returns the damage that it has found.
    pub(crate) fn scrub(&self) -> CodedResult<Vec<String>> {
        let mut damage = Vec::new();
        let mut next = Some(0);
        while let Some(after) = next {
            let scrubbed = self.call(calls::scrub(after))?;
            damage.extend(scrubbed.damage);
            next = scrubbed.after;
        }
        Ok(damage)
    }

    /// `nexus-fuse zone sync --wait`.
    pub(crate) fn sync(&self, timeout: Duration) -> CodedResult<Synced> {
        self.request(ZoneRequest::Sync { name: ZONE.to_owned(), wait_ms: timeout.as_millis() as u64 })?;
        let zones = self.call(calls::probe_zones())?.zones;
        let mut kinds = zones.iter().flat_map(|zone| &zone.conditions).map(|condition| condition.kind);
        let warns = kinds.any(|kind| matches!(kind, ConditionKind::MemberMerging | ConditionKind::ZonePinIncomplete));
        let missing_bytes = self.call(calls::missing_content(ZONE.to_owned()))?;
        Ok(if warns || missing_bytes > 0 { Synced::WithWarning } else { Synced::InSync })
    }

    /// `nexus-fuse zone offline`.
    pub(super) fn go_offline(&self) -> CodedResult<()> {
        self.request(ZoneRequest::Offline { name: ZONE.to_owned() }).map(drop)
    }

    /// `nexus-fuse zone online`.
    pub(super) fn go_online(&self) -> CodedResult<()> {
        self.request(ZoneRequest::Online { name: ZONE.to_owned(), discard: false }).map(drop)
    }

    /// When this member went offline, unless it is online or in no zone.
    pub(crate) fn offline_since(&self) -> Option<Timestamp> {
        let zones = self.volume().zone_manager();
        zones.offline().status(&*zones.find(ZONE).ok()?).ok()?.since
    }
}
