//! [`ClientCache`]: lets the layers of a session say that what its client has cached is outdated.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use super::outbox::Outbox;

/// The cache of one client. The volume reports only the changes of other sessions to it.
#[derive(Clone, Default)]
pub struct ClientCache(Arc<OnceLock<Client>>);

struct Client {
    outbox: Weak<Mutex<Outbox>>,
    wants_delegation: bool,
}

impl ClientCache {
    pub(super) fn connect(&self, outbox: &Arc<Mutex<Outbox>>, wants_delegation: bool) {
        let _ = self.0.set(Client { outbox: Arc::downgrade(outbox), wants_delegation });
    }

    /// Recalls the delegation before the next reply. The client asks for it again at its next call.
    pub fn recall(&self) {
        if let Some(Client { outbox, wants_delegation: true }) = self.0.get()
            && let Some(outbox) = outbox.upgrade()
        {
            outbox.lock().amend(|message| message.recall = true);
        }
    }

    /// Revokes all grants, and recalls the delegation.
    pub fn revoke_all(&self) {
        if let Some(outbox) = self.0.get().and_then(|client| client.outbox.upgrade()) {
            outbox.lock().revoke_all();
        }
        self.recall();
    }
}
