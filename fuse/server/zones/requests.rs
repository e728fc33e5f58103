//! Executes the control protocol's zone requests.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::zones::{
    Invite, JoinedZone, RecoveryError, Role, Unmounted, ZoneIds, ZoneMode, plan_recovery, quorum_advice,
};
use nexus_kernel::{Clock, FileId, SystemClock, ZoneIndex};

use super::offline::conflict_reply;
use super::{Zones, audit};
use crate::front_end::Unmount;
use crate::mountinfo;
use nexus_control::{RawPath, Reply, ZoneRequest};

/// How long a destroyed zone is kept so that the remaining members can learn of its destruction.
const DESTROY_GRACE_PERIOD: Duration = Duration::from_secs(10);

fn text(error: nexus::Error) -> String {
    error.to_string()
}

/// What ids mean in a new zone, unless its creator says otherwise. Root's volumes serve many users.
fn default_ids() -> ZoneIds {
    if rustix::process::geteuid().is_root() { ZoneIds::Numeric } else { ZoneIds::Own }
}

impl Zones {
    /// Executes a request. `node` maps an inode number of the mount to a file id.
    pub fn handle(&self, request: ZoneRequest, node: impl Fn(u64) -> FileId) -> Result<Reply, String> {
        if matches!(
            request,
            ZoneRequest::Share { .. }
                | ZoneRequest::ShareWith { .. }
                | ZoneRequest::Join { .. }
                | ZoneRequest::JoinByPath { .. }
                | ZoneRequest::Mount { .. }
        ) {
            self.check_mountable().map_err(|why| format!("{why}. Nothing was changed"))?;
        }
        let changed = self.zone_changed_by(&request, &node);
        self.execute(request, node).map_err(|error| match changed.and_then(|joined| self.quorum_advice(&joined)) {
            Some(advice) => format!("{error}; {advice}"),
            None => error,
        })
    }

    /// The existing zone whose quorum a request needs.
    fn zone_changed_by(&self, request: &ZoneRequest, node: &impl Fn(u64) -> FileId) -> Option<Arc<JoinedZone>> {
        match request {
            ZoneRequest::Share { inode, .. }
            | ZoneRequest::ShareWith { inode, .. }
            | ZoneRequest::Join { inode, .. }
            | ZoneRequest::JoinByPath { inode, .. }
            | ZoneRequest::Mount { inode, .. } => self.joined_at(node(*inode).zone()),
            ZoneRequest::Invite { name, .. }
            | ZoneRequest::RemoveMember { name, .. }
            | ZoneRequest::TransferLeader { name, .. }
            | ZoneRequest::SetReplicas { name, .. }
            | ZoneRequest::SetMode { name, .. }
            | ZoneRequest::SetRetention { name, .. }
            | ZoneRequest::Open { name, .. }
            | ZoneRequest::Destroy { name, here: false, .. }
            | ZoneRequest::Leave { name } => self.named(name).ok(),
            ZoneRequest::Unmount { path } => {
                let place = self.survey().into_iter().find(|place| place.path == *path)?;
                self.joined_at(place.node.zone()).or_else(|| self.joined_at(place.joined?))
            }
            _ => None,
        }
    }

    fn quorum_advice(&self, joined: &JoinedZone) -> Option<String> {
        self.volume.zone_manager().probe_members();
        quorum_advice(&joined.report().ok()?)
    }

    fn execute(&self, request: ZoneRequest, node: impl Fn(u64) -> FileId) -> Result<Reply, String> {
        let offline = self.volume.zone_manager().offline();
        let done = |result: nexus::Result<()>| result.map(|()| Reply::Done).map_err(text);
        match request {
            ZoneRequest::Share { inode, name, ttl_sec, replicas, open } => {
                let (mode, ids) = (ZoneMode::default(), None);
                self.execute(ZoneRequest::ShareWith { inode, name, ttl_sec, replicas, open, mode, ids }, node)
            }
            ZoneRequest::ShareWith { inode, name, ttl_sec, replicas, open, mode, ids } => {
                self.ensure_listening()?;
                let (dir, sharing) = (node(inode), self.volume.zone_manager().sharing());
                let ids = ids.or_else(|| sharing.enclosing_ids(dir)).unwrap_or_else(default_ids);
                let shared = sharing.share_with(dir, &name, (mode, ids), &|joined| self.show(dir, joined.index()));
                self.mounts.exports().attached().detach(dir);
                self.mounts.invalidate_mount_point(dir);
                // On failure, remove the mount that was already made.
                let joined = shared.inspect_err(|_| self.refresh()).map_err(text)?;
                if let Some(replicas) = replicas {
                    joined.set_replicas(replicas).map_err(|error| error.to_string())?;
                }
                if open {
                    joined.set_open(true).map_err(|error| error.to_string())?;
                }
                self.refresh();
                self.invitation(&joined, ttl_sec)
            }
            ZoneRequest::Join { invite, inode } => {
                let parsed = invite.map(|invite| Invite::parse(&invite, SystemClock.now()).map_err(|e| e.to_string()));
                let invite = parsed.transpose()?;
                self.ensure_listening()?;
                let joined = match &invite {
                    Some(invite) => self.volume.zone_manager().membership().join(invite, node(inode)),
                    None => self.volume.zone_manager().membership().join_nested(node(inode)),
                };
                let joined = joined.map_err(text)?;
                self.refresh();
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::JoinByPath { address, names, inode } => {
                self.ensure_listening()?;
                let names: Vec<_> = names.into_iter().map(String::into_bytes).collect();
                let joined = self
                    .volume
                    .zone_manager()
                    .membership()
                    .join_by_path(&address, &names, node(inode))
                    .map_err(text)?;
                self.refresh();
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::Witness { invite } => {
                let invite = Invite::parse(&invite, SystemClock.now()).map_err(|error| error.to_string())?;
                self.ensure_listening()?;
                let joined = self.volume.zone_manager().membership().join_as_witness(&invite).map_err(text)?;
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::List => Ok(self.list()),
            ZoneRequest::Probe => {
                self.volume.zone_manager().probe_members();
                Ok(self.list())
            }
            ZoneRequest::Invite { name, ttl_sec, witness: true } => {
                let invite = self
                    .volume
                    .zone_manager()
                    .membership()
                    .invite_witness(&*self.writable_zone(&name)?, Duration::from_secs(ttl_sec));
                Ok(Reply::Text { text: invite.map_err(text)? })
            }
            ZoneRequest::Invite { name, ttl_sec, witness: false } => {
                self.invitation(&*self.writable_zone(&name)?, ttl_sec)
            }
            ZoneRequest::RemoveMember { name, member } => {
                let joined = self.writable_zone(&name)?;
                let member = find_member(&joined, &member)?;
                if member == joined.member() {
                    return Err("that member is this node: use `nexus-fuse zone leave`".to_owned());
                }
                self.volume.zone_manager().membership().remove(&joined, member).map_err(text)?;
                Ok(Reply::Done)
            }
            ZoneRequest::TransferLeader { name, member } => {
                let joined = self.named(&name)?;
                let member = find_member(&joined, &member)?;
                let node = self.volume.zone_manager().node().map_err(text)?;
                node.transfer(&joined, member).map_err(|error| error.to_string())?;
                Ok(Reply::Done)
            }
            ZoneRequest::Locate { name, member, address } => {
                let joined = self.named(&name)?;
                let member = find_member(&joined, &member)?;
                if member == joined.member() {
                    return Err("that member is this node: to change its address, mount with --listen or --advertise"
                        .to_owned());
                }
                let node = self.volume.zone_manager().node().map_err(text)?;
                node.locate(&joined, member, &address).map_err(|error| error.to_string())?;
                Ok(Reply::Done)
            }
            ZoneRequest::SetReplicas { name, replicas } => {
                self.writable_zone(&name)?.set_replicas(replicas).map_err(|error| error.to_string())?;
                Ok(Reply::Done)
            }
            ZoneRequest::SetMode { name, mode } => {
                self.writable_zone(&name)?.zone().settings().set_mode(mode).map_err(|error| error.to_string())?;
                Ok(Reply::Done)
            }
            ZoneRequest::SetRetention { name, retention_sec } => {
                done(offline.set_retention(&*self.writable_zone(&name)?, Duration::from_secs(retention_sec)))
            }
            ZoneRequest::Offline { name } => done(offline.disconnect(&*self.writable_zone(&name)?)),
            ZoneRequest::Online { name, discard: false } => done(offline.reconnect(&*self.named(&name)?)),
            ZoneRequest::Online { name, discard: true } => done(offline.discard(&*self.named(&name)?)),
            ZoneRequest::Sync { name, wait_ms } => {
                done(offline.sync(&*self.named(&name)?, Duration::from_millis(wait_ms)))
            }
            ZoneRequest::Conflicts { name } => {
                offline.conflicts(&*self.named(&name)?).map(conflict_reply).map_err(text)
            }
            ZoneRequest::Resolve { name, path, keep } => {
                let resolved = offline.resolve(&*self.writable_zone(&name)?, &path.0, keep).map_err(text)?;
                Ok(conflict_reply(vec![resolved]))
            }
            ZoneRequest::Pin { name, path } => {
                let bytes = offline.pin(&*self.writable_zone(&name)?, &path.0).map_err(text)?;
                Ok(Reply::Warmed { bytes, next: None })
            }
            ZoneRequest::Unpin { name, path } => done(offline.unpin(&*self.named(&name)?, &path.0)),
            ZoneRequest::Pins { name } => {
                let paths = offline.pins(&*self.named(&name)?).map_err(text)?;
                Ok(Reply::Pins { paths: paths.into_iter().map(RawPath).collect() })
            }
            ZoneRequest::Open { name, open } => {
                self.writable_zone(&name)?.set_open(open).map_err(|error| error.to_string())?;
                Ok(Reply::Done)
            }
            ZoneRequest::Create { name, owner } => {
                self.ensure_listening()?;
                let joined = self.volume.zone_manager().lifecycle().create(&name, owner).map_err(text)?;
                joined.zone().settings().init_ids(default_ids()).map_err(|error| error.to_string())?;
                Ok(Reply::Text { text: joined.id().to_string() })
            }
            ZoneRequest::Mount { name, inode } => {
                self.volume.zone_manager().lifecycle().mount(&*self.named(&name)?, node(inode)).map_err(text)?;
                self.refresh();
                Ok(Reply::Done)
            }
            ZoneRequest::Unmount { path } => {
                let unmounted = self.unmount(&path);
                self.refresh();
                Ok(Reply::Text { text: unmounted?.to_owned() })
            }
            ZoneRequest::Destroy { name, here, user } => self.destroy(&name, here, user),
            ZoneRequest::Recover { name, keep, yes, user } => self.recover(&name, &keep, yes, user),
            ZoneRequest::Audit => Ok(Reply::Text { text: audit::read(self.volume.path())? }),
            ZoneRequest::Leave { name } => {
                let joined = self.named(&name)?;
                let report = joined.report().map_err(|error| error.to_string())?;
                if report.members.len() < 2 && report.group.role != Role::Stopped {
                    return Err(format!(
                        "this node is the last member of zone {name}, so leaving would delete its files: unmount it, which \
                         puts it in the trash, or have another node join first"
                    ));
                }
                self.volume.zone_manager().check_no_branches(&joined).map_err(text)?;
                self.take_down(joined.index())?;
                let left = self.volume.zone_manager().membership().leave(&joined).map_err(text);
                self.refresh();
                left.map(|()| Reply::Done)
            }
            ZoneRequest::Changes { name, from, member, wait_ms } => {
                let joined = self.named(&name)?;
                let by = member.map(|member| find_member(&joined, &member)).transpose()?;
                self.changes(&joined, from, by, Duration::from_millis(wait_ms))
            }
            ZoneRequest::Digest { name } => {
                let joined = self.named(&name)?;
                if joined.is_witness() {
                    return Err(format!("this node is a witness of zone {name}, and stores none of its files"));
                }
                let (index, digest) = joined.zone().digest().map_err(|error| error.to_string())?;
                Ok(Reply::Text { text: format!("{digest:032x} at {index}") })
            }
        }
    }

    fn named(&self, name: &str) -> Result<Arc<JoinedZone>, String> {
        self.volume.zone_manager().find(name).map_err(|error| match self.volume.zone_manager().find_failed(name) {
            Some(closed) => format!("zone {name} can't be opened: {}", closed.why),
            None => text(error),
        })
    }

    /// Looks up a zone that is to be changed. Fails if this node has been removed from it.
    fn writable_zone(&self, name: &str) -> Result<Arc<JoinedZone>, String> {
        let joined = self.named(name)?;
        if joined.is_removed() {
            self.volume.zone_manager().offline().check_no_unsent_changes(&joined).map_err(text)?;
        }
        match joined.is_removed() {
            true => Err(format!(
                "this node was removed from zone {name} by another member: `nexus-fuse zone leave` deletes what is \
                 left here"
            )),
            false => Ok(joined),
        }
    }

    fn invitation(&self, joined: &JoinedZone, ttl_sec: u64) -> Result<Reply, String> {
        let invite =
            self.volume.zone_manager().membership().invite(joined, Duration::from_secs(ttl_sec)).map_err(text)?;
        Ok(Reply::Text { text: invite })
    }

    /// Unmounts the zone at `path`, and describes what happened to the zone.
    fn unmount(&self, path: &Path) -> Result<&'static str, String> {
        let place = self.survey().into_iter().find(|place| place.path == path);
        let Some(place) = place else {
            return Err(format!("no zone is mounted at {}: see `nexus-fuse zone ls`", path.display()));
        };
        if let Some(joined) = place.joined.and_then(|index| self.joined_at(index)) {
            self.volume.zone_manager().offline().check_no_unsent_changes(&joined).map_err(text)?;
        }
        place.joined.map_or(Ok(()), |index| self.check_unused(index, path))?;
        for same in self.survey().iter().filter(|other| other.node == place.node) {
            self.take_down_at(&same.path)?;
        }
        let unmounted = self.volume.zone_manager().lifecycle().unmount(place.node).map_err(text)?;
        Ok(match unmounted {
            Unmounted::Elsewhere => "it is still mounted elsewhere",
            Unmounted::NotJoined => "this node had not joined it",
            Unmounted::Left => "this node has left it, and the other members keep it",
            Unmounted::InTrash => "no other node stores it, so it is in the trash (see `nexus-fuse zone restore`)",
        })
    }

    fn destroy(&self, name: &str, here: bool, user: u32) -> Result<Reply, String> {
        let data = self.volume.path();
        let record = |what: &str, id: String| audit::record(data, &format!("user {user}: zone {name} ({id}) {what}"));
        if let Some(closed) = self.volume.zone_manager().find_failed(name) {
            if !here {
                return Err(format!("zone {name} can't be opened: use --here to delete this node's copy"));
            }
            record(
                "failed to open and is deleted on this node",
                closed.id.map(|id| id.to_string()).unwrap_or_default(),
            )?;
            self.volume.zone_manager().lifecycle().delete_failed(&closed).map_err(text)?;
            self.refresh();
            return Ok(Reply::Text { text: "deleted on this node only".to_owned() });
        }
        let joined = self.named(name)?;
        let report = joined.report().map_err(|error| error.to_string())?;
        let others = report.members.iter().filter(|member| member.id != joined.member());
        let others: Vec<String> = others.map(|member| member.about.name.clone()).collect();
        if here && report.has_quorum && !others.is_empty() && self.quorum_advice(&joined).is_none() {
            return Err(format!(
                "zone {name} still has a quorum, and this node would remain a member: use `nexus-fuse zone leave` instead"
            ));
        }
        self.volume.zone_manager().offline().check_no_unsent_changes(&joined).map_err(text)?;
        if !here {
            self.volume.zone_manager().check_no_branches(&joined).map_err(text)?;
        }
        // Keeps `end_zones` from deleting the zone concurrently.
        let _guard = self.ended.lock();
        self.take_down(joined.index())?;
        let what = if here { "is deleted on this node" } else { "is destroyed for all" };
        record(what, joined.id().to_string()).inspect_err(|_| self.refresh())?;
        let done = if here {
            self.volume.zone_manager().lifecycle().delete_local(&joined).map(|()| Vec::new())
        } else {
            self.volume.zone_manager().lifecycle().destroy(&joined)
        };
        self.refresh();
        let left = done.map_err(text)?;
        Ok(Reply::Text {
            text: if here {
                "deleted on this node only".to_owned()
            } else if left.is_empty() {
                "deleted on all members".to_owned()
            } else {
                format!(
                    "deleted, except on these unreachable members: {}. Run `nexus-fuse zone destroy {name} --here \
                     --yes` on each of them",
                    left.join(", ")
                )
            },
        })
    }

    fn recover(&self, name: &str, keep: &[String], yes: bool, user: u32) -> Result<Reply, String> {
        let joined = self.named(name)?;
        let report = joined.report().map_err(|error| error.to_string())?;
        let keep = keep.iter().map(|member| find_member(&joined, member)).collect::<Result<Vec<_>, _>>()?;
        let plan = plan_recovery(&report.group.membership, joined.member(), &keep).map_err(|why| match why {
            RecoveryError::NotNeeded => format!(
                "the remaining members are a quorum of zone {name}: remove the others with `nexus-fuse zone \
                 remove-member`"
            ),
            RecoveryError::NotWithout => {
                format!("this node is no longer a member of zone {name}: recover it on a member")
            }
            RecoveryError::NoMember => format!("zone {name} has no such member: see `nexus-fuse zone status`"),
        })?;
        // The same verdict as in `zone status`, whose probes notice a lost quorum before Raft does.
        if report.has_quorum && self.quorum_advice(&joined).is_none() {
            return Err(format!(
                "zone {name} has a quorum and needs no recovery: remove lost members with \
                 `nexus-fuse zone remove-member`"
            ));
        }
        self.volume.zone_manager().check_no_branch_in_use(&joined).map_err(text)?;
        let lost: Vec<String> = plan.lost.iter().map(|(id, name)| format!("{name} ({id})")).collect();
        let at = |index: Option<u64>| index.map_or_else(|| "none".to_owned(), |index| index.to_string());
        if !yes {
            return Err(format!(
                "zone {name} would continue with {} of {} members, from this node's log (last entry {}, \
                 committed {}). These members would be removed permanently: {}. Changes and content that only \
                 they have would be lost. If any of them still runs, it must not keep using its copy. \
                 Add --yes to proceed",
                plan.membership.members.len(),
                report.members.len(),
                at(report.group.last),
                at(report.group.committed.map(|at| at.index)),
                lost.join(", ")
            ));
        }
        let what = format!(
            "user {user}: zone {name} ({}) is recovered at entry {}; lost: {}",
            joined.id(),
            at(report.group.last),
            lost.join(", ")
        );
        audit::record(self.volume.path(), &what)?;
        let recovered = self.volume.zone_manager().membership().recover(&joined, &plan);
        self.refresh();
        let lacking = recovered.map_err(text)?;
        let content = if lacking.is_empty() {
            "no content was lost".to_owned()
        } else {
            format!("content stored only on these members is lost: {}", lacking.join(", "))
        };
        Ok(Reply::Text { text: format!("recovered (remaining members: {}); {content}", plan.membership.members.len()) })
    }

    /// Deletes zones that another member has destroyed, once all members know or the grace period is over.
    pub(super) fn end_zones(&self) {
        let Some(mut seen) = self.ended.try_lock() else { return };
        for joined in self.volume.zone_manager().lifecycle().destroyed() {
            let first = match seen.get(&joined.id().0) {
                Some(first) => *first,
                None => {
                    // Fails without a quorum.
                    if let Err(error) = joined.note_end() {
                        tracing::info!("cannot acknowledge the destruction of a zone: {error}");
                    }
                    *seen.entry(joined.id().0).or_insert_with(Instant::now)
                }
            };
            if !joined.unaware_of_end().is_empty() && first.elapsed() < DESTROY_GRACE_PERIOD {
                continue;
            }
            let what = format!("zone {} ({}) was destroyed by another member", joined.name(), joined.id());
            let ended = audit::record(self.volume.path(), &what).and_then(|()| {
                for place in self.places(joined.index()) {
                    drop(self.nested_mounts().remove(&place));
                }
                self.volume.zone_manager().lifecycle().delete_local(&joined).map_err(text)
            });
            if let Err(error) = ended {
                tracing::warn!("cannot delete destroyed zone {}: {error}", joined.name());
            }
            self.refresh();
        }
    }

    /// Unmounts all mounts of a zone. Fails if one is busy.
    fn take_down(&self, index: ZoneIndex) -> Result<(), String> {
        self.places(index)
            .iter()
            .try_for_each(|place| self.check_unused(index, place).and_then(|()| self.take_down_at(place)))
    }

    /// Fails if programs use the zone through a mount table. Linux checks that for nested mounts.
    fn check_unused(&self, index: ZoneIndex, place: &Path) -> Result<(), String> {
        match self.mounts.is_in_use(index) {
            true => Err(format!(
                "{} is in use: close its files, and unmount any mount of a directory in it",
                place.display()
            )),
            false => Ok(()),
        }
    }

    fn take_down_at(&self, place: &Path) -> Result<(), String> {
        if self.mounts.is_mountless() {
            // The path is not one of this machine.
            return Ok(());
        }
        let within = mountinfo::mounts().map_err(|error| error.to_string())?;
        if within.iter().any(|entry| entry.target != place && entry.target.starts_with(place)) {
            return Err(format!("something is mounted below {}: unmount it first", place.display()));
        }
        let mount = self.nested_mounts().remove(place);
        if let Some((index, mount)) = mount
            && let Err(error) = mount.unmount(Unmount::WhenIdle)
        {
            self.nested_mounts().insert(place.to_owned(), (index, mount));
            return Err(match error.code() {
                // The zone operation cannot wait for open files to be closed.
                ErrorCode::Busy => {
                    format!("{0} is in use: stop the processes that `fuser -vm {0}` lists", place.display())
                }
                _ => error,
            });
        }
        Ok(())
    }
}

fn find_member(joined: &JoinedZone, wanted: &str) -> Result<nexus::zones::ZoneMemberId, String> {
    let report = joined.report().map_err(|error| error.to_string())?;
    let matches = |member: &&nexus::zones::MemberStatus| {
        member.about.name == wanted || (wanted.len() >= 4 && member.id.to_string().starts_with(wanted))
    };
    let found: Vec<_> = report.members.iter().filter(matches).collect();
    match found.as_slice() {
        [one] => Ok(one.id),
        [] => Err(format!("zone {} has no member {wanted}: see `nexus-fuse zone status`", joined.name())),
        _ => Err(format!("zone {} has several members named {wanted}: use an id prefix", joined.name())),
    }
}
