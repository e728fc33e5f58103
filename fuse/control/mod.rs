//! How the command line talks to the daemon: a Unix socket in the data folder, for the
//! folder's owner only, and a line of JSON each way. What the daemon does is not here.

mod client;
mod health;
mod protocol;
mod server;
mod socket;
#[cfg(test)]
mod tests;
mod zones;

pub use client::{Client, ControlError};
pub use health::Health;
pub use protocol::{
    AttachmentStatus, BackupStatus, ContentStatus, MountStatus, Reply, Request, SpaceStatus, Status, StoreLimitsText,
    StorePlace, StoreStatus, VERSION, ZoneStatus,
};
pub use server::{Handler, Server};
pub use zones::{ClosedView, ElsewhereView, ZoneAsk, ZoneChange, ZoneMember, ZoneView};
