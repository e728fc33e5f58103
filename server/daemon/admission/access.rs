//! Decides what the sender of a control request may do and see, so that no command is a way around a view.

use std::cell::RefCell;
use std::collections::BTreeMap;

use nexus::Volume;
use nexus::snapshots::SnapshotKind;
use nexus::state::{Condition, ConditionKind};
use nexus::zones::ZoneId;
use nexus_control::{
    Health, MountStatus, Peer, QuotaRequest, Reply, Request, RunRequest, SharedZoneStatus, SnapshotReply,
    SnapshotRequest, Status, ZoneRequest, denial, own_snapshots,
};
use nexus_errors::{CodedError, CodedResult, ErrorCode};
use nexus_kernel::{FileId, Ino, ZoneIndex};
use nexus_services::api::{self, Action, Level};
use nexus_services::{Caller, Credential};

use super::naming::Naming;
use crate::exports::{Location, find_root};
use crate::front_end::Mounts;
use crate::served::Served;
use crate::snapshots::{self, BranchRights, own};

/// Finds out who `peer` is. For the volume's owner, no service is involved.
pub(crate) fn authenticate(volume: &Volume, peer: &Peer) -> CodedResult<Caller> {
    if peer.is_owner() {
        return Ok(Caller::OWNER);
    }
    volume.service_manager().authenticate(credential(peer), &format!("uid {}", peer.uid)).map_err(deny)
}

/// What identifies a peer that is not the volume's owner.
pub(crate) fn credential(peer: &Peer) -> Credential<'_> {
    peer.token.as_ref().map_or(Credential::Uid(peer.uid), |token| Credential::Token(token.expose()))
}

/// Turns any failure of a check into a denial.
fn deny(error: impl Into<CodedError>) -> CodedError {
    let error = error.into();
    if error.code() == ErrorCode::PermissionDenied { error } else { denial(error) }
}

/// Fails if the caller's level is too low for a request.
fn check_level(caller: &Caller, request: &Request) -> CodedResult<()> {
    let who = caller.principal.as_deref().unwrap_or("the caller");
    let needed = request.level();
    match caller.level >= needed {
        true => Ok(()),
        false => Err(denial(format!(
            "{} needs the level {needed}, and {who} has the level {}",
            request.name(),
            caller.level
        ))),
    }
}

/// The rights of a caller, for the duration of one request.
pub(crate) struct Access<'a> {
    volume: &'a Volume,
    caller: &'a Caller,
    /// The results of [`Access::may_read`]. Many snapshots have the same directory.
    readable: RefCell<BTreeMap<FileId, bool>>,
    /// The results of [`has_one_path`].
    zones: RefCell<BTreeMap<ZoneIndex, bool>>,
}

impl<'a> Access<'a> {
    pub(crate) fn new(volume: &'a Volume, caller: &'a Caller) -> Access<'a> {
        Access { volume, caller, readable: RefCell::default(), zones: RefCell::default() }
    }

    /// Fails unless the caller has the level for a request. No path has to be resolved for this.
    pub(crate) fn check_level(&self, request: &Request) -> CodedResult<()> {
        match (self.below_operator(), request) {
            (Some(principal), Request::Snapshots { ask }) if own_snapshots::covers(principal, ask) => {
                own::check_not_inherited(self.volume, self.caller, ask)?;
                own::check_limits(self.volume, self.caller, principal, ask)
            }
            (Some(principal), Request::Snapshots { ask }) if request.level() == Level::Agent => {
                own::check_limits(self.volume, self.caller, principal, ask)
            }
            (Some(_), Request::Snapshots { ask: SnapshotRequest::Diff { from, to: None, .. } })
                if from.dir.is_none() && self.volume.snapshots().branch_directory(&from.name).is_ok() =>
            {
                Ok(())
            }
            (
                Some(_),
                Request::Runs {
                    ask:
                        RunRequest::Start { .. }
                        | RunRequest::Checkpoint { .. }
                        | RunRequest::AddStep { cause: nexus_control::StepCause::Checkpoint, .. },
                },
            ) => own::check_count(self.volume, SnapshotKind::Run, "runs"),
            (
                Some(_),
                Request::Runs {
                    ask:
                        RunRequest::Undo { dry_run: false, .. }
                        | RunRequest::ForceUndo { dry_run: false, .. }
                        | RunRequest::Revert { dry_run: false, .. }
                        | RunRequest::Rewind { dry_run: false, .. }
                        | RunRequest::Redo { dry_run: false, .. },
                },
            ) => own::check_count(self.volume, SnapshotKind::BeforeRestore, "merges and restores"),
            _ => check_level(self.caller, request),
        }
    }

    /// Fails unless the caller has the rights on the files that a request is about.
    pub(crate) fn check_rights(&self, request: &Request, naming: Naming<'_>, served: &Served) -> CodedResult<()> {
        if self.caller.is_admin() {
            return Ok(());
        }
        let on_each =
            |inodes: &[u64], action| inodes.iter().try_for_each(|ino| self.require(naming.node(*ino), action));
        match request {
            // These name no file. Their replies go through `filter`.
            Request::Status | Request::Sync | Request::Flush { .. } => Ok(()),
            Request::Zone { ask: ZoneRequest::List | ZoneRequest::Probe | ZoneRequest::Stores } => Ok(()),
            Request::Services { ask: api::Request::AddAgent { name, .. }, .. } => {
                own::check_name_is_free(self.volume, name)
            }
            // The services check the rights on their files and agents.
            Request::Services { .. } | Request::Connect { .. } | Request::FindDirectory { .. } => Ok(()),
            // Whoever may give a branch more time may give it more room.
            Request::Runs { ask: RunRequest::LimitBranch { name, .. } } => {
                let ask = SnapshotRequest::ExpireBranch { name: name.clone(), ttl_sec: 0 };
                self.check_rights(&Request::Snapshots { ask }, naming, served)
            }
            // They reach only the caller's own runs.
            Request::Runs { .. } => Ok(()),
            // The mounted directory is looked up in the caller's view.
            Request::FindMount { .. } => Ok(()),
            // The list leaves out what the caller may not read.
            Request::Quota { ask: QuotaRequest::List { .. } } => Ok(()),
            Request::Placement { inode } => on_each(&[*inode], Action::Read),
            Request::Residency { inodes }
            | Request::Warm { inodes, .. }
            | Request::Evict { inodes }
            | Request::FlushFiles { inodes, .. } => on_each(inodes, Action::Read),
            Request::Place { inodes, .. } | Request::Migrate { inodes, .. } => on_each(inodes, Action::Write),
            Request::Zone { ask: ZoneRequest::Share(share) } => on_each(&[share.inode], Action::Share),
            Request::Zone { ask: ZoneRequest::Invite { name, .. } } => {
                let root = self.volume.zone_manager().find(name).ok().map(|zone| FileId::new(zone.index(), Ino::ROOT));
                let allowed = root.and_then(|root| self.require(root, Action::Share).ok());
                allowed.ok_or_else(|| denial(format!("there is no zone {name:?} that you may share")))
            }
            Request::Zone {
                ask:
                    ZoneRequest::Sync { name, .. }
                    | ZoneRequest::Conflicts { name }
                    | ZoneRequest::Pins { name }
                    | ZoneRequest::MissingContent { name },
            } => {
                let root = self.volume.zone_manager().find(name).ok().map(|zone| FileId::new(zone.index(), Ino::ROOT));
                let allowed = root.and_then(|root| self.require(root, Action::Read).ok());
                allowed.ok_or_else(|| denial(format!("there is no zone {name:?} that you may read")))
            }
            Request::Snapshots { ask } => {
                // Removing an own snapshot needs the same right as taking it.
                let removes_own = self.below_operator().is_some() && matches!(ask, SnapshotRequest::Remove { .. });
                let require = |dir, action| self.require(dir, if removes_own { Action::Read } else { action });
                let lineage = || self.volume.service_manager().lineage(self.caller);
                let is_own = &|creator: &[String], created| {
                    lineage().is_ok_and(|own| creator.ends_with(&own))
                        && own::Tenure::of(self.volume, self.caller).is_ok_and(|tenure| tenure.includes(created))
                };
                let branches = BranchRights { is_operator: self.below_operator().is_none(), is_own };
                snapshots::check_rights(served, ask, &require, &branches).map_err(deny)
            }
            // A request whose level is lowered stays closed until it has a rule above.
            _ => Err(denial(format!("only an admin may send {}", request.name()))),
        }
    }

    /// The caller's principal, if its level limits it to its own snapshots.
    fn below_operator(&self) -> Option<&str> {
        self.caller.principal.as_deref().filter(|_| self.caller.level < Level::Operator)
    }

    /// Fails unless the caller may read `file` and everything below it, and has the right for `action` on all of it.
    fn require(&self, file: FileId, action: Action) -> CodedResult<()> {
        let require = |action| self.volume.service_manager().require_subtree(self.caller, file, action).map_err(deny);
        require(Action::Read)?;
        if action != Action::Read {
            require(action)?;
        }
        // Rights come from a zone's first mount point, but replies and errors may name any of them.
        match *self.zones.borrow_mut().entry(file.zone()).or_insert_with(|| has_one_path(self.volume, file.zone())) {
            true => Ok(()),
            false => Err(denial("the zone is mounted in several places, so only an admin may do this")),
        }
    }

    /// Whether the caller may read `dir` and everything below it.
    pub(crate) fn may_read(&self, dir: FileId) -> bool {
        *self.readable.borrow_mut().entry(dir).or_insert_with(|| self.require(dir, Action::Read).is_ok())
    }

    /// Takes out of a reply what the caller may not see. Lists of snapshots and branches are filtered as they are made.
    pub(crate) fn filter(&self, mut reply: Reply, mounts: &dyn Mounts) -> Reply {
        match &mut reply {
            _ if self.caller.is_admin() => {}
            Reply::Status(status) => self.filter_status(status, &mounts.locations()),
            // A branch may be mounted inside the volume.
            Reply::Snapshots { answer: SnapshotReply::Branches(branches) } => {
                branches.iter_mut().for_each(|branch| branch.mount_point = None);
            }
            Reply::Snapshots { answer: SnapshotReply::Branch(branch) } => branch.mount_point = None,
            Reply::ZoneStores { stores } => stores.retain(|id, _| self.may_read_zone(id)),
            Reply::Zones { zones, closed, elsewhere } => {
                self.filter_zones(zones);
                closed.clear();
                elsewhere.clear();
            }
            _ => {}
        }
        reply
    }

    fn filter_status(&self, status: &mut Status, locations: &[Location]) {
        status.mounts.retain(|mount| self.shows_mount(mount, locations));
        if let Some(server) = &mut status.server {
            server.clients.retain(|client| self.caller.principal.as_ref() == Some(&client.principal));
        }
        status.attachments.clear();
        status.elsewhere.clear();
        status.zones.retain(|zone| zone.index == 0 || self.may_read(FileId::new(ZoneIndex(zone.index), Ino::ROOT)));
        self.filter_zones(&mut status.shared_zones);
        let mut conditions = std::mem::take(&mut status.health.conditions);
        for condition in &mut conditions {
            let mut stores = status.store.iter().chain(&status.stores);
            let is_shown = match &condition.zone_id {
                Some(id) => status.shared_zones.iter().any(|zone| zone.id == *id),
                None => stores.any(|store| condition.store.as_ref() == Some(&store.name)),
            };
            if !is_shown || names_paths(condition) {
                redact(condition);
            }
        }
        status.health = Health::from(conditions);
    }

    /// Whether the options of a mount name no directory that is hidden from the caller.
    fn shows_mount(&self, mount: &MountStatus, locations: &[Location]) -> bool {
        let is_shown = |location: &Location| {
            location.subdir.as_os_str().is_empty()
                || find_root(&**self.volume.fs(), &location.subdir).is_ok_and(|dir| self.may_read(dir))
        };
        let mut here = locations.iter().filter(|location| location.target == mount.target).peekable();
        here.peek().is_some() && here.all(is_shown)
    }

    fn may_read_zone(&self, id: &str) -> bool {
        let open = self.volume.fs().router().zones();
        let found = open.iter().find(|(_, other)| ZoneId(other.info().id).to_string() == id);
        found.is_some_and(|(index, _)| self.may_read(FileId::new(*index, Ino::ROOT)))
    }

    fn filter_zones(&self, zones: &mut Vec<SharedZoneStatus>) {
        zones.retain(|zone| self.may_read_zone(&zone.id));
        hide_foreign_paths(zones);
    }
}

/// Redacts the conditions of zones that may name a path outside them.
pub(super) fn hide_foreign_paths(zones: &mut [SharedZoneStatus]) {
    zones.iter_mut().flat_map(|zone| &mut zone.conditions).filter(|found| names_paths(found)).for_each(redact);
}

/// Whether a condition of a zone may name a path outside that zone.
fn names_paths(condition: &Condition) -> bool {
    condition.kind == ConditionKind::ZoneNotMounted
}

/// Leaves only the kind and severity of a condition.
fn redact(condition: &mut Condition) {
    let Condition { kind, store, zone, zone_id, member, member_id, message, opened_read_only, .. } = condition;
    [store, zone, zone_id, member, member_id].into_iter().for_each(|subject| *subject = None);
    *opened_read_only = false;
    *message = format!("{}: an admin can see the details", kind.as_str());
}

/// Whether a zone, and each zone around it, has exactly one mount point in the volume.
fn has_one_path(volume: &Volume, mut zone: ZoneIndex) -> bool {
    let fs = volume.fs();
    let all = volume.fs().router().zones();
    // A longer chain has a cycle.
    for _ in 0..all.len() {
        if zone == ZoneIndex(0) {
            return true;
        }
        let Ok(id) = fs.router().zone(zone).map(|zone| zone.info().id) else { return false };
        let mut around = Vec::new();
        for (index, _) in &all {
            let Ok(mounts) = fs.zone_mounts(*index) else { return false };
            around.extend(mounts.iter().filter(|mount| mount.target.zone == id).map(|_| *index));
        }
        let [outer] = around[..] else { return false };
        zone = outer;
    }
    false
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;

    fn samples() -> impl Iterator<Item = (Request, Value)> {
        include_str!("../../control/samples.jsonl").lines().map(|line| {
            let request = serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            (request, serde_json::from_str(line).unwrap())
        })
    }

    /// The variants that the parser expects in place of an unknown one.
    fn variants(unknown: Value) -> Vec<String> {
        let error = serde_json::from_value::<Request>(unknown).unwrap_err().to_string();
        error.split_once("expected one of").unwrap().1.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn every_request_has_a_sample() {
        let mut all = BTreeSet::from_iter(variants(json!({ "do": "?" })));
        for (group, tag) in [
            ("zone", "zone"),
            ("snapshots", "op"),
            ("quota", "op"),
            ("services", "op"),
            ("runs", "op"),
            ("backups", "op"),
        ] {
            assert!(all.remove(group));
            all.extend(
                variants(json!({ "do": group, "ask": { tag: "?" } })).iter().map(|name| format!("{group} {name}")),
            );
        }
        assert!(all.remove("zone share_with"), "the other name of `zone share`");
        assert_eq!(samples().map(|(request, _)| request.name()).collect::<BTreeSet<_>>(), all);
    }

    #[test]
    fn each_level_may_send_exactly_the_documented_requests() {
        let mut documented = BTreeMap::new();
        for row in include_str!("../../../docs/reference/privileges.md").lines() {
            if let ["", level, _, names, _, ""] = row.split('|').map(str::trim).collect::<Vec<_>>()[..]
                && let Ok(level) = level.parse::<Level>()
            {
                for name in names.split('`').skip(1).step_by(2) {
                    assert_eq!(documented.insert(name, level), None, "{name} is documented twice");
                }
            }
        }
        for (request, json) in samples() {
            let name = request.name() + if json["ask"]["at"].is_string() { " at" } else { "" };
            let needed = documented.remove(&*name).unwrap_or_else(|| panic!("{name} is not documented"));
            for level in [Level::Agent, Level::Operator, Level::Admin] {
                let caller = Caller { principal: Some("user:bob".to_owned()), level, token_id: None };
                assert_eq!(check_level(&caller, &request).is_ok(), level >= needed, "{name} as {level}");
            }
            assert_eq!(check_level(&Caller::OWNER, &request), Ok(()));
        }
        assert!(documented.is_empty(), "no such requests: {documented:?}");
    }

    #[test]
    fn only_an_admin_may_give_a_directory_to_the_daemons_user() {
        let is_allowed = |ids: &str, level| {
            let ask = json!({
                "zone": "share_with", "inode": 1, "name": "x", "ttl_sec": 1, "open": false, "mode": "strong", "ids": ids
            });
            let request: Request = serde_json::from_value(json!({ "do": "zone", "ask": ask })).unwrap();
            check_level(&Caller { principal: Some("user:bob".to_owned()), level, token_id: None }, &request).is_ok()
        };
        assert!(!is_allowed("own", Level::Operator));
        assert!(is_allowed("own", Level::Admin) && is_allowed("names", Level::Operator));
    }

    #[test]
    fn the_clients_of_a_server_are_refused_exactly_the_documented_requests() {
        let page = include_str!("../../../docs/reference/privileges.md");
        let list = page.split("\n\n").find(|paragraph| paragraph.starts_with("Local only:")).unwrap();
        let name = |(request, json): (Request, Value)| {
            request.is_local_only().then(|| request.name() + if json["ask"]["at"].is_string() { " at" } else { "" })
        };
        let documented: BTreeSet<_> = list.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        assert_eq!(samples().filter_map(name).collect::<BTreeSet<_>>(), documented);
    }

    #[test]
    fn descriptions_name_their_subject_and_no_secret() {
        let all: Vec<_> = samples().map(|(request, _)| request.describe()).collect();
        assert!(all.iter().all(|text| !text.contains("SECRET")), "{all:?}");
        for expected in [r#"store_add name="x""#, "zone join inode=1", r#"snapshots remove name="x""#] {
            assert!(all.iter().any(|text| text == expected), "no {expected} in {all:?}");
        }
        let text = Request::StoreRemove { name: "\né".repeat(1000) }.describe();
        assert!(text.len() <= 1024 && !text.contains('\n'), "{text}");
    }
}
