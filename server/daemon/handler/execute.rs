//! Passes each allowed control request to the part of the volume or daemon that executes it.

use std::os::fd::OwnedFd;

use nexus::content::{Cursor, Garbage, Residency};
use nexus_control::{
    NewShare, Parts, Reply, Request, RunRequest, SnapshotReply, SnapshotRequest, ZoneRequest, services_reply,
};
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::{BlobId, FileId};
use nexus_services::api;
use nexus_services::api::hooks::HookResponse;

use super::{Sender, VolumeServer, archive};
use crate::admission::access::Access;
use crate::admission::naming;
use crate::served::Served;
use crate::snapshots::Requester;
use crate::stores::{self, limits_change};
use crate::{quotas, runs, snapshots, zones};

fn is_revocation(request: &api::Request) -> bool {
    use api::Request::*;
    matches!(request, Revoke { .. } | RevokeToken { .. } | SetSuspended { .. } | RemoveAgent { .. } | RemoveUser { .. })
}

impl VolumeServer {
    /// Asks the services. A new token gets the pin of the server's key.
    fn ask_services(&self, sender: Sender<'_>, request: &api::Request) -> CodedResult<api::Response> {
        let paths = sender.naming.mount_map(&*self.served.mounts);
        let mut answer = self.volume().service_manager().handle(sender.caller, request, &paths)?;
        if let api::Response::Hooks(answer) = &mut answer
            && let HookResponse::Added { mounts, .. } = &mut **answer
        {
            mounts.extend(self.daemon.owner_mounts(sender.caller));
        }
        if is_revocation(request) {
            self.served.mounts.exports().server().inspect(|server| server.recall_after_revocation());
        }
        // Of the changes, these can take rights away. Views must not go on showing directories that they have cached.
        let is_routine = matches!(request, api::Request::Heartbeat { .. });
        if answer == api::Response::Done && !is_routine || matches!(request, api::Request::Unload { .. }) {
            self.daemon.await_leases();
        }
        if let api::Response::NewToken { secret, .. } = &mut answer
            && let Some(key) = self.clients.key_to_pin(self.volume())?
        {
            *secret = nexus_remote::tls::pin_token(secret, &key).context("cannot pin the key")?;
        }
        Ok(answer)
    }

    /// Executes a request that is allowed. `fd` is the descriptor that came with it.
    pub(super) fn execute(
        &self,
        sender: Sender<'_>,
        request: Request,
        fd: Option<OwnedFd>,
        parts: &mut Parts<'_>,
    ) -> CodedResult<Reply> {
        let Sender { caller, naming } = sender;
        let exports = self.served.mounts.exports();
        self.daemon.admit(&request)?;
        crate::backups::check_allowed(self.volume(), &request)?;
        let mounts = naming.mount_map(&*self.served.mounts);
        let served = Served { paths_from_root: naming.is_root(), ..(*self.served).clone() };
        let of_runs = runs::Context { served: &served, runs: &self.runs, caller, mounts: &mounts };
        if let Some(reply) = runs::answer_for_tracked(&of_runs, &request, parts)? {
            return Ok(reply);
        }
        match request {
            Request::Runs { ask } => {
                let changes_rights = matches!(ask, RunRequest::Start { .. } | RunRequest::Lift { .. });
                let answer = runs::answer(&of_runs, ask, fd, parts)?;
                if changes_rights {
                    self.daemon.await_leases();
                }
                Ok(Reply::Runs { answer })
            }
            Request::Status => Ok(Reply::Status(Box::new(self.status()))),
            Request::Trace
            | Request::Top { .. }
            | Request::Restart { .. }
            | Request::Mount { .. }
            | Request::MountView { .. }
            | Request::ServeRun { .. }
            | Request::Remount { .. }
            | Request::RemountAt { .. }
            | Request::Suspend { .. }
            | Request::Resume
            | Request::Unmount => self.daemon.execute(request, fd, parts),
            Request::UiListen { address, host, tls } => {
                self.dashboard.listen(address, host, tls.as_ref()).map(|()| Reply::Done)
            }
            Request::UiStop => {
                self.dashboard.stop();
                Ok(Reply::Done)
            }
            Request::PrivatePaths => Ok(Reply::Paths { paths: self.private_paths() }),
            Request::FindMount { device } => {
                let unknown = || error!(NotFound, "the volume has no such mount, or it is hidden from you");
                let shows = self.daemon.mounted_tree(device).ok_or_else(unknown)?;
                if !caller.is_admin() {
                    let dir = std::path::Path::new("/").join(&shows.subdir.0);
                    naming::find_directory(self.volume(), exports, caller, &dir).map_err(|_| unknown())?;
                }
                Ok(Reply::Mount { shows })
            }
            Request::Export { .. } | Request::Import { .. } if caller.principal.is_some() => {
                Err(nexus_control::denial("only the volume's owner may transfer an archive inside the daemon"))
            }
            Request::Export { .. } | Request::Import { .. } => {
                archive::transfer(&*self.served.mounts, &request, fd, parts)
            }
            Request::Sync => Ok(self.volume().sync().map(|()| Reply::Done)?),
            Request::Checkpoint => Ok(self.volume().checkpoint().map(|()| Reply::Done)?),
            Request::Gc => Ok(Reply::Reclaimed { bytes: self.volume().reclaim()? }),
            Request::Backups { ask } => crate::backups::answer(self.volume(), ask),
            Request::Garbage => {
                let Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown } = self.volume().gc().dry_run()?;
                Ok(Reply::Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown })
            }
            Request::Scrub { after } => {
                let done = self.volume().gc().scrub(BlobId(after))?;
                let after = done.after.map(|id| id.0);
                let damage = done.damage;
                Ok(Reply::Scrubbed { after, blobs: done.blobs, bytes: done.bytes, left_bytes: done.left_bytes, damage })
            }
            Request::Flush { mark } => {
                // A bucket that is down must not keep the volume's own content from its store.
                let flushed = self.volume().flush(mark)?;
                if flushed.left_bytes == 0 {
                    self.served.attachments.upload_all()?;
                }
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::FlushFiles { inodes, mark, send } => {
                let flushed = self.volume().cache_manager().flush_files(&naming.nodes(&inodes), mark, send)?;
                Ok(Reply::Flushed { left_bytes: flushed.left_bytes, mark: flushed.mark })
            }
            Request::Check { deep } => {
                let report = self.volume().check(deep)?;
                Ok(Reply::Findings { findings: report.findings, checked: report.checked })
            }
            Request::StoreAdd { name, place, fsync, limits } => {
                stores::add(self.volume(), &name, place, &fsync, &limits)
            }
            Request::StoreSet { name, limits } => {
                self.volume().store_manager().set_limits(&name, limits_change(&limits)?)?;
                Ok(Reply::Done)
            }
            Request::StoreRemove { name } => {
                let note = self.volume().store_manager().remove(&name)?;
                Ok(note.map_or(Reply::Done, |text| Reply::Text { text }))
            }
            Request::Place { inodes, store, fsync } => {
                stores::place(self.volume(), &naming.nodes(&inodes), store.as_deref(), fsync.as_deref())
            }
            Request::Placement { inode } => {
                let (store, fsync) = self.volume().placement_manager().get(naming.node(inode))?;
                Ok(Reply::Placement { store, fsync: fsync.to_owned() })
            }
            Request::Residency { inodes } => {
                let Residency { bytes, cached, only_here, of_others } =
                    self.volume().cache_manager().residency(&naming.nodes(&inodes))?;
                Ok(Reply::Residency {
                    bytes,
                    cached,
                    only_here,
                    of_others,
                    limit: self.volume().cache_manager().limit_bytes(),
                })
            }
            Request::Warm { inodes, file, offset } => {
                let from = Cursor { file, offset };
                let (bytes, next) = self.volume().cache_manager().warm(&naming.nodes(&inodes), from)?;
                Ok(Reply::Warmed { bytes, next: next.map(|cursor| (cursor.file, cursor.offset)) })
            }
            Request::Evict { inodes } => {
                let bytes = self.volume().cache_manager().evict(&naming.nodes(&inodes))?;
                Ok(Reply::Evicted { bytes })
            }
            Request::Migrate { inodes, store } => {
                let migrated = self.volume().placement_manager().migrate(&naming.nodes(&inodes), &store)?;
                Ok(Reply::Migrated { bytes: migrated.bytes, more: migrated.more })
            }
            Request::Attach { target, spec } => {
                self.served.attachments.attach(&target, spec, false).map(|()| Reply::Done)
            }
            Request::AttachKeepingMtime { target, spec } => {
                self.served.attachments.attach(&target, spec, true).map(|()| Reply::Done)
            }
            Request::AttachmentSet { target, limits } => {
                let limits = self.served.attachments.set_limits(&target, limits_change(&limits)?)?;
                Ok(Reply::Limits { limits })
            }
            Request::Detach { target, discard } => {
                self.served.attachments.detach(&target, discard).map(|()| Reply::Done)
            }
            Request::Zone { ask: ask @ ZoneRequest::Share(NewShare { inode, .. }) } => {
                if self.served.attachments.is_any_within(naming.node(inode)) {
                    combinations::check(Operation::Share, Situation::BucketBelow)
                        .context("a bucket is attached in that directory")?;
                }
                let share = || self.served.zones.handle(ask, |inode| naming.node(inode));
                self.volume().service_manager().carrying_over(naming.node(inode), share)
            }
            // The grants must follow the directory into its zone even if setting the store then fails.
            Request::Zone { ask: ZoneRequest::ShareWithStore { share, setup } } => {
                zones::store::share(self.volume(), share, &setup, |ask| self.execute(sender, ask.into(), None, parts))
            }
            Request::Zone { ask: ask @ (ZoneRequest::RestoreBackup { .. } | ZoneRequest::RestoreFromStore { .. }) } => {
                let restored = self.served.zones.handle(ask, |inode| naming.node(inode))?;
                let followed = self.volume().service_manager().follow_restored_zones().map_err(CodedError::from);
                followed
                    .context("the zone is restored, but its hooks, triggers and grants are off until the next mount")?;
                Ok(restored)
            }
            Request::Snapshots { ask } => {
                let access = Access::new(self.volume(), caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                // An admin's own `snapshot restore` is how a guarded directory is repaired.
                if !caller.is_admin() || naming.is_root() {
                    snapshots::check_guards(&served, caller, &ask)?;
                }
                let may_read = (!caller.is_admin()).then_some(may_read);
                let max_branches = self.extras.server.as_ref().and_then(|server| server.limits.branches);
                let is_creation = matches!(ask, SnapshotRequest::CreateBranch { .. });
                let answer = snapshots::handle(&served, ask, &Requester { caller, may_read, max_branches }, parts)?;
                if is_creation && let SnapshotReply::Branch(created) = &answer {
                    runs::forget_earlier_branch(&of_runs, &created.name)
                        .context("the branch is created, but may have the held changes of an earlier one")?;
                }
                Ok(Reply::Snapshots { answer })
            }
            Request::Quota { ask } => {
                let access = Access::new(self.volume(), caller);
                let may_read: &dyn Fn(FileId) -> bool = &|dir| access.may_read(dir);
                quotas::handle(&served, ask, (!caller.is_admin()).then_some(may_read))
                    .map(|quotas| Reply::Quotas { quotas })
            }
            Request::Zone { ask } => self.served.zones.handle(ask, |inode| naming.node(inode)),
            Request::Services { ask } => services_reply(self.ask_services(sender, &ask)?, parts),
            Request::Connect { .. } | Request::Ui { .. } => {
                Err(error!(Protocol, "the request must come through a control socket"))
            }
            Request::FindDirectory { .. } | Request::MakeDirectory { .. } if !naming.is_root() => {
                Err(error!(InvalidState, "the volume is mounted").hint("give a path in its mount"))
            }
            Request::FindDirectory { path } => naming::find_directory(self.volume(), exports, caller, &path.0)
                .map(|dir| Reply::Directory { inode: dir.0 }),
            Request::MakeDirectory { path } => {
                naming::make_directory(self.volume(), exports, &path.0).map(|dir| Reply::Directory { inode: dir.0 })
            }
        }
    }
}
