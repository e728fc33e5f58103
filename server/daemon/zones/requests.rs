//! Executes the control protocol's zone requests.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::config::ByteSize;
use nexus::zones::{
    Invite, JoinedZone, LastCopies, RecoveryError, Role, Unmounted, ZoneIds, own_share, plan_recovery, quorum_advice,
    recovery_obstacle,
};
use nexus_control::{NewShare, RawPath, Reply, ZoneRequest};
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::{Clock, FileId, SystemClock, ZoneIndex};

use super::changes::next_changes;
use super::offline::conflict_reply;
use super::repair::{Repair, lost_files};
use super::{Zones, audit, kept, nested_members, store};
use crate::front_end::Unmount;
use crate::mountinfo;

/// How long a destroyed zone is kept so that the remaining members can learn of its destruction.
const DESTROY_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// What ids mean in a new zone, unless its creator says otherwise. Root's volumes serve many users.
fn default_ids() -> ZoneIds {
    if rustix::process::geteuid().is_root() { ZoneIds::Numeric } else { ZoneIds::Own }
}

impl Zones {
    /// Executes a request. `node` maps an inode number of the mount to a file id.
    pub(crate) fn handle(&self, request: ZoneRequest, node: impl Fn(u64) -> FileId) -> CodedResult<Reply> {
        if matches!(
            request,
            ZoneRequest::Share(_)
                | ZoneRequest::Join { .. }
                | ZoneRequest::JoinByPath { .. }
                | ZoneRequest::RestoreBackup { .. }
                | ZoneRequest::RestoreFromStore { .. }
                | ZoneRequest::Mount { .. }
        ) {
            self.check_mountable().map_err(|why| why.reword(|why| format!("{why}. Nothing was changed")))?;
        }
        let changed = self.zone_changed_by(&request, &node);
        self.execute(request, node).map_err(|error| match changed.and_then(|joined| self.quorum_advice(&joined)) {
            Some(advice) => error.reword(|error| format!("{error}; {advice}")),
            None => error,
        })
    }

    /// The existing zone whose quorum a request needs.
    fn zone_changed_by(&self, request: &ZoneRequest, node: &impl Fn(u64) -> FileId) -> Option<Arc<JoinedZone>> {
        match request {
            ZoneRequest::Share(NewShare { inode, .. })
            | ZoneRequest::Join { inode, .. }
            | ZoneRequest::JoinByPath { inode, .. }
            | ZoneRequest::Mount { inode, .. } => self.joined_at(node(*inode).zone()),
            ZoneRequest::Invite { name, .. }
            | ZoneRequest::RemoveMember { name, .. }
            | ZoneRequest::TransferLeader { name, .. }
            | ZoneRequest::SetReplicas { name, .. }
            | ZoneRequest::SetMode { name, .. }
            | ZoneRequest::SetStore { name, .. }
            | ZoneRequest::KeepBackups { name, .. }
            | ZoneRequest::ClaimStore { name, .. }
            | ZoneRequest::SetRetention { name, .. }
            | ZoneRequest::Open { name, .. }
            | ZoneRequest::Destroy { name, here: false, .. }
            | ZoneRequest::Repair { name, .. }
            | ZoneRequest::ForceLeave { name, .. }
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

    fn execute(&self, request: ZoneRequest, node: impl Fn(u64) -> FileId) -> CodedResult<Reply> {
        let offline = self.volume.zone_manager().offline();
        let done = |result: nexus::Result<()>| result.map(|()| Reply::Done).map_err(CodedError::from);
        match request {
            ZoneRequest::Share(NewShare { inode, name, ttl_sec, replicas, open, mode, ids }) => {
                self.ensure_listening()?;
                let dir = node(inode);
                let sharing = self.volume.zone_manager().sharing();
                let ids = ids.or_else(|| sharing.enclosing_ids(dir)).unwrap_or_else(default_ids);
                let shared = sharing.share(dir, &name, (mode, ids), &|joined| self.show(dir, joined.index()));
                self.mounts.exports().attached().detach(dir);
                self.mounts.invalidate_mount_point(dir);
                // On failure, remove the mount that was already made.
                let joined = shared.inspect_err(|_| self.refresh())?;
                if let Some(replicas) = replicas {
                    joined.set_replicas(replicas)?;
                }
                if open {
                    joined.set_open(true)?;
                }
                self.refresh();
                self.invitation(&joined, ttl_sec)
            }
            ZoneRequest::Join { invite, inode } => {
                let invite = invite.as_deref().map(parse_invite).transpose()?;
                self.ensure_listening()?;
                let joined = match &invite {
                    Some(invite) => self.volume.zone_manager().membership().join(invite, node(inode)),
                    None => self.volume.zone_manager().membership().join_nested(node(inode)),
                };
                let joined = joined?;
                self.refresh();
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::JoinByPath { address, names, inode } => {
                self.ensure_listening()?;
                let names: Vec<_> = names.into_iter().map(String::into_bytes).collect();
                let joined = self.volume.zone_manager().membership().join_by_path(&address, &names, node(inode))?;
                self.refresh();
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::Witness { invite } => {
                let invite = parse_invite(&invite)?;
                self.ensure_listening()?;
                let joined = self.volume.zone_manager().membership().join_as_witness(&invite)?;
                Ok(Reply::Text { text: joined.name().to_owned() })
            }
            ZoneRequest::List => Ok(self.list()),
            ZoneRequest::Probe => {
                self.volume.zone_manager().probe_members();
                Ok(self.list())
            }
            ZoneRequest::Invite { name, ttl_sec, witness: true } => {
                self.follow_own_addresses();
                let invite = self
                    .volume
                    .zone_manager()
                    .membership()
                    .invite_witness(&*self.writable_zone(&name)?, Duration::from_secs(ttl_sec));
                Ok(Reply::Text { text: invite? })
            }
            ZoneRequest::Invite { name, ttl_sec, witness: false } => {
                self.invitation(&*self.writable_zone(&name)?, ttl_sec)
            }
            ZoneRequest::RemoveMember { name, member } => {
                let joined = self.writable_zone(&name)?;
                let member = find_member(&joined, &member)?;
                if member == joined.member() {
                    return Err(error!(InvalidInput, "that member is this node").hint("use `nexus-fuse zone leave`"));
                }
                self.volume.zone_manager().membership().remove(&joined, member)?;
                Ok(Reply::Done)
            }
            ZoneRequest::TransferLeader { name, member } => {
                let joined = self.named(&name)?;
                let member = find_member(&joined, &member)?;
                let node = self.volume.zone_manager().node()?;
                node.transfer(&joined, member)?;
                Ok(Reply::Done)
            }
            ZoneRequest::MemberWriter { name, member } => {
                let joined = self.writable_zone(&name)?;
                let member = find_member(&joined, &member)?;
                Ok(Reply::Writer { writer: nested_members::writer_of(&joined, member)? })
            }
            ZoneRequest::NestedMemberships { name, writer } => {
                let zones = nested_members::find(&self.volume, &self.named(&name)?, writer)?;
                Ok(Reply::NestedMemberships { zones })
            }
            ZoneRequest::Locate { name, member, address } => {
                let joined = self.named(&name)?;
                let member = find_member(&joined, &member)?;
                if member == joined.member() {
                    return Err(error!(InvalidInput, "that member is this node")
                        .hint("to change its address, mount with --listen or --advertise"));
                }
                let node = self.volume.zone_manager().node()?;
                node.locate(&joined, member, &address)?;
                Ok(Reply::Done)
            }
            ZoneRequest::SetReplicas { name, replicas } => {
                self.writable_zone(&name)?.set_replicas(replicas)?;
                Ok(Reply::Done)
            }
            ZoneRequest::Backup { enabled: true, .. } if self.volume.backups().is_none() => Err(crate::backups::none()),
            ZoneRequest::Backup { name, enabled } => {
                done(self.volume.zone_manager().lifecycle().set_backed_up(&*self.named(&name)?, enabled))
            }
            ZoneRequest::KeptBackups => {
                Ok(Reply::KeptBackups { backups: self.volume.zone_manager().lifecycle().kept_backups()? })
            }
            ZoneRequest::RestoreBackup { name, inode } => {
                self.ensure_listening()?;
                let restored = kept::restore(&self.volume, &name, node(inode));
                self.refresh();
                restored
            }
            ZoneRequest::ForgetBackup { name } => {
                let lifecycle = self.volume.zone_manager().lifecycle();
                done(lifecycle.forget_kept_backup(&lifecycle.find_kept_backup(&name)?))
            }
            ZoneRequest::ShareWithStore { share, setup } => {
                store::share(&self.volume, share, &setup, |ask| self.execute(ask, node))
            }
            ZoneRequest::Stores => Ok(Reply::ZoneStores { stores: store::statuses(&self.volume) }),
            ZoneRequest::SetStore { name, setup } => {
                store::set(&self.volume, &self.writable_zone(&name)?, &setup).map(|()| Reply::Done)
            }
            ZoneRequest::KeepBackups { name, keep_sec, keep_tiers } => {
                let policy = nexus::backup::KeepPolicy::new(keep_sec, keep_tiers)?;
                let joined = self.writable_zone(&name)?;
                done(self.volume.zone_manager().stores().set_keep_policy(&joined, &policy))
            }
            ZoneRequest::ApproveStore { name, access } => {
                store::approve(&self.volume, &self.writable_zone(&name)?, access).map(|()| Reply::Done)
            }
            ZoneRequest::ClaimStore { name, force } => {
                done(self.volume.zone_manager().stores().claim(&self.writable_zone(&name)?, force))
            }
            ZoneRequest::RevokeStore { name } => done(self.volume.zone_manager().stores().revoke(&self.named(&name)?)),
            ZoneRequest::StoreBackups { place } => store::backups(&self.volume, place),
            ZoneRequest::RestoreFromStore { place, at, inode } => {
                self.ensure_listening()?;
                let restored = store::restore(&self.volume, place, at, node(inode));
                self.refresh();
                restored
            }
            ZoneRequest::SetMode { name, mode } => {
                self.writable_zone(&name)?.zone().settings().set_mode(mode)?;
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
            ZoneRequest::MissingContent { name } => {
                Ok(Reply::MissingContent { bytes: offline.missing_bytes(&*self.named(&name)?)? })
            }
            ZoneRequest::Conflicts { name } => Ok(conflict_reply(offline.conflicts(&*self.named(&name)?)?)),
            ZoneRequest::Resolve { name, path, keep } => {
                let resolved = offline.resolve(&*self.writable_zone(&name)?, &path.0, keep)?;
                Ok(conflict_reply(vec![resolved]))
            }
            ZoneRequest::Pin { name, path } => {
                let bytes = offline.pin(&*self.writable_zone(&name)?, &path.0)?;
                Ok(Reply::Warmed { bytes, next: None })
            }
            ZoneRequest::Unpin { name, path } => done(offline.unpin(&*self.named(&name)?, &path.0)),
            ZoneRequest::Pins { name } => {
                let paths = offline.pins(&*self.named(&name)?)?;
                Ok(Reply::Pins { paths: paths.into_iter().map(RawPath).collect() })
            }
            ZoneRequest::Owner { name } => {
                Ok(Reply::ZoneOwner { owner: self.named(&name)?.zone().settings().local_owner() })
            }
            ZoneRequest::SetOwner { name, owner } => {
                let joined = self.named(&name)?;
                joined.zone().settings().set_local_owner(owner)?;
                self.volume.fs().invalidate_zone(joined.index());
                Ok(Reply::Done)
            }
            ZoneRequest::Trim { name } => {
                Ok(Reply::Reclaimed { bytes: self.volume.zone_manager().trim(&*self.writable_zone(&name)?)? })
            }
            ZoneRequest::JoinSpace { invite } => {
                let space = self.volume.zone_manager().node()?.join_space(&parse_invite(&invite)?)?;
                Ok(Reply::JoinSpace { needed_bytes: space.needed_bytes, room_bytes: space.room_bytes })
            }
            ZoneRequest::Open { name, open } => {
                self.writable_zone(&name)?.set_open(open)?;
                Ok(Reply::Done)
            }
            ZoneRequest::Create { name, owner } => {
                Ok(Reply::Text { text: self.create(&name, owner)?.id().to_string() })
            }
            ZoneRequest::CreateWithStore { name, owner, setup } => {
                store::check(&self.volume, &setup)?;
                let joined = self.create(&name, owner)?;
                store::set_first(&self.volume, &joined, &setup)?;
                Ok(Reply::Text { text: joined.id().to_string() })
            }
            ZoneRequest::Mount { name, inode } => {
                self.volume.zone_manager().lifecycle().mount(&*self.named(&name)?, node(inode))?;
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
            ZoneRequest::Leave { name } => self.leave(&name, None),
            ZoneRequest::ForceLeave { name, user } => self.leave(&name, Some(user)),
            ZoneRequest::Lost { name, skip } => lost_files(self, &*self.named(&name)?, skip),
            ZoneRequest::Repair { name, yes, user } => {
                Repair { zones: self, joined: &*self.writable_zone(&name)?, is_confirmed: yes, user }.run()
            }
            ZoneRequest::Changes { name, from, member, wait_ms } => {
                let joined = self.named(&name)?;
                let by = member.map(|member| find_member(&joined, &member)).transpose()?;
                next_changes(&joined, from, by, Duration::from_millis(wait_ms))
            }
            ZoneRequest::Digest { name } => {
                let joined = self.named(&name)?;
                if joined.is_witness() {
                    return Err(error!(
                        InvalidState,
                        "this node is a witness of zone {name}, and stores none of its files"
                    ));
                }
                let (index, digest) = joined.zone().digest()?;
                Ok(Reply::Text { text: format!("{digest:032x} at {index}") })
            }
        }
    }

    fn create(&self, name: &str, owner: (u32, u32)) -> CodedResult<Arc<JoinedZone>> {
        self.ensure_listening()?;
        let joined = self.volume.zone_manager().lifecycle().create(name, owner)?;
        joined.zone().settings().init_ids(default_ids())?;
        Ok(joined)
    }

    /// Leaves a zone. `forced_by` is the user who accepts that last copies are deleted.
    fn leave(&self, name: &str, forced_by: Option<u32>) -> CodedResult<Reply> {
        let joined = self.named(name)?;
        let report = joined.report()?;
        if report.members.len() < 2 && report.group.role != Role::Stopped {
            return Err(error!(
                InvalidState,
                "this node is the last member of zone {name}, so leaving would delete its files"
            )
            .hint("unmount it, which puts it in the trash, or have another node join first"));
        }
        self.volume.zone_manager().check_no_branches(&joined)?;
        self.take_down(joined.index())?;
        if let Some(user) = forced_by {
            let what = format!("user {user}: zone {name} ({}) is left by force", joined.id());
            audit::record(self.volume.path(), &what).inspect_err(|_| self.refresh())?;
        }
        let last_copies = if forced_by.is_some() { LastCopies::Delete } else { LastCopies::Keep };
        let left = self.volume.zone_manager().membership().leave(&joined, last_copies);
        self.refresh();
        left?;
        Ok(Reply::Done)
    }

    fn named(&self, name: &str) -> CodedResult<Arc<JoinedZone>> {
        self.volume.zone_manager().find(name).map_err(|error| match self.volume.zone_manager().find_failed(name) {
            Some(closed) => error!(Unavailable, "zone {name} can't be opened: {}", closed.why),
            None => error.into(),
        })
    }

    /// Looks up a zone that is to be changed. Fails if this node has been removed from it.
    fn writable_zone(&self, name: &str) -> CodedResult<Arc<JoinedZone>> {
        let joined = self.named(name)?;
        if joined.is_removed() {
            self.volume.zone_manager().offline().check_no_unsent_changes(&joined)?;
        }
        match joined.is_removed() {
            true => Err(error!(InvalidState, "this node was removed from zone {name} by another member")
                .hint("`nexus-fuse zone leave` deletes what is left here")),
            false => Ok(joined),
        }
    }

    fn invitation(&self, joined: &JoinedZone, ttl_sec: u64) -> CodedResult<Reply> {
        self.follow_own_addresses();
        let invite = self.volume.zone_manager().membership().invite(joined, Duration::from_secs(ttl_sec))?;
        Ok(Reply::Text { text: invite })
    }

    /// Unmounts the zone at `path`, and describes what happened to the zone.
    fn unmount(&self, path: &Path) -> CodedResult<&'static str> {
        let place = self.survey().into_iter().find(|place| place.path == path);
        let Some(place) = place else {
            return Err(error!(NotFound, "no zone is mounted at {}", path.display()).hint("see `nexus-fuse zone ls`"));
        };
        if let Some(joined) = place.joined.and_then(|index| self.joined_at(index)) {
            self.volume.zone_manager().offline().check_no_unsent_changes(&joined)?;
        }
        place.joined.map_or(Ok(()), |index| self.check_unused(index, path))?;
        for same in self.survey().iter().filter(|other| other.node == place.node) {
            self.take_down_at(&same.path)?;
        }
        let unmounted = self.volume.zone_manager().lifecycle().unmount(place.node)?;
        Ok(match unmounted {
            Unmounted::Elsewhere => "it is still mounted elsewhere",
            Unmounted::NotJoined => "this node had not joined it",
            Unmounted::Left => "this node has left it, and the other members keep it",
            Unmounted::InTrash => "no other node stores it, so it is in the trash (see `nexus-fuse zone restore`)",
        })
    }

    fn destroy(&self, name: &str, here: bool, user: u32) -> CodedResult<Reply> {
        let data = self.volume.path();
        let record = |what: &str, id: String| audit::record(data, &format!("user {user}: zone {name} ({id}) {what}"));
        if let Some(closed) = self.volume.zone_manager().find_failed(name) {
            if !here {
                return Err(
                    error!(InvalidState, "zone {name} can't be opened").hint("use --here to delete this node's copy")
                );
            }
            record(
                "failed to open and is deleted on this node",
                closed.id.map(|id| id.to_string()).unwrap_or_default(),
            )?;
            self.volume.zone_manager().lifecycle().delete_failed(&closed)?;
            self.refresh();
            return Ok(Reply::Text { text: "deleted on this node only".to_owned() });
        }
        let joined = self.named(name)?;
        let report = joined.report()?;
        let others = report.members.iter().filter(|member| member.id != joined.member());
        let others: Vec<String> = others.map(|member| member.about.name.clone()).collect();
        if here && report.has_quorum && !others.is_empty() && self.quorum_advice(&joined).is_none() {
            return Err(error!(InvalidState, "zone {name} still has a quorum, and this node would remain a member")
                .hint("use `nexus-fuse zone leave` instead"));
        }
        self.volume.zone_manager().offline().check_no_unsent_changes(&joined)?;
        if !here {
            self.volume.zone_manager().check_no_branches(&joined)?;
        }
        let lost = if here && !others.is_empty() { describe_last_copies(&joined) } else { String::new() };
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
        let left = done?;
        Ok(Reply::Text {
            text: if here {
                format!("deleted on this node only{lost}")
            } else if left.is_empty() {
                "deleted on all members".to_owned()
            } else {
                format!(
                    "deleted, except on unreachable members and those with offline changes: {}. Run `nexus-fuse zone \
                     destroy {name} --here --yes` on each of them",
                    left.join(", ")
                )
            },
        })
    }

    fn recover(&self, name: &str, keep: &[String], yes: bool, user: u32) -> CodedResult<Reply> {
        let joined = self.named(name)?;
        // Members that refuse a removed node look like lost ones, and a recovery would take their store over.
        if joined.is_removed() || joined.confirm_removed() {
            return Err(error!(InvalidState, "this node was removed from zone {name}, which has gone on without it")
                .hint("copy out the files that you need, then run `nexus-fuse zone leave`"));
        }
        let report = joined.report()?;
        let keep = keep.iter().map(|member| find_member(&joined, member)).collect::<Result<Vec<_>, _>>()?;
        let plan = plan_recovery(&report.group.membership, joined.member(), &keep).map_err(|why| match why {
            RecoveryError::NotNeeded => error!(InvalidState, "the remaining members are a quorum of zone {name}")
                .hint("remove the others with `nexus-fuse zone remove-member`"),
            RecoveryError::NotWithout => {
                error!(InvalidState, "this node is no longer a member of zone {name}").hint("recover it on a member")
            }
            RecoveryError::NoMember => {
                error!(NotFound, "zone {name} has no such member").hint("see `nexus-fuse zone status`")
            }
        })?;
        // The same verdict as in `zone status`, whose probes notice a lost quorum before Raft does.
        self.volume.zone_manager().probe_members();
        if let Some(obstacle) = recovery_obstacle(&joined.report()?) {
            return Err(error!(InvalidState, "{obstacle}")
                .hint("see `nexus-fuse zone status`, and remove lost members with `nexus-fuse zone remove-member`"));
        }
        self.volume.zone_manager().check_no_branch_in_use(&joined)?;
        let lost: Vec<String> = plan.lost.iter().map(|(id, name)| format!("{name} ({id})")).collect();
        let at = |index: Option<u64>| index.map_or_else(|| "none".to_owned(), |index| index.to_string());
        if !yes {
            return Err(error!(
                InvalidState,
                "zone {name} would continue with {} of {} members, from this node's log (last entry {}, \
                 committed {}). These members would be removed permanently: {}. Changes and content that only \
                 they have would be lost. If any of them still runs, it must not keep using its copy. Add \
                 --yes to proceed",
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
        let lacking = recovered?;
        let list = format!("`nexus-fuse zone lost {name}` lists the files");
        let content = if !lacking.is_empty() {
            format!("content stored only on these members is lost: {}; {list}", lacking.join(", "))
        } else if self.volume.zone_manager().repair().lost(&*self.named(name)?)?.files.is_empty() {
            "the files that this node knows of have their content".to_owned()
        } else {
            format!("some content has no copy left: {list}")
        };
        let mut text = format!(
            "recovered (remaining members: {}); {content}. Later changes may exist only on the removed members: keep \
             their disks until you have checked",
            plan.membership.members.len()
        );
        if self.volume.zone_manager().stores().is_out_of_reach(&self.named(name)?) {
            text.push_str(
                ". This member cannot use the zone's store, which is not fenced until a remaining member can: keep the \
                 lost members stopped, and see `nexus-fuse zone store`",
            );
        }
        Ok(Reply::Text { text })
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
                self.volume.zone_manager().lifecycle().delete_local(&joined).map_err(CodedError::from)
            });
            if let Err(error) = ended {
                tracing::warn!("cannot delete destroyed zone {}: {error}", joined.name());
            }
            self.refresh();
        }
    }

    /// Unmounts all mounts of a zone. Fails if one is busy.
    pub(super) fn take_down(&self, index: ZoneIndex) -> CodedResult<()> {
        self.places(index)
            .iter()
            .try_for_each(|place| self.check_unused(index, place).and_then(|()| self.take_down_at(place)))
    }

    /// Fails if programs use the zone through a mount table. Linux checks that for nested mounts.
    fn check_unused(&self, index: ZoneIndex, place: &Path) -> CodedResult<()> {
        match self.mounts.is_in_use(index) {
            true => Err(error!(Busy, "{} is in use", place.display())
                .hint("close its files, and unmount any mount of a directory in it")),
            false => Ok(()),
        }
    }

    fn take_down_at(&self, place: &Path) -> CodedResult<()> {
        if self.mounts.is_mountless() {
            // The path is not one of this machine.
            return Ok(());
        }
        let within = mountinfo::mounts()?;
        if within.iter().any(|entry| entry.target != place && entry.target.starts_with(place)) {
            return Err(error!(Busy, "something is mounted below {}", place.display()).hint("unmount it first"));
        }
        let mount = self.nested_mounts().remove(place);
        if let Some((index, mount)) = mount
            && let Err(error) = mount.unmount(Unmount::WhenIdle)
        {
            self.nested_mounts().insert(place.to_owned(), (index, mount));
            return Err(match error.code() {
                // The zone operation cannot wait for open files to be closed.
                ErrorCode::Busy => error!(Busy, "{} is in use", place.display())
                    .hint(format!("stop the processes that `fuser -vm {}` lists", place.display())),
                _ => error,
            });
        }
        Ok(())
    }
}

/// The end of a sentence about what deleting this node's copy of a zone may cost the other members.
fn describe_last_copies(joined: &JoinedZone) -> String {
    const ADVICE: &str = "`nexus-fuse zone lost` on another member lists the files that are lost";
    match own_share::last_copy_bytes(joined) {
        Ok(0) => String::new(),
        Ok(bytes) => {
            format!(
                ". That may have been the last copy of {}, which no member that responds has: {ADVICE}",
                ByteSize(bytes)
            )
        }
        Err(error) => format!(". It is not known whether it had the last copy of any file ({error}): {ADVICE}"),
    }
}

fn parse_invite(text: &str) -> CodedResult<Invite> {
    Invite::parse(text, SystemClock.now()).or_code(ErrorCode::InvalidInput)
}

fn find_member(joined: &JoinedZone, wanted: &str) -> CodedResult<nexus::zones::ZoneMemberId> {
    let report = joined.report()?;
    let matches = |member: &&nexus::zones::MemberStatus| {
        member.about.name == wanted || (wanted.len() >= 4 && member.id.to_string().starts_with(wanted))
    };
    let found: Vec<_> = report.members.iter().filter(matches).collect();
    match found.as_slice() {
        [one] => Ok(one.id),
        [] => {
            Err(error!(NotFound, "zone {} has no member {wanted}", joined.name()).hint("see `nexus-fuse zone status`"))
        }
        _ => {
            Err(error!(InvalidInput, "zone {} has several members named {wanted}", joined.name())
                .hint("use an id prefix"))
        }
    }
}
