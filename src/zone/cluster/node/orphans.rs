//! Reclaims orphans: unlinked files that no program on any node still uses.
//!
//! The leader polls all members. An unlinked file gains no new references, so once every member has reported it unused,
//! any leader can free it at any later time. A member that does not respond is assumed to use all orphans until it has
//! been silent for [`SESSION_TIMEOUT`]. After that it keeps only the upload of its merge, which it can then resume.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::model::{self, keys};
use nexus_kernel::query::scan;
use nexus_kernel::{Command, Error, Ino, Result, Table, Zone};

use super::heartbeat;
use super::joined::JoinedZone;
use crate::cluster::locks::SESSION_TIMEOUT;
use crate::cluster::raft::{MemberId, RaftZone, Role};

/// Interval of the check for new orphans.
const TICK: Duration = Duration::from_millis(100);
/// Initial and maximum delay of the exponential backoff for orphans that are in use.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// How long a member may take to respond.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How much of that time it may spend catching up with the log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of that time it may spend waiting for its file operations in flight.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of orphans in one request.
const MAX_POLLED: usize = 65_536;
/// Maximum number of inodes that one command frees.
const BATCH: usize = 64;
/// Maximum number of extents that one command frees.
const EXTENT_BUDGET: u32 = 4096;
/// How long after its last write the upload of a silent member is kept.
const UPLOAD_KEEP_SECS: i64 = 24 * 3600;

/// Returns those of `inodes` that programs on this node use, after waiting for `applied` entries to be applied. Must
/// not be called from an async task.
pub(super) fn in_use(joined: &JoinedZone, inodes: Vec<Ino>, applied: u64) -> Vec<Ino> {
    if applied > 0 && !joined.zone().replica().wait_applied(applied - 1, CATCH_UP_TIMEOUT) {
        // An error would count as silence, which in the end frees the files that programs here have open.
        return inodes;
    }
    // If the answer is not known in time, report all of them as used.
    let used = joined.listeners().in_use(joined.index(), &inodes, IN_FLIGHT_TIMEOUT).unwrap_or_else(|| inodes.clone());
    // Flush the write-behind buffer: it may hold a new link to one of them that the others have not seen.
    if joined.zone().flush().is_ok() { used } else { inodes }
}

/// The leader's knowledge of a zone's orphans.
#[derive(Default)]
struct Tracker {
    /// The term in which it was gathered.
    term: u64,
    /// The applied index at the last scan.
    seen: Option<u64>,
    /// Orphans that were in use at the last poll.
    used: BTreeSet<Ino>,
    /// When to poll for those again, and the current backoff delay.
    next: Option<(Instant, Duration)>,
    /// Members that have failed every poll since the given time.
    silent: HashMap<MemberId, Instant>,
    /// The file that each member is uploading its merge into.
    uploads: HashMap<MemberId, Ino>,
}

impl Tracker {
    /// Returns the orphans to ask about now.
    fn due(&mut self, all: &[Ino], now: Instant) -> Vec<Ino> {
        self.used.retain(|ino| all.binary_search(ino).is_ok());
        if self.used.is_empty() {
            // There has been a gap in the polling, so earlier silence does not count.
            self.silent.clear();
        }
        let again = self.next.is_some_and(|(at, _)| now >= at);
        let mut due: Vec<Ino> = all.iter().filter(|ino| again || !self.used.contains(ino)).copied().collect();
        due.truncate(MAX_POLLED);
        due
    }

    /// Records the members' replies, with `None` for no reply. Returns the orphans that can be freed, and whether that
    /// relies on a member's timeout.
    fn record_replies(
        &mut self,
        polled: &[Ino],
        replies: Vec<(MemberId, Option<Vec<Ino>>)>,
        sent: Instant,
        now: Instant,
    ) -> (Vec<Ino>, bool) {
        let (mut used, mut by_timeout) = (BTreeSet::new(), false);
        self.silent.retain(|member, _| replies.iter().any(|(id, _)| id == member));
        for (member, reply) in replies {
            match reply {
                Some(found) => {
                    self.silent.remove(&member);
                    used.extend(found);
                }
                None if now >= *self.silent.entry(member).or_insert(sent) + SESSION_TIMEOUT => {
                    by_timeout = true;
                    used.extend(self.uploads.get(&member));
                }
                None => used.extend(polled),
            }
        }
        let free: Vec<Ino> = polled.iter().filter(|ino| !used.contains(ino)).copied().collect();
        self.used.retain(|ino| free.binary_search(ino).is_err());
        let known = self.used.len();
        self.used.extend(polled.iter().filter(|ino| used.contains(ino)));
        let is_new = self.used.len() > known;
        self.next = match self.next {
            _ if self.used.is_empty() => None,
            // Rare polls could all fall into the pauses of a member that restarts several times.
            _ if self.silent.values().any(|since| now < *since + SESSION_TIMEOUT) => {
                Some((now + POLL_BACKOFF.0, POLL_BACKOFF.0))
            }
            Some((at, _)) if !is_new && now < at => self.next,
            Some((_, pause)) if !is_new => {
                let pause = (2 * pause).min(POLL_BACKOFF.1);
                Some((now + pause, pause))
            }
            _ => Some((now + POLL_BACKOFF.0, POLL_BACKOFF.0)),
        };
        (free, by_timeout)
    }
}

/// Reclaims orphans until the zone is closed.
pub(super) async fn run(zone: Weak<JoinedZone>) {
    let mut tracker = Tracker::default();
    loop {
        tokio::time::sleep(TICK).await;
        if tracker.used.is_empty() {
            heartbeat::wait_while_quiescent(&zone).await;
        }
        let Some(joined) = zone.upgrade() else { return };
        let status = joined.zone().group().status();
        if status.role != Role::Leader || status.term != tracker.term {
            tracker = Tracker { term: status.term, ..Tracker::default() };
        }
        let applied = joined.zone().replica().applied();
        let is_due = tracker.next.is_some_and(|(at, _)| Instant::now() >= at);
        if status.role != Role::Leader || tracker.seen == Some(applied) && !is_due {
            continue;
        }
        match free(&joined, &mut tracker, applied).await {
            Ok(()) => tracker.seen = Some(applied),
            Err(error) => {
                tracing::warn!("cannot free unlinked files in zone {} yet: {error}", joined.name());
                tokio::time::sleep(POLL_BACKOFF.1).await;
            }
        }
    }
}

/// Polls the members about the orphans that are due, and frees the unused ones.
async fn free(joined: &Arc<JoinedZone>, tracker: &mut Tracker, applied: u64) -> Result<()> {
    let zone = joined.zone().clone();
    let all = blocking(move || scan::orphans(&*zone, Ino(1), usize::MAX)).await?;
    let sent = Instant::now();
    let polled = tracker.due(&all, sent);
    if polled.is_empty() {
        return Ok(());
    }
    let zone = joined.zone().clone();
    tracker.uploads = blocking(move || uploads(&zone)).await?;
    let replies = poll_members(joined, &polled, applied).await;
    let (free, by_timeout) = tracker.record_replies(&polled, replies, sent, Instant::now());
    if free.is_empty() {
        return Ok(());
    }
    if by_timeout {
        // Confirm leadership: if this node is partitioned away, the silent member may be alive for the others.
        joined.zone().group().read_index().await.map_err(|_| Error::Unavailable("no longer the leader".into()))?;
        tracing::info!(
            "zone {}: freeing {} unlinked files that an unreachable member may still use",
            joined.name(),
            free.len()
        );
    }
    let zone = joined.zone().clone();
    blocking(move || {
        for inos in free.chunks(BATCH) {
            let command = Command::Reap { inos: inos.to_vec(), budget: EXTENT_BUDGET };
            while zone.propose(&command)?.count > 0 {}
        }
        Ok(())
    })
    .await
}

/// The `sys` key under which a member names the unnamed file that it uploads its merge into.
pub fn upload_key(member: u64) -> String {
    format!("offline/upload/{member}")
}

/// Returns the members' uploads that are worth keeping while they are away.
fn uploads(zone: &RaftZone) -> Result<HashMap<MemberId, Ino>> {
    let mut found = HashMap::new();
    for member in zone.group().status().membership.members.into_keys() {
        let Some(record) = zone.replica().state().fetch(Table::Sys, &keys::sys(&upload_key(member.0)))? else {
            continue;
        };
        let ino = model::decode("upload", &record)?;
        if zone.inode(ino)?.is_some_and(|inode| zone.now().sec - inode.ctime.sec < UPLOAD_KEEP_SECS) {
            found.insert(member, ino);
        }
    }
    Ok(found)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Io(error.to_string()))?
}

/// Asks every data member, including this node, which of `inodes` it uses.
async fn poll_members(joined: &Arc<JoinedZone>, inodes: &[Ino], applied: u64) -> Vec<(MemberId, Option<Vec<Ino>>)> {
    let members = joined.zone().group().status().membership.members;
    let users = members.iter().filter(|(_, about)| !about.witness);
    let polled = users.map(|(id, about)| async move {
        if *id == joined.member() {
            let (joined, inodes) = (joined.clone(), inodes.to_vec());
            return (*id, blocking(move || Ok(in_use(&joined, inodes, applied))).await.ok());
        }
        let reply = match joined.links().client(*id, about) {
            Ok(client) => client.held(inodes, Some(applied), REPLY_TIMEOUT).await.ok(),
            Err(_) => None,
        };
        (*id, reply)
    });
    join_all(polled).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: MemberId = MemberId(1);
    const B: MemberId = MemberId(2);

    fn inos(numbers: &[u64]) -> Vec<Ino> {
        numbers.iter().copied().map(Ino).collect()
    }

    fn after(began: Instant, ms: u64) -> Instant {
        began + Duration::from_millis(ms)
    }

    #[test]
    fn unused_orphans_are_freed_and_used_ones_polled_with_backoff() {
        let (began, mut tracker) = (Instant::now(), Tracker::default());
        let all = inos(&[5, 6, 7]);
        assert_eq!(tracker.due(&all, began), all);
        let both_reply = |a: &[u64], b: &[u64]| vec![(A, Some(inos(a))), (B, Some(inos(b)))];
        assert_eq!(tracker.record_replies(&all, both_reply(&[5], &[7]), began, began), (inos(&[6]), false));
        let left = inos(&[5, 7]);
        assert_eq!(tracker.due(&left, after(began, 100)), []);
        // A new orphan is polled at once, and does not delay the others.
        assert_eq!(tracker.due(&inos(&[5, 7, 8]), after(began, 100)), inos(&[8]));
        assert_eq!(
            tracker.record_replies(&inos(&[8]), both_reply(&[], &[]), began, after(began, 100)),
            (inos(&[8]), false)
        );
        assert_eq!(tracker.due(&left, after(began, 200)), left);
        assert_eq!(tracker.record_replies(&left, both_reply(&[5], &[7]), began, after(began, 200)), (vec![], false));
        assert_eq!(tracker.due(&left, after(began, 500)), []);
        let mut at = after(began, 600);
        for _ in 0..10 {
            assert_eq!(tracker.due(&left, at), left);
            assert_eq!(tracker.record_replies(&left, both_reply(&[5], &[7]), at, at), (vec![], false));
            at += POLL_BACKOFF.1;
        }
        assert_eq!(tracker.due(&left, at), left);
        assert_eq!(tracker.record_replies(&left, both_reply(&[], &[]), at, at), (left, false));
        assert!(tracker.used.is_empty() && tracker.next.is_none());
    }

    #[test]
    fn a_silent_member_pins_all_orphans_until_it_times_out() {
        let (began, mut tracker) = (Instant::now(), Tracker::default());
        let all = inos(&[5, 6]);
        let silent = |a: &[u64]| vec![(A, Some(inos(a))), (B, None)];
        assert_eq!(tracker.record_replies(&all, silent(&[]), began, after(began, 3000)), (vec![], false));
        assert_eq!(
            tracker.record_replies(&all, silent(&[]), after(began, 14_000), after(began, 14_999)),
            (vec![], false)
        );
        // A single reply resets the member's timeout.
        let one_reply = vec![(A, Some(vec![])), (B, Some(inos(&[5])))];
        assert_eq!(tracker.record_replies(&all, one_reply, began, after(began, 14_999)), (inos(&[6]), false));
        let all = inos(&[5]);
        assert_eq!(
            tracker.record_replies(&all, silent(&[]), after(began, 15_000), after(began, 16_000)),
            (vec![], false)
        );
        assert_eq!(
            tracker.record_replies(&all, silent(&[5]), after(began, 30_000), after(began, 30_000)),
            (vec![], true)
        );
        assert_eq!(tracker.record_replies(&all, silent(&[]), after(began, 30_000), after(began, 30_000)), (all, true));
        // A removed member is not waited for.
        assert_eq!(tracker.record_replies(&inos(&[9]), vec![(A, Some(vec![]))], began, began), (inos(&[9]), false));
        assert!(tracker.silent.is_empty());
        // Silence before a gap in the polling does not count.
        let all = inos(&[10]);
        assert_eq!(tracker.record_replies(&all, silent(&[]), began, began), (vec![], false));
        assert_eq!(tracker.record_replies(&all, silent(&[]), began, after(began, 15_000)), (all.clone(), true));
        assert_eq!(tracker.due(&all, after(began, 60_000)), all);
        assert_eq!(
            tracker.record_replies(&all, silent(&[]), after(began, 60_000), after(began, 61_000)),
            (vec![], false)
        );
    }
}
