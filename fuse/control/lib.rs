//! The control protocol between the command line and the daemon: one line of JSON each way, over a Unix socket in the
//! data directory that only its owner can use, or over a shared socket that every local user can reach. The clients
//! of a server send the same lines through it.

mod client;
mod health;
mod long_answers;
mod monitor;
mod privileges;
mod progress;
mod protocol;
mod quotas;
mod server;
mod snapshots;
pub(crate) mod socket;
#[cfg(test)]
mod tests;
mod token;
mod watched;
mod zones;

#[expect(deprecated, reason = "the released names")]
pub use crate::compat::{ClosedView, ElsewhereView, ZoneAsk, ZoneView};
pub use client::{Client, ControlError};
pub use health::Health;
pub(crate) use long_answers::reply_with;
pub use monitor::{Activity, Load, OperationCounters, TlsIdentity, TopOrder, TopReport, TopRow, TracedRequest};
pub(crate) use progress::with_progress;
pub use protocol::{
    AttachmentStatus, BackupStatus, ClientStatus, ContentStatus, MountStatus, Reply, Request, ServerStatus,
    SpaceStatus, Status, StoreLimitsText, StorePlace, StoreStatus, VERSION, ZoneStatus,
};
pub(crate) use protocol::{DENIED, MAX_REQUEST_BYTES};
pub use quotas::{QuotaRequest, QuotaStatus};
pub(crate) use server::answer_line;
pub use server::{Handler, Parts, Peer, Server};
pub use snapshots::{
    BranchStatus, ChangeReport, ChangedPath, CommitStatus, ConflictLinesStatus, ConflictStatus, DiffDetail,
    DirectoryStatus, FileRef, MergeSide, NameRef, OmittedPath, PathArgument, PathSample, PathSelection, RawPath,
    Reference, References, ScheduleStatus, ScheduleTimes, SnapshotReply, SnapshotRequest, SnapshotStatus,
    UnmergedStatus,
};
pub use socket::Listener;
pub(crate) use token::TOKEN_VARIABLE;
pub use token::Token;
pub use zones::{
    FailedZoneStatus, OfflineWork, SharedZoneStatus, UnjoinedZone, ZoneChange, ZoneConflictStatus, ZoneMember,
    ZoneRequest,
};
