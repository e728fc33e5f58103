//! [`SavedSession`]: a client's session, for the server that takes over at a restart. The client sees only a lost connection.
//!
//! The next release reads these types. Rename nothing in them, and give new fields defaults.

use std::sync::Arc;

use nexus_kernel::vfs::OpenFlags;
use nexus_kernel::{FileSystem, RequestContext};
use serde::{Deserialize, Serialize};

use super::files::{Files, SavedFiles};
use super::session::{ClientSession, SavedSlot};
use super::{Refusal, Shared};

/// A session in which no request is running.
#[derive(Serialize, Deserialize)]
pub struct SavedSession {
    secret: Vec<u8>,
    /// The result of [`Login::save`](super::Login::save).
    login: String,
    address: String,
    slots: Vec<SavedSlot>,
    files: SavedFiles,
}

impl SavedSession {
    pub(super) fn of(secret: &[u8], session: &ClientSession) -> Option<SavedSession> {
        let files = session.files()?;
        Some(SavedSession {
            secret: secret.to_vec(),
            login: session.login().save(&files.export)?,
            address: session.address(),
            slots: session.save_slots(),
            files: files.save(),
        })
    }

    pub(super) fn restore(&self, server: &Shared) -> Result<(), Refusal> {
        let login = server.backend.restore(&self.login)?;
        let refusal = || Refusal::Unavailable(server.session_quota.explain(login.principal(), "sessions"));
        let quota = server.session_quota.take(login.principal()).ok_or_else(refusal)?;
        let files = Files::restore(self.files.scope.open(&*login)?, &self.files, server.limits.handles);
        let files = files.map_err(|error| Refusal::Unavailable(error.to_string()))?.observed(&*login);
        let session = ClientSession::new(login, files, quota);
        session.restore(&self.address, &self.slots);
        server.sessions.lock().insert(self.secret.clone(), Arc::new(session));
        Ok(())
    }

    /// Releases the handles and locks of a session that cannot be restored. `tree` is the whole volume, without layers.
    pub fn discard(&self, tree: &dyn FileSystem) {
        for open in &self.files.handles {
            let mut ctx = RequestContext::ROOT;
            ctx.reopens = Some(open.handle);
            let _ = match open.access {
                None => tree.releasedir(&ctx, open.file, open.handle),
                Some(_) => {
                    tree.open(&ctx, open.file, OpenFlags::READ).and_then(|_| tree.release(&ctx, open.file, open.handle))
                }
            };
        }
    }
}
