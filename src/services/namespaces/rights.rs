//! [`ViewRights`]: tells a front end that caches a view's answers when they may have become wrong.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::FileId;
use parking_lot::Mutex;

use super::session::ViewSession;
use crate::tree::Link;

/// How often the rights are confirmed.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a confirmation holds if the next one hangs. With the lease on the revision, that is less than a second.
const LIFETIME: Duration = Duration::from_millis(350);

/// Follows the rights of an open view.
pub struct ViewRights(Arc<Shared>);

struct Shared {
    session: Arc<ViewSession>,
    confirmed: Mutex<Option<Instant>>,
}

impl ViewRights {
    pub(super) fn follow(session: Arc<ViewSession>) -> Option<ViewRights> {
        let shared = Arc::new(Shared { session, confirmed: Mutex::default() });
        shared.confirm();
        // Nobody waits for this thread, since it may wait for the record store.
        let weak = Arc::downgrade(&shared);
        let run = move || {
            std::thread::sleep(INTERVAL);
            while weak.upgrade().is_some_and(|shared| shared.confirm()) {
                std::thread::sleep(INTERVAL);
            }
        };
        std::thread::Builder::new().name("view-rights".into()).spawn(run).ok().map(|_| ViewRights(shared))
    }

    /// A number that changes when the rights may have, or `None` if they are not confirmed. It does not block.
    pub fn version(&self) -> Option<u64> {
        let Shared { session, confirmed } = &*self.0;
        let is_confirmed = confirmed.lock().is_some_and(|at| at.elapsed() < LIFETIME);
        (is_confirmed && session.is_open()).then(|| session.reloads())
    }

    /// Makes [`ViewRights::version`] reflect all changes of rights on this node. It may wait for the record store.
    pub fn confirm(&self) {
        self.0.confirm();
    }

    /// Whether the principal may read a file. A denial is not recorded.
    pub fn may_read(&self, file: FileId) -> bool {
        self.0.session.viewpoint().and_then(|view| view.rights(file)).is_ok_and(|rights| rights.read)
    }

    /// Those names of a file that the view does not show, each with its directory. A denial is not recorded.
    pub fn hidden_names(&self, file: FileId) -> Vec<(FileId, Bytes)> {
        let Ok(view) = self.0.session.viewpoint() else { return Vec::new() };
        let is_shown = |link: &Link| {
            let place = view.directory(link.dir).and_then(|dir| view.existing(&dir, link.name.clone(), file));
            place.and_then(|place| view.shows(&place)).unwrap_or(false)
        };
        let links = view.links(file, true).unwrap_or_default().into_iter();
        links.filter(|link| !is_shown(link)).map(|link| (link.dir, link.name)).collect()
    }

    /// Whether a name in a tracked directory is absent, not hidden, and an invalidation will follow if it appears.
    pub fn reports_creation(&self, dir: FileId, name: &[u8]) -> bool {
        self.0.session.tree.tracking(dir).is_some_and(|tracked| tracked.reports_creation(dir, name))
    }

    /// Whether a change of an agent's skills can make this name lead elsewhere.
    pub fn may_cover(name: &[u8]) -> bool {
        matches!(name, b".agents" | b"skills")
    }
}

impl Shared {
    /// Returns whether the view is still open.
    fn confirm(&self) -> bool {
        // A condition can change its answer at any time.
        let is_valid = self.session.viewpoint().is_ok_and(|view| !view.policy.has_conditions());
        *self.confirmed.lock() = is_valid.then(Instant::now);
        self.session.is_open()
    }
}
