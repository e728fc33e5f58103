//! Replicated zones: one Raft group per zone.
//!
//! [`RaftZone`] implements the kernel's `Zone` on top of these parts:
//!
//! | Module | Job |
//! |---|---|
//! | `proposal` | The write path: batches commands, sends them to the leader, retries and deduplicates. |
//! | `read` | The read path: read leases and ReadIndex. |
//! | `write_behind` | Buffers acknowledged file writes until they are proposed. |
//! | `delegation` | Write delegations: a sole writer acknowledges changes before they commit. |
//! | `offline` | Sends changes to a local branch while an eventual zone has no quorum. |
//! | `saves` | Keeps a failed or outdated save from destroying text. |
//! | `settings` | Changes the zone's mode, and maps its owners by name. |
//! | `log` | Log entries, and their storage in the WAL. |
//! | `inline` | Small content that travels in its log entry. |
//! | `state` | The state machine, Raft snapshots and witnesses. |
//! | `engine` | Implements `Consensus` with openraft, which no other module refers to. |
//! | `quiescence`, `failover` | Stop an idle group's timers; replace a leader that has exited or is unreachable. |
//! | `reachability`, `outage_gate` | Tell a lost quorum from a slow or one-way link; refuse changes while it is lost. |

mod consensus;
mod copies;
mod delegation;
mod engine;
mod failover;
pub(crate) mod inline;
mod log;
mod messages;
mod offline;
mod outage_gate;
mod pause;
mod proposal;
mod quiescence;
mod reachability;
mod read;
mod saves;
mod settings;
mod state;
#[cfg(test)]
mod tests;
mod timeout;
mod write_behind;
mod zone;

pub(crate) use consensus::Consensus;
pub use consensus::{GroupStatus, Role};
#[cfg(test)]
use copies::NoCopies;
pub(crate) use copies::{Copies, Copying, Span};
pub(crate) use delegation::{holder_key, recall_key};
pub use engine::GroupConfig;
pub(crate) use engine::{Group, LogStore};
#[cfg(test)]
use failover::FastFailover;
#[cfg(test)]
use log::disk_full::DiskFullGate;
pub use log::entry::{Entry, Member, MemberId, Membership, Payload, Position, Vote};
pub(crate) use log::flusher::Flushed;
pub use log::flusher::Flusher;
pub use log::group_log::GroupLog;
pub(crate) use messages::{Append, AppendReply, Link, Links, Refusal, TransferLeader, VoteReply, VoteRequest};
pub(crate) use offline::ServedZone;
pub use offline::{InFlight, LocalBranch, MergePause, check_no_nested_zones};
pub(crate) use outage_gate::OutageGate;
pub(crate) use pause::LEASE as PAUSE_LEASE;
pub use pause::Pause;
#[cfg(test)]
use proposal::batch::DedupResult;
pub use proposal::batch::{Batch, Session};
#[cfg(test)]
pub(crate) use quiescence::QuiescenceConfig;
pub(crate) use quiescence::{ProcessId, QuiesceOffer};
pub(crate) use read::outage::is_in_contact;
pub(crate) use saves::{MAX_KEPT_BYTES, OldText, Recovery, SaveHost, Users};
pub use settings::local_owner::Account;
pub(crate) use state::budget::SharedMemory;
pub(crate) use state::check::CHECK_KEY;
pub(crate) use state::listener::RejectedChanges;
pub use state::listener::{Change, Listener, NoopListener};
pub use state::proposers::journal_proposer;
pub(crate) use state::replica::Replica;
pub use state::replica::{AppliedState, Metastores, ReplicaConfig};
pub use state::settings::{ZoneIds, ZoneMode, ZoneSettings};
pub use state::snapshot::{Incoming, Outgoing};
pub(crate) use state::versions::{ASSUMED, OLDEST_PEER_VERSION, too_old, version_key};
pub(crate) use state::witness::EVERYWHERE_KEY;
pub use timeout::QuorumTimeout;
pub(crate) use zone::RaftParts;
pub use zone::{RaftZone, RaftZoneConfig};
