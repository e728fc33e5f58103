//! Names from earlier releases, kept so that programs written against them still compile. Each `in_*` module is
//! re-exported by the module that it is named after.
#![allow(deprecated, reason = "deprecated names refer to each other")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_content::{Cursor, DiskFullPolicy, Garbage, Migrated, Residency, Scrubbed};
use nexus_drivers::object_store::{KeyRing, TransferMemory};
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::{BlobId, FileId, ObjectStore, StoreId};

use crate::config::{Codec, Config, Drivers, Environment, LimitsChange, Settings, StoreLimits, StoreLocation};
use crate::error::Result;
use crate::volume::Volume;
use crate::volume::cache::Flushed;
use crate::volume::data_dir::{DataDir, Identity};
use crate::volume::store_manager::StoreState;

/// Declares deprecated methods. `fn old(args) -> T => a.b;` forwards to `self.a().b(args)`.
macro_rules! forward {
    ($(fn $old:ident($($arg:ident: $type:ty),*) $(-> $result:ty)? => $($new:ident).+;)*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", $(".", stringify!($new), "()",)+ "`")]
        pub fn $old(&self, $($arg: $type),*) $(-> $result)? {
            forward!(@call self, $($new).+ ($($arg),*))
        }
    )*};
    (@call $receiver:expr, $last:ident ($($arg:ident),*)) => { $receiver.$last($($arg),*) };
    (@call $receiver:expr, $first:ident.$($rest:ident).+ ($($arg:ident),*)) => {
        forward!(@call $receiver.$first(), $($rest).+ ($($arg),*))
    };
}

/// Declares deprecated type aliases.
macro_rules! alias {
    ($($old:ident => $new:ty;)*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub type $old = $new;
    )*};
}

pub mod in_root {
    use crate::DiskFullPolicy;

    alias!(RoomPolicy => DiskFullPolicy;);

    #[doc(hidden)]
    #[deprecated = "use `nexus::Volume`, `nexus::check` and `nexus::content`"]
    pub mod boot {
        pub use crate::Volume;
        pub use crate::check::{CheckReport, MAX_FINDINGS};
        pub use crate::content::Flushed;
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::config`"]
    pub mod coding {
        use crate::config;
        pub use crate::config::{Compression, KeyCommand, KeySource, KeyUse, compression_name, parse_compression};
        alias!(Coding => config::Codec;);
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::data_dir`"]
    pub mod folder {
        pub use crate::config::Drivers;
        use crate::data_dir;
        pub use crate::data_dir::{FORMAT_VERSION, Found, Holder, Identity, Layout, id_text};
        alias!(DataFolder => data_dir::DataDir;);
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::stores::resolve_symlinks`"]
    pub mod folders {
        pub use crate::stores::resolve_symlinks as real;
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::config`"]
    pub mod limits {
        pub use crate::config::{Count, LimitsChange, Rate, StoreLimits};
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::config::memory`"]
    pub mod memory {
        pub use crate::config::memory::{DEFAULT_BYTES, MIN_BYTES, MemoryPlan};
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::content` and `nexus::stores`"]
    pub mod place {
        pub use crate::content::{Garbage, Migrated, Scrubbed};
        pub use crate::stores::StoreState;
    }

    #[doc(hidden)]
    #[deprecated = "use `nexus::content`"]
    pub mod residency {
        pub use crate::content::{Cursor, Residency};
    }
}

pub mod in_backup {
    #[doc(hidden)]
    #[deprecated = "use `config::DEFAULT_BACKUP_INTERVAL`"]
    pub const DEFAULT_EVERY: std::time::Duration = crate::config::DEFAULT_BACKUP_INTERVAL;
}

pub mod in_config {
    use crate::config::{Environment, StoreLocation};

    alias! {
        CloudPlace => StoreLocation;
        Surroundings => Environment;
    }
}

#[cfg(feature = "cloud")]
pub mod in_cloud {
    use crate::cloud::{ObjectPrefetcher, ObjectReader, OpenedStore, TransferBudget, UncachedStore};

    alias! {
        Below => UncachedStore;
        ObjectRead => ObjectReader;
        ObjectsRead => ObjectPrefetcher;
        Opened => OpenedStore;
        Share => TransferBudget;
    }
}

pub mod in_stores {
    #[doc(hidden)]
    pub use crate::config::{fsync_name, parse_fsync};
}

impl Volume {
    forward! {
        fn note_mounts(mounts: &[PathBuf]) -> Result<()> => record_mounts;
        fn away() -> &[String] => store_manager.startup_warnings;
        fn stores() -> Vec<StoreState> => store_manager.added;
        fn traffic() -> Option<StoreStats> => store_manager.default_traffic;
        fn transfers() -> &Arc<TransferMemory> => store_manager.transfer_memory;
        fn waiting_bytes() -> u64 => store_manager.default_waiting_bytes;
        fn slow_store() -> Option<String> => store_manager.lagging_store;
        fn store_folders() -> Vec<PathBuf> => store_manager.directories;
        fn emptied_stores() -> Vec<String> => store_manager.volatile_in_use;
        fn limits(id: StoreId) -> StoreLimits => store_manager.limits;
        fn set_limits(name: &str, change: LimitsChange) -> Result<StoreLimits> => store_manager.set_limits;
        fn remove_store(name: &str) -> Result<Option<String>> => store_manager.remove;
        fn place(files: &[FileId], store: Option<&str>, fsync: Option<FsyncLevel>) -> Result<u64>
            => placement_manager.set;
        fn placement(file: FileId) -> Result<(String, &'static str)> => placement_manager.get;
        fn migrate(files: &[FileId], store: &str) -> Result<Migrated> => placement_manager.migrate;
        fn garbage() -> Result<Garbage> => gc.dry_run;
        fn scrub(after: BlobId) -> Result<Scrubbed> => gc.scrub;
        fn residency(files: &[FileId]) -> Result<Residency> => cache_manager.residency;
        fn flush_files(files: &[FileId], mark: Option<u64>, upload: bool) -> Result<Flushed>
            => cache_manager.flush_files;
        fn warm(files: &[FileId], from: Cursor) -> Result<(u64, Option<Cursor>)> => cache_manager.warm;
        fn evict(files: &[FileId]) -> Result<u64> => cache_manager.evict;
        fn cache_limit() -> Option<u64> => cache_manager.limit_bytes;
        fn room_policy() -> DiskFullPolicy => cache_manager.disk_full_policy;
        fn set_room_policy(policy: DiskFullPolicy) => cache_manager.set_disk_full_policy;
    }

    #[doc(hidden)]
    #[deprecated = "use `.store_manager().add()`"]
    pub fn add_store(&self, name: &str, location: StoreLocation, fsync: FsyncLevel, limits: StoreLimits) -> Result<()> {
        self.store_manager().add(name, location, fsync, limits, true)
    }
}

#[cfg(feature = "cluster")]
pub mod in_zones {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::time::Duration;

    use nexus_kernel::{FileId, NexusFs};
    use nexus_zone::cluster::node::ZoneNode;

    // A type alias cannot construct a tuple struct.
    #[doc(hidden)]
    pub use crate::zones::ZoneListeners as Hearing;
    use crate::zones::{
        Delegation, FailedZone, Invite, JoinedZone, RecoveryError, RecoveryPlan, Unmounted, Watcher, ZoneEvents,
        ZoneMemberId, ZoneReport,
    };
    use crate::{Result, Volume};

    type Joined = Arc<JoinedZone>;

    alias! {
        Alone => Delegation;
        ClosedZone => FailedZone;
        NoRecovery => RecoveryError;
        Watch => ZoneEvents;
    }

    impl ZoneEvents {
        forward!(fn of(fs: &Arc<NexusFs>) => set_fs;);
    }

    impl Volume {
        forward! {
            fn watch(watcher: Arc<dyn Watcher>) => zone_manager.set_watcher;
            fn set_zone_timeout(timeout: Duration) => zone_manager.set_quorum_timeout;
            fn set_zone_async(is_allowed: bool) => zone_manager.set_write_delegation;
            fn node() -> Result<Arc<ZoneNode>> => zone_manager.node;
            fn node_if_any() -> Option<Arc<ZoneNode>> => zone_manager.running_node;
            fn listen(address: SocketAddr, advertised: Vec<String>) -> Result<SocketAddr> => zone_manager.listen;
            fn zone_named(name: &str) -> Result<Joined> => zone_manager.find;
            fn zone_reports() -> Vec<ZoneReport> => zone_manager.reports;
            fn closed_zones() -> Vec<FailedZone> => zone_manager.failed;
            fn closed_zone_named(name: &str) -> Option<FailedZone> => zone_manager.find_failed;
            fn create_zone(name: &str, owner: (u32, u32)) -> Result<Joined> => zone_manager.lifecycle.create;
            fn mount_zone(zone: &JoinedZone, dir: FileId) -> Result<()> => zone_manager.lifecycle.mount;
            fn unmount_zone(dir: FileId) -> Result<Unmounted> => zone_manager.lifecycle.unmount;
            fn stands_somewhere(zone: &JoinedZone) -> Result<bool> => zone_manager.lifecycle.is_mounted;
            fn put_in_trash(zone: &JoinedZone) -> Result<()> => zone_manager.lifecycle.trash;
            fn take_out_of_trash(zone: &JoinedZone) -> Result<()> => zone_manager.lifecycle.untrash;
            fn trashed_since(zone: &JoinedZone) -> Option<i64> => zone_manager.lifecycle.trashed_since;
            fn destroy_zone(zone: &Joined) -> Result<Vec<String>> => zone_manager.lifecycle.destroy;
            fn ended_zones() -> Vec<Joined> => zone_manager.lifecycle.destroyed;
            fn delete_zone_here(zone: &Joined) -> Result<()> => zone_manager.lifecycle.delete_local;
            fn give_up_zone(zone: &FailedZone) -> Result<()> => zone_manager.lifecycle.delete_failed;
            fn invite(zone: &JoinedZone, ttl: Duration) -> Result<String> => zone_manager.membership.invite;
            fn invite_witness(zone: &JoinedZone, ttl: Duration) -> Result<String>
                => zone_manager.membership.invite_witness;
            fn join(invite: &Invite, dir: FileId) -> Result<Joined> => zone_manager.membership.join;
            fn join_as_witness(invite: &Invite) -> Result<Joined> => zone_manager.membership.join_as_witness;
            fn join_within(dir: FileId) -> Result<Joined> => zone_manager.membership.join_nested;
            fn join_by_path(address: &str, names: &[Vec<u8>], dir: FileId) -> Result<Joined>
                => zone_manager.membership.join_by_path;
            fn remove_member(zone: &JoinedZone, member: ZoneMemberId) -> Result<()> => zone_manager.membership.remove;
            fn leave_zone(zone: &Joined) -> Result<()> => zone_manager.membership.leave;
            fn recover_zone(zone: &Joined, plan: &RecoveryPlan) -> Result<Vec<String>>
                => zone_manager.membership.recover;
            fn share(dir: FileId, name: &str, show: &dyn Fn(&Joined)) -> Result<Joined> => zone_manager.sharing.share;
            fn mend_shares() -> bool => zone_manager.sharing.recover_interrupted;
            fn mend_missing() => zone_manager.content_repair.missing_blobs;
            fn mend_damaged() -> bool => zone_manager.content_repair.damaged_ranges;
        }
    }
}

impl DataDir {
    forward!(fn note_mounts(mounts: &[PathBuf]) -> Result<()> => record_mounts;);

    #[doc(hidden)]
    #[deprecated = "use `open_or_create`"]
    pub fn open_or_make(path: &Path, drivers: Drivers) -> Result<DataDir> {
        DataDir::open_or_create(path, drivers, None)
    }

    #[doc(hidden)]
    #[deprecated = "use `open_or_create`"]
    pub fn open_or_make_with(path: &Path, drivers: Drivers, location: Option<StoreLocation>) -> Result<DataDir> {
        DataDir::open_or_create(path, drivers, location)
    }
}

impl Identity {
    forward!(fn is_throwaway() -> bool => is_ephemeral;);
}

impl Drivers {
    #[doc(hidden)]
    #[deprecated = "use `are_ephemeral`"]
    pub fn are_throwaway(self) -> bool {
        self.are_ephemeral()
    }
}

impl Settings {
    #[doc(hidden)]
    #[deprecated = "use `overridden_by`"]
    pub fn under(self, overrides: Settings) -> Settings {
        self.overridden_by(overrides)
    }

    #[doc(hidden)]
    #[deprecated = "use `resolve`"]
    pub fn decide(self, environment: &Environment) -> Result<Config> {
        self.resolve(environment)
    }
}

impl LimitsChange {
    #[doc(hidden)]
    #[deprecated = "use `apply_to`"]
    pub fn over(self, limits: StoreLimits) -> StoreLimits {
        self.apply_to(limits)
    }
}

impl Codec {
    forward! {
        fn over(store: Arc<dyn ObjectStore>, keys: Option<KeyRing>, scratch: &Path)
            -> std::result::Result<Arc<dyn ObjectStore>, String> => wrap;
    }

    #[doc(hidden)]
    #[deprecated = "use `with_key_fingerprint`"]
    pub fn marked(self) -> std::result::Result<Codec, String> {
        self.with_key_fingerprint()
    }
}
