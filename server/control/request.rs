//! [`Request`]: what a client can ask of a daemon. A descriptor (`SCM_RIGHTS`) may accompany its first byte.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A request to the daemon. Long operations run in steps: the client repeats the request with the cursor from the last
/// reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Report the daemon's [`super::Status`].
    Status,
    /// Make everything durable.
    Sync,
    /// Flush applied changes to the metastore and truncate the WAL.
    Checkpoint,
    /// Run garbage collection now.
    Gc,
    /// Ask about or change the volume's backups.
    Backups {
        /// What to do.
        ask: BackupRequest,
    },
    /// Count what [`Request::Gc`] would free.
    Garbage,
    /// Verify the checksums of the next batch of sealed blobs.
    Scrub {
        /// The cursor: the id of the last blob that was verified.
        #[serde(default)]
        after: u64,
    },
    /// Seal the next batch of unsealed content, which uploads it. Repeat until nothing is left.
    Flush {
        /// The mark from the first reply, which excludes later writes. `None` starts a new flush.
        #[serde(default)]
        mark: Option<u64>,
    },
    /// Count the content of these files that awaits upload, and optionally upload the next batch. Repeat until nothing
    /// is left.
    FlushFiles {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The mark from the first reply, which excludes later writes. `None` starts a new flush.
        #[serde(default)]
        mark: Option<u64>,
        /// Upload as well as count.
        send: bool,
    },
    /// Check the volume for damage (fsck).
    Check {
        /// Also read all content and verify its checksums.
        deep: bool,
    },
    /// Add a store to the volume.
    StoreAdd {
        /// The new store's name.
        name: String,
        /// Its location and encoding.
        place: StorePlace,
        /// The fsync level: `store`, `local` or `remote`.
        fsync: String,
        /// Its request and bandwidth limits.
        #[serde(default)]
        limits: StoreLimitsText,
    },
    /// Change a store's limits. Returns [`super::Reply::Done`].
    StoreSet {
        /// The store's name.
        name: String,
        /// The limits to change.
        limits: StoreLimitsText,
    },
    /// Remove an unused store. Returns [`super::Reply::Done`], or [`super::Reply::Text`] if objects had to be left in it.
    StoreRemove {
        /// The store's name.
        name: String,
    },
    /// Set the placement (store and fsync level) of files and directories. It applies to new content.
    Place {
        /// Their inode numbers, as stat(2) reports them.
        inodes: Vec<u64>,
        /// The store's name. `None` leaves it unchanged.
        #[serde(default)]
        store: Option<String>,
        /// The fsync level. `None` leaves it unchanged.
        #[serde(default)]
        fsync: Option<String>,
    },
    /// Report the placement of a file or directory.
    Placement {
        /// Its inode number.
        inode: u64,
    },
    /// Move the next batch of these files' content to a store. Repeat until nothing is left.
    Migrate {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The destination store.
        store: String,
    },
    /// Report how much of these files' content is on the local disk.
    Residency {
        /// The files' inode numbers.
        inodes: Vec<u64>,
    },
    /// Download the next batch of these files' content into the local cache.
    Warm {
        /// The files' inode numbers.
        inodes: Vec<u64>,
        /// The cursor: an index into `inodes`.
        #[serde(default)]
        file: usize,
        /// The cursor: an offset in that file.
        #[serde(default)]
        offset: u64,
    },
    /// Evict these files' content from the local cache.
    Evict {
        /// The files' inode numbers.
        inodes: Vec<u64>,
    },
    /// Apply new mount options.
    Remount {
        /// The options, comma-separated.
        options: String,
    },
    /// Attach a bucket at a directory of the mount. The attachment is persistent.
    Attach {
        /// The directory's canonical path.
        target: PathBuf,
        /// The bucket. Its `path` field is ignored.
        spec: crate::attachments::Spec,
    },
    /// Change the limits of an attached bucket.
    AttachmentSet {
        /// The directory.
        target: PathBuf,
        /// The limits to change.
        limits: StoreLimitsText,
    },
    /// Detach a bucket permanently.
    Detach {
        /// The directory.
        target: PathBuf,
        /// Discard files that have not been uploaded.
        #[serde(default)]
        discard: bool,
    },
    /// Unmount all nested mounts (attached buckets and zones) before the volume is unmounted. They stay configured.
    Suspend {
        /// Detach them even if they are in use.
        lazy: bool,
    },
    /// Undo [`Request::Suspend`].
    Resume,
    /// A request about zones.
    Zone {
        /// The request.
        ask: super::zones::ZoneRequest,
    },
    /// Hand the mounts over to a new daemon. The outcome is written to the socket that is sent with the request.
    Restart {
        /// The absolute path of its binary, if that is not where the running one was.
        binary: Option<super::RawPath>,
        /// The limit of each step.
        timeout_sec: u32,
        /// Whether to go ahead although clients have files open, or hooks or jobs are running.
        force: bool,
    },
    /// Unmount, close the volume and exit.
    Unmount,
    /// Attach a bucket, with modification times kept in object metadata.
    AttachKeepingMtime {
        /// The absolute path of the directory.
        target: PathBuf,
        /// The bucket.
        spec: crate::attachments::Spec,
    },
    /// Mounts the volume once more.
    Mount {
        /// The mount point, as an absolute path.
        target: PathBuf,
        /// What /proc/mounts is to show as the source.
        source: String,
        /// Mount options, as after `-o`.
        options: String,
    },
    /// Like `Remount`, for one of several mounts.
    RemountAt {
        /// The mount point.
        target: PathBuf,
        /// The options to change.
        options: String,
    },
    /// A request about snapshots or branches. Returns [`super::Reply::Snapshots`].
    Snapshots {
        /// The request.
        ask: super::SnapshotRequest,
    },
    /// A request about quotas. Returns [`super::Reply::Quotas`].
    Quota {
        /// The request.
        ask: super::QuotaRequest,
    },
    /// A request about runs. Returns [`super::Reply::Runs`].
    Runs {
        /// The request.
        ask: super::RunRequest,
    },
    /// A request to the services. Returns [`super::Reply::Services`].
    Services {
        /// The request.
        ask: nexus_services::api::Request,
    },
    /// Like `Mount`, for the view of a user or agent.
    MountView {
        /// The mount point, as an absolute path.
        target: PathBuf,
        /// What /proc/mounts is to show as the source.
        source: String,
        /// Mount options, as after `-o`.
        options: String,
        /// Whose view it is.
        principal: String,
    },
    /// Serves the view of a run on a FUSE connection that the client has mounted, and whose device it sends with the
    /// request. The view ends with the mount.
    ServeRun {
        /// The agent's name.
        agent: String,
        /// The generation that the start of the run returned.
        generation: u64,
        /// The mount point of the volume that the view replaces.
        replaces: PathBuf,
        /// The most bytes that the run may add.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quota_bytes: Option<u64>,
    },
    /// Stream the FUSE requests of all mounts as [`super::Reply::Trace`], until the daemon exits.
    Trace,
    /// Stream a [`super::Reply::Top`] for each interval, until the daemon exits. Other parts are [`super::Reply::Done`].
    Top {
        /// The time that each report covers.
        interval_ms: u64,
        /// The most rows in each of its tables.
        rows: u64,
        /// Which rows come first.
        #[serde(default)]
        order: super::TopOrder,
    },
    /// Returns a one-time link to the dashboard as [`super::Reply::Text`]. If the dashboard has no port, it gets one on loopback.
    Ui {
        /// Whether the login may change nothing.
        #[serde(default)]
        read_only: bool,
    },
    /// Moves the dashboard to another address, which ends all its logins.
    UiListen {
        /// The address. Beyond loopback, it needs `tls`.
        address: std::net::SocketAddr,
        /// The name by which browsers reach it, if not by that address.
        host: Option<String>,
        /// Its certificate.
        tls: Option<super::TlsIdentity>,
    },
    /// Closes the dashboard's port, which ends all its logins.
    UiStop,
    /// List the files outside the volume that hold its data or secrets. Returns [`super::Reply::Paths`].
    PrivatePaths,
    /// Tell what one of the daemon's mounts shows. Returns [`super::Reply::Mount`].
    FindMount {
        /// The mount's device number.
        device: (u32, u32),
    },
    /// Write a directory as a tar archive to the Unix stream that is sent with the request. Each problem is a part of the
    /// result. Returns [`super::Reply::Transferred`].
    Export {
        /// The directory.
        site: nexus_archive::Site,
        /// The paths in it to leave out.
        excluded: Vec<super::RawPath>,
    },
    /// The reverse of [`Request::Export`].
    Import {
        /// The directory.
        site: nexus_archive::Site,
        /// Give files the owners that the archive names.
        restores_owners: bool,
        /// Leave what exists as it is.
        keeps_existing: bool,
    },
    /// Serves the protocol of remote clients, without TLS, on the Unix stream that is sent with the request.
    Connect {
        /// Whom the client acts as, if not as the sender. Only an admin may name another.
        #[serde(default)]
        principal: Option<String>,
    },
    /// Finds a directory. Returns [`super::Reply::Directory`].
    FindDirectory {
        /// Its path from the volume's root.
        path: super::RawPath,
    },
    /// Like `FindDirectory`, but creates the directory if it is missing.
    MakeDirectory {
        /// Its path from the volume's root.
        path: super::RawPath,
    },
}

/// A store's location and encoding. Keys and credentials are referred to, never sent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorePlace {
    /// Bucket and prefix.
    pub url: String,
    /// The service's URL, if it is not the provider's default.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// Its region.
    #[serde(default)]
    pub region: Option<String>,
    /// The compression algorithm.
    #[serde(default)]
    pub compression: Option<String>,
    /// The source of the encryption key.
    #[serde(default)]
    pub key: Option<String>,
    /// A credentials file for this store alone, which the daemon reads.
    #[serde(default)]
    pub credentials: Option<PathBuf>,
    /// The profile in that file.
    #[serde(default)]
    pub profile: Option<String>,
    /// Whether to do without conditional writes.
    #[serde(default)]
    pub no_fencing: bool,
}

/// Changes to a store's limits, in command-line syntax. `None` leaves a limit unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreLimitsText {
    /// Maximum concurrent requests, or `none`.
    #[serde(default)]
    pub max_requests: Option<String>,
    /// Upload bandwidth in bytes per second, or `none`.
    #[serde(default)]
    pub upload: Option<String>,
    /// Download bandwidth in bytes per second, or `none`.
    #[serde(default)]
    pub download: Option<String>,
}

/// A request about a volume's backups. `name` is that of a store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupRequest {
    /// List the kept backups.
    List,
    /// Set how long earlier backups are kept.
    Keep {
        name: String,
        keep_sec: u64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        keep_tiers: Vec<nexus::backup::KeepTier>,
    },
    /// Begin backups in an added store, and move some of the local content there.
    UseStore { name: String },
    /// Take a store from another copy of the volume.
    Claim { name: String, force: bool },
    /// Give up what the volume and its zones keep for the previous owners of their stores.
    EndTakeovers,
}
