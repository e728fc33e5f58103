//! Makes the holders of a branch's delegation send their changes, or give it up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::ZoneIndex;

use super::Server;
use super::delegation::Delegation;
use super::files::Files;
use super::session::ClientSession;
use crate::wire::pb;

/// How long a client may take to answer. A slow or hostile one delays others no longer than this.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client without a connection is waited for. It gives its delegation up when it notices that.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A request can be lost with a connection, or cross one of the client's.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Server {
    /// Has the clients of a branch send the changes that they have reported as done. Returns whether all have.
    pub fn collect_changes(&self, branch: ZoneIndex) -> bool {
        let mut has_all = true;
        for files in self.delegates_of(branch) {
            let before = files.delegation.as_ref().map_or(0, Delegation::finishes);
            let is_done = |delegation: &Delegation| !delegation.host().is_changing() || delegation.finishes() > before;
            has_all &= ask(&files, |message| message.flush = true, is_done);
        }
        has_all
    }

    /// Whether a client of a branch is connected, and may have changes that it has not sent yet. A server that has just
    /// started first gives the clients of its predecessor the time to reconnect.
    pub fn expects_changes(&self, branch: ZoneIndex) -> bool {
        std::thread::sleep(RECONNECT_TIMEOUT.saturating_sub(self.shared.started.elapsed()));
        self.delegates_of(branch).iter().any(|files| {
            files.delegation.as_ref().is_some_and(|it| it.host().is_changing()) && files.outbox.lock().connection() != 0
        })
    }

    /// Gives all clients a moment to send their changes, so that stopping leaves no branch incomplete.
    pub fn collect_all_changes(&self) {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        let mut waiting: Vec<_> = self.shared.all().iter().filter_map(|session| session.files()).collect();
        while !waiting.is_empty() && Instant::now() < deadline {
            waiting.retain(|files| files.delegation.as_ref().is_some_and(|it| it.host().is_changing()));
            waiting.iter().for_each(|files| files.outbox.lock().amend(|message| message.flush = true));
            std::thread::sleep(if waiting.is_empty() { Duration::ZERO } else { REPEAT_INTERVAL });
        }
    }

    /// Takes the delegation of a branch back, with the changes that were made under it. The caller must keep it from
    /// being given again. A client that does not answer loses it all the same, and its changes may arrive later
    /// unless the caller fences it.
    pub fn recall(&self, branch: ZoneIndex) {
        for files in self.delegates_of(branch) {
            let is_done = |delegation: &Delegation| !delegation.is_held() && !delegation.host().is_changing();
            if !ask(&files, |message| message.recall = true, is_done) {
                tracing::warn!("a client has not given its delegation back in time");
                files.recall();
                files.delegation.iter().for_each(Delegation::take_back);
            }
        }
    }

    /// Recalls all delegations at once if rights have changed, instead of at the next maintenance. It waits for no client.
    pub fn recall_after_revocation(&self) {
        let is_delegated = |files: Arc<Files>| files.delegation.as_ref().is_some_and(Delegation::is_held);
        for session in self.shared.all().iter().filter(|session| session.files().is_some_and(is_delegated)) {
            // The next maintenance ends a session that is refused.
            let _ = session.check_login();
        }
    }

    fn delegates_of(&self, branch: ZoneIndex) -> Vec<Arc<Files>> {
        let all = self.shared.all().into_iter().filter_map(|session| session.files());
        all.filter(|files| files.delegation.is_some() && files.export.root.zone() == branch).collect()
    }
}

/// Asks a client to confirm that it has sent all its changes. Returns whether to wait for that, or for the reply to be
/// sent, having waited since `start`.
pub(super) fn ask_to_finish(session: &ClientSession, start: Instant) -> bool {
    let Some(files) = session.files() else { return false };
    let Some(delegation) = &files.delegation else { return false };
    // In the order in which a confirmation passes through them.
    let is_unconfirmed = delegation.host().applied().is_some();
    let is_running = !session.is_drained();
    let mut outbox = files.outbox.lock();
    if outbox.connection() == 0 || start.elapsed() >= ANSWER_TIMEOUT {
        return false;
    }
    if is_unconfirmed {
        outbox.amend(|message| message.flush = true);
    }
    is_unconfirmed || is_running || outbox.has_replies()
}

/// Repeats a request to a client until `is_done`. Returns whether that came in time.
fn ask(files: &Arc<Files>, request: fn(&mut pb::ServerMessage), is_done: impl Fn(&Delegation) -> bool) -> bool {
    let start = Instant::now();
    let mut last_connected = start;
    let mut asked: Option<Instant> = None;
    while !files.delegation.as_ref().is_none_or(&is_done) {
        let mut outbox = files.outbox.lock();
        if outbox.connection() != 0 {
            last_connected = Instant::now();
        }
        // Nobody else has the files of a session that has ended.
        let has_ended = Arc::strong_count(files) == 1;
        if has_ended || start.elapsed() > ANSWER_TIMEOUT || last_connected.elapsed() > RECONNECT_TIMEOUT {
            return false;
        }
        if asked.is_none_or(|at| at.elapsed() > REPEAT_INTERVAL) {
            asked = Some(Instant::now());
            outbox.amend(request);
        }
        drop(outbox);
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
