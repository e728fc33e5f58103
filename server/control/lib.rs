//! The control protocol between commands and a daemon: its requests, replies and errors, its client, and its socket.
//!
//! Each message is one line of JSON ([`nexus_remote::lines`]). It travels over a Unix socket in the data directory that
//! only its owner can use, over a shared socket that every local user can reach, or through a server.

mod attachments;
pub mod calls;
mod client;
pub mod format;
mod health;
mod long_answers;
mod monitor;
pub mod own_snapshots;
mod privileges;
mod progress;
mod quotas;
mod reply;
mod request;
mod runs;
mod server;
pub mod socket;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod watched;
mod zones;

pub use attachments::{Spec, SpecLimits};
pub use client::{Client, ControlError};
pub use health::Health;
pub use long_answers::services_reply;
pub use monitor::{
    Activity, BOUNDS_US, Load, OperationCounters, TlsIdentity, TopOrder, TopReport, TopRow, TracedRequest,
};
pub use nexus::remote::messages::{
    BranchStatus, ChangeReport, ChangedPath, CommitStatus, ConflictLinesStatus, ConflictStatus, DiffDetail,
    DirectoryStatus, FileRef, MergeSide, NameRef, OmittedPath, PathArgument, PathSample, PathSelection, RawPath,
    Reference, References, ScheduleStatus, ScheduleTimes, SnapshotReply, SnapshotRequest, SnapshotStatus,
    UnmergedStatus,
};
pub use nexus_remote::lines::MAX_REQUEST_BYTES;
pub use progress::with_progress;
pub use quotas::{QuotaRequest, QuotaStatus};
pub use reply::{MountedTree, Parts, Reply};
pub use request::{BackupRequest, Request, StoreLimitsText, StorePlace};
pub use runs::{
    AddedStep, AtomicUndo, ChangeCounts, Choice, Confinement, Decision, DirectoryIdentity, FileSides, GitCounts,
    Granted, HeldBy, HeldOutcome, HoldReport, HoldStep, NewRun, PauseStatus, PickedHunks, PlainDirectories,
    PlainDirectory, PortGrant, PortOutcome, PrivateFolder, RevertScope, RunKind, RunPart, RunPointStatus, RunReply,
    RunRequest, RunSelector, RunState, RunStatus, SavedSpace, StepCause, StepFile, StepNews, StepStatus, Timeline,
    UndoRecord, VersionStatus, WorkspaceOrigin,
};
pub use server::{ControlSocket, Incoming, Peer, Responder, answer_line, denial, encode_reply, known_request};
pub use socket::Listener;
pub use status::{
    AttachmentStatus, BackupStatus, ClientStatus, ContentStatus, MountStatus, ServerStatus, SpaceStatus, Status,
    StoreStatus, ZoneStatus,
};
pub use token::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, Token, with_newest_token};
use zones::StoreBackupList;
pub use zones::{
    BackupFlaw, FailedZoneStatus, LostFileStatus, LostFiles, NestedMembership, NewShare, OfflineWork, RepairReport,
    SharedZoneStatus, StoreAccess, UnjoinedZone, ZoneChange, ZoneConflictStatus, ZoneMember, ZoneRequest, ZoneStoreMap,
    ZoneStoreSetup,
};
