//! The calls about zones.

use std::path::PathBuf;

use nexus::remote::messages::RawPath;
use nexus::zones::{Account, KeptBackup, KeptVersion};

use super::call::{Answer, Call, calls, reader, records, unexpected};
use crate::reply::Reply;
use crate::request::{Request, StorePlace};
use crate::zones::{
    FailedZoneStatus, LostFiles, NestedMembership, NewShare, RepairReport, SharedZoneStatus, UnjoinedZone, ZoneChange,
    ZoneConflictStatus, ZoneRequest, ZoneStoreMap, ZoneStoreSetup,
};

impl From<ZoneRequest> for Request {
    fn from(ask: ZoneRequest) -> Request {
        Request::Zone { ask }
    }
}

records! {
    #[derive(Default, serde::Serialize)]
    Reply::Zones { zones: Vec<SharedZoneStatus>, closed: Vec<FailedZoneStatus>, elsewhere: Vec<UnjoinedZone> }
    Reply::RestoredZone { name: String, id: String, taken: Option<i64>, notes: Vec<String> }
    Reply::JoinSpace { needed_bytes: u64, room_bytes: u64 }
    Reply::Changes { next: u64, changes: Vec<ZoneChange> }
}

calls! { ZoneRequest -> Reply:
    list_zones = List -> Zones;
    probe_zones = Probe -> Zones;
    invite = Invite { name: String, ttl_sec: u64, witness: bool } -> String, Reply::Text { text } => text;
    join = Join { invite: Option<String>, inode: u64 } -> String, Reply::Text { text } => text;
    join_by_path = JoinByPath { address: String, names: Vec<String>, inode: u64 }
        -> String, Reply::Text { text } => text;
    join_as_witness = Witness { invite: String } -> String, Reply::Text { text } => text;
    member_writer = MemberWriter { name: String, member: String } -> u32, Reply::Writer { writer } => writer;
    nested_memberships = NestedMemberships { name: String, writer: u32 }
        -> Vec<NestedMembership>, Reply::NestedMemberships { zones } => zones;
    create_zone = Create { name: String, owner: (u32, u32) } -> String, Reply::Text { text } => text;
    unmount_zone = Unmount { path: PathBuf } -> String, Reply::Text { text } => text;
    destroy_zone = Destroy { name: String, here: bool, user: u32 } -> String, Reply::Text { text } => text;
    recover_zone = Recover { name: String, keep: Vec<String>, yes: bool, user: u32 }
        -> String, Reply::Text { text } => text;
    lost_files = Lost { name: String, skip: u64 } -> LostFiles, Reply::LostFiles { page } => page;
    repair_zone = Repair { name: String, yes: bool, user: u32 } -> RepairReport, Reply::ZoneRepair { report } => report;
    kept_backups = KeptBackups -> Vec<KeptBackup>, Reply::KeptBackups { backups } => backups;
    restore_zone_backup = RestoreBackup { name: String, inode: u64 } -> RestoredZone;
    share_with_store = ShareWithStore { share: NewShare, setup: Box<ZoneStoreSetup> }
        -> String, Reply::Text { text } => text;
    create_zone_with_store = CreateWithStore { name: String, owner: (u32, u32), setup: Box<ZoneStoreSetup> }
        -> String, Reply::Text { text } => text;
    zone_stores = Stores -> ZoneStoreMap, Reply::ZoneStores { stores } => stores;
    store_backups = StoreBackups { place: StorePlace } -> crate::StoreBackupList,
        Reply::StoreBackups { times, flaws } => crate::StoreBackupList { times, flaws };
    restore_from_store = RestoreFromStore { place: StorePlace, at: Option<i64>, inode: u64 } -> RestoredZone;
    zone_owner = Owner { name: String } -> Option<Account>, Reply::ZoneOwner { owner } => owner;
    missing_content = MissingContent { name: String } -> u64, Reply::MissingContent { bytes } => bytes;
    trim_zone = Trim { name: String } -> u64, Reply::Reclaimed { bytes } => bytes;
    join_space = JoinSpace { invite: String } -> JoinSpace;
    zone_audit = Audit -> String, Reply::Text { text } => text;
    zone_digest = Digest { name: String } -> String, Reply::Text { text } => text;
    zone_changes = Changes { name: String, from: Option<u64>, member: Option<String>, wait_ms: u64 } -> Changes;
    list_conflicts = Conflicts { name: String }
        -> Vec<ZoneConflictStatus>, Reply::ZoneConflicts { conflicts } => conflicts;
    resolve_conflict = Resolve { name: String, path: RawPath, keep: Option<KeptVersion> }
        -> Vec<ZoneConflictStatus>, Reply::ZoneConflicts { conflicts } => conflicts;
    pin = Pin { name: String, path: RawPath } -> u64, Reply::Warmed { bytes, .. } => bytes;
    list_pins = Pins { name: String } -> Vec<RawPath>, Reply::Pins { paths } => paths;
}

/// Asks for [`ZoneRequest::Share`].
pub fn share(share: NewShare) -> Call<String> {
    Call { request: ZoneRequest::Share(share).into(), read: reader!(Reply, String, Reply::Text { text } => text) }
}
