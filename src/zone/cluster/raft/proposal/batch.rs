//! Proposal batches and client sessions, which give commands exactly-once semantics (Raft thesis, section 6.3).
//!
//! A proposal whose reply is lost is sent again, so the log may contain it twice. For each member, the state machine
//! records which sequence numbers it has applied, and skips duplicates. Each batch carries a floor below which the
//! member awaits no result, which keeps that record small.

use std::cmp::Ordering;
use std::sync::LazyLock;

use bytes::Bytes;
use nexus_kernel::command::{HistoryOp, StagingId};
use nexus_kernel::model;
use nexus_kernel::{Command, Error, Result};
use serde::{Deserialize, Serialize};

use crate::cluster::raft::log::entry::{MemberId, decode, encode};

/// A `sys` key that never has a value.
const ABSENT_KEY: &str = "offline/withdrawn";

/// The payload of a log entry: commands from one member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Batch {
    /// The proposing member.
    pub member: MemberId,
    /// The member's session number, which increases each time it starts.
    pub session: u64,
    /// The member awaits no result for a sequence number below this.
    pub floor: u64,
    /// Encoded commands, each with a sequence number that is unique in the session.
    pub commands: Vec<(u64, Bytes)>,
}

impl Batch {
    /// An encoded command that always fails with `Conflict`. Proposed under the sequence number of another, it withdraws
    /// that one: whichever of the two the log has second is skipped as a duplicate.
    pub(crate) fn withdrawal() -> Result<Bytes> {
        let failing = Command::CompareSys { key: ABSENT_KEY.to_owned(), expect: Some(Vec::new()), value: None };
        failing.encode().map(Bytes::from)
    }

    /// Replaces the commands with these sequence numbers by their withdrawals.
    pub(super) fn withdraw(&mut self, seqs: &[u64]) -> Result<()> {
        for (_, command) in self.commands.iter_mut().filter(|(seq, _)| seqs.contains(seq)) {
            *command = Batch::withdrawal()?;
        }
        Ok(())
    }

    /// Encodes the batch for the log.
    pub fn encode(&self) -> Result<Bytes> {
        encode("batch", self).map(Bytes::from)
    }

    /// Decodes a batch from the log.
    pub fn decode(bytes: &[u8]) -> Result<Batch> {
        decode("batch", bytes)
    }

    /// Reads the proposing member from an encoded batch without decoding the rest.
    pub fn proposer(bytes: &[u8]) -> Option<MemberId> {
        let (_version, rest) = bytes.split_first()?;
        postcard::take_from_bytes(rest).ok().map(|(member, _)| member)
    }

    /// Whether an encoded batch may contain a [`HistoryOp::RunStaged`], which is small but can change any number of
    /// files. Does not decode the batch.
    pub(crate) fn may_run_staged(bytes: &[u8]) -> bool {
        /// The command's version and its two variant numbers.
        static START: LazyLock<Vec<u8>> = LazyLock::new(|| {
            let run = HistoryOp::RunStaged { id: StagingId { started_secs: 0, nonce: 0 }, pieces: Vec::new() };
            Command::from(run).encode().unwrap_or_default().into_iter().take(3).collect()
        });
        memchr::memmem::find(bytes, &START).is_some()
    }
}

/// The deduplication record of one member, stored at `session/<member>` in the `sys` table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Session {
    /// The member's newest session.
    session: u64,
    /// All sequence numbers below this are finished.
    floor: u64,
    /// The applied sequence numbers from `floor` on, sorted, each with its errno (0 for success).
    done: Vec<(u64, u16)>,
}

/// The result of the duplicate check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DedupResult {
    /// The command is new.
    Apply,
    /// The command was already applied, or its proposer has abandoned it.
    Skip,
}

impl Session {
    /// The `sys` key of a member's record.
    pub(crate) fn key(member: MemberId) -> String {
        format!("session/{member}")
    }

    /// Encodes the record.
    pub fn encode(&self) -> Result<Bytes> {
        model::encode(self)
    }

    /// Decodes a record.
    pub fn decode(bytes: &[u8]) -> Result<Session> {
        model::decode("session", bytes)
    }

    /// Adopts the session and floor of `batch`. Returns `false` if the batch is from an older session.
    pub(crate) fn begin(&mut self, batch: &Batch) -> bool {
        if batch.session < self.session {
            return false;
        }
        if batch.session > self.session {
            *self = Session { session: batch.session, ..Session::default() };
        }
        if batch.floor > self.floor {
            self.floor = batch.floor;
            self.done.retain(|(seq, _)| *seq >= batch.floor);
        }
        true
    }

    /// Checks whether the command with this sequence number is a duplicate.
    pub(crate) fn dedup(&self, seq: u64) -> DedupResult {
        let known = seq < self.floor || self.done.binary_search_by_key(&seq, |(seq, _)| *seq).is_ok();
        if known { DedupResult::Skip } else { DedupResult::Apply }
    }

    /// Records that a command was applied, and its outcome.
    pub fn applied(&mut self, seq: u64, outcome: std::result::Result<(), &Error>) {
        let errno = outcome.err().map_or(0, |error| error.errno() as i32 as u16);
        if let Err(place) = self.done.binary_search_by_key(&seq, |(seq, _)| *seq) {
            self.done.insert(place, (seq, errno));
        }
    }

    /// Whether a command is known to have succeeded. One below the floor may as well have failed.
    pub(crate) fn has_succeeded(&self, session: u64, seq: u64) -> bool {
        self.answer(session, seq) == Some(0)
    }

    /// The sequence numbers of `session`, up to `last`, whose commands would still be applied if they arrived.
    pub(crate) fn undecided(&self, session: u64, last: u64) -> Vec<u64> {
        match session.cmp(&self.session) {
            Ordering::Less => Vec::new(),
            Ordering::Equal => (self.floor..=last).filter(|seq| self.dedup(*seq) == DedupResult::Apply).collect(),
            Ordering::Greater => (0..=last).collect(),
        }
    }

    /// The errno of an applied command (0 for success), if it is still recorded.
    pub(crate) fn answer(&self, session: u64, seq: u64) -> Option<u16> {
        if session != self.session {
            return None;
        }
        let place = self.done.binary_search_by_key(&seq, |(seq, _)| *seq).ok()?;
        self.done.get(place).map(|(_, errno)| *errno)
    }
}

/// Whether an error is a deterministic result that every replica produces, as opposed to a failure of this replica.
pub(crate) fn is_deterministic(error: &Error) -> bool {
    !error.is_indeterminate() && !matches!(error, Error::Corrupt(_) | Error::UnknownVersion(_))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn batch(session: u64, floor: u64) -> Batch {
        Batch { member: MemberId(1), session, floor, commands: Vec::new() }
    }

    #[test]
    fn each_sequence_number_is_applied_once_in_any_order() {
        let mut session = Session::default();
        assert!(session.begin(&batch(5, 1)));
        for seq in [3, 1, 2] {
            assert_eq!(session.dedup(seq), DedupResult::Apply);
            session.applied(seq, if seq == 2 { Err(&Error::Exists) } else { Ok(()) });
            assert_eq!(session.dedup(seq), DedupResult::Skip);
        }
        assert_eq!((session.answer(5, 2), session.answer(5, 3), session.answer(4, 3)), (Some(17), Some(0), None));
        assert!(session.begin(&batch(5, 3)));
        assert_eq!(
            (session.dedup(2), session.dedup(3), session.dedup(4)),
            (DedupResult::Skip, DedupResult::Skip, DedupResult::Apply)
        );
        assert_eq!(session.done, [(3, 0)]);
        let again = Session::decode(&session.encode().unwrap()).unwrap();
        assert_eq!(again, session);
        assert!(session.begin(&batch(6, 1)), "a new session resets the record");
        assert_eq!(session.dedup(1), DedupResult::Apply);
        assert!(!session.begin(&batch(5, 9)), "an old session is rejected");
    }

    #[test]
    fn a_failed_command_does_not_count_as_a_success_once_the_floor_has_passed_it() {
        let mut session = Session::default();
        assert!(session.begin(&batch(5, 1)));
        session.applied(1, Err(&Error::Paused));
        assert!(session.begin(&batch(5, 2)));
        session.applied(2, Ok(()));
        assert!(!session.has_succeeded(5, 1));
        assert!(session.has_succeeded(5, 2));
    }

    #[test]
    fn batch_round_trips() {
        let commands = vec![(7, Bytes::from_static(b"one")), (9, Bytes::from_static(b""))];
        let batch = Batch { member: MemberId(3), session: 1, floor: 7, commands };
        let encoded = batch.encode().unwrap();
        assert_eq!(Batch::proposer(&encoded), Some(MemberId(3)));
        assert_eq!(Batch::decode(&encoded), Ok(batch));
    }

    proptest! {
        #![proptest_config(crate::testing::proptest_config())]

        #[test]
        fn any_batch_round_trips(member: u64, session: u64, floor: u64, commands: Vec<(u64, Vec<u8>)>) {
            let commands = commands.into_iter().map(|(seq, command)| (seq, command.into())).collect();
            let batch = Batch { member: MemberId(member), session, floor, commands };
            let encoded = batch.encode().unwrap();
            prop_assert_eq!(Batch::proposer(&encoded), Some(batch.member));
            prop_assert_eq!(Batch::decode(&encoded), Ok(batch));
        }

        #[test]
        fn no_delivery_order_applies_a_command_twice(deliveries in vec((0..20u64, 0..20u64), 0..60)) {
            let (mut session, mut applied) = (Session::default(), std::collections::BTreeSet::new());
            for (floor, ahead) in deliveries {
                let seq = floor + ahead;
                prop_assert!(session.begin(&batch(1, floor)));
                if session.dedup(seq) == DedupResult::Apply {
                    prop_assert!(applied.insert(seq), "{} was applied twice", seq);
                    session.applied(seq, Ok(()));
                }
            }
        }
    }
}
