//! [`SavedClient`]: a client's session, for the process that takes it over at a restart. The server sees only a lost
//! connection.
//!
//! The next release reads this. Rename nothing in it, and give new fields defaults.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nexus_kernel::vfs::Handle;
use nexus_kernel::{Error, RequestContext, Result};
use serde::{Deserialize, Serialize};

use super::delegation::Delegation;
use super::endpoint::{ConnectError, Endpoint};
use super::handles::{Handles, SavedHandles};
use super::state::{Answer, State};
use super::{ConnectOptions, Reader, RemoteFs};

/// A session in which no call is in flight.
#[derive(Serialize, Deserialize)]
pub struct SavedClient {
    session: Bytes,
    storage_epoch: Bytes,
    zones: HashMap<u32, Bytes>,
    workspace_id: Option<Bytes>,
    client: Bytes,
    server: String,
    principal: String,
    sequence: u64,
    next_handle: u64,
    handles: SavedHandles,
    /// The open directories that the server has a handle for, and those that it has none for.
    directories: Vec<Handle>,
    local_directories: Vec<Handle>,
}

impl RemoteFs {
    /// Waits until the server has all changes, and returns the session. No call may be made meanwhile. The process must
    /// then end without closing the client, or else go on as if nothing had happened.
    pub fn save(&self) -> Result<SavedClient> {
        self.drain_all(&RequestContext::ROOT)?;
        let state = self.link.state_when(&RequestContext::ROOT, State::is_idle)?;
        state.delegation.check()?;
        let unreported = || Error::Io("an open file has a write error that its program has not seen yet".to_owned());
        let readers = self.readers.lock();
        let select = |is_wanted: fn(&Reader) -> bool| {
            readers.iter().filter(|(_, reader)| is_wanted(reader)).map(|(handle, _)| *handle).collect()
        };
        Ok(SavedClient {
            session: state.session.clone(),
            storage_epoch: state.storage_epoch.clone(),
            zones: state.zones.clone(),
            workspace_id: state.workspace_id.clone(),
            client: state.delegation.client.clone(),
            server: state.server.clone(),
            principal: state.principal.clone(),
            sequence: state.sequence,
            next_handle: self.next_handle.load(Ordering::Relaxed),
            handles: state.handles.save().ok_or_else(unreported)?,
            directories: select(|reader| matches!(reader, Reader::Directory { .. })),
            local_directories: select(|reader| matches!(reader, Reader::LocalDirectory(_))),
        })
    }

    /// Goes on with the session of an earlier process. It does not wait for the server, which may be away. The files
    /// must be opened again with [`RequestContext::reopens`].
    pub fn restore(
        endpoint: &Endpoint,
        options: &ConnectOptions,
        saved: SavedClient,
    ) -> std::result::Result<RemoteFs, ConnectError> {
        let mut state = State::default();
        state.session = saved.session;
        state.storage_epoch = saved.storage_epoch;
        state.zones = saved.zones;
        state.workspace_id = saved.workspace_id;
        state.delegation = Delegation::new(saved.client);
        state.server = saved.server;
        state.principal = saved.principal;
        state.sequence = saved.sequence;
        state.handles = Handles::restore(saved.handles);
        let fs = RemoteFs::start(endpoint, options, state)?;
        fs.next_handle.store(saved.next_handle, Ordering::Relaxed);
        let unread = || Reader::Directory { cookie: 0, page: Answer::default(), is_used: true };
        let directories = saved.directories.into_iter().map(|handle| (handle, unread()));
        let local = saved.local_directories.into_iter().map(|handle| (handle, Reader::LocalDirectory(None)));
        fs.readers.lock().extend(directories.chain(local));
        Ok(fs)
    }
}
