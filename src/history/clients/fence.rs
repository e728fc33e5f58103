//! [`Fence`]: keeps the late changes of a client from overwriting newer ones.
//!
//! A client with an *unfinished* record may have changes that it has not sent. Every command of the branch passes the fence,
//! and the first that changes a file for somebody else marks such records as failed. Opening and reading cost nothing.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};

use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result, ZoneIndex};
use nexus_zone::ChangeGuard;
use parking_lot::{Condvar, Mutex, RwLock};

use super::note::write_note;
use super::record::{Failure, Record, State};
use crate::types::FrontEnd;

const SUFFIX: &str = ".changes";
/// How long a change waits for a client that is connected, as one is that has just come back.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const NO_ANSWER: &str = "a client has changes to it in progress, and does not answer";
pub(crate) const TRY_AGAIN: &str = "try again when it is back, or its lease has ended";

thread_local! {
    /// The client whose request this thread is running.
    static CLIENT: Cell<Option<u128>> = const { Cell::new(None) };
}

/// Calls `change`, whose commands are those of `client`, however many layers they pass on this thread.
pub(crate) fn as_client<T>(client: u128, change: impl FnOnce() -> T) -> T {
    let outer = CLIENT.replace(Some(client));
    let result = change();
    CLIENT.set(outer);
    result
}

/// The records of a branch's clients.
pub(crate) struct Records {
    dir: PathBuf,
    /// Those of the clients that have a session.
    states: Mutex<HashMap<u128, Weak<Mutex<State>>>>,
    /// The clients whose further changes would still be made. Unlike a state, it is not locked during a change.
    unfinished: Mutex<BTreeSet<u128>>,
    finished: Condvar,
}

impl Records {
    pub(super) fn load(dir: &Path) -> Records {
        let records = Records {
            dir: dir.to_owned(),
            states: Mutex::default(),
            unfinished: Mutex::default(),
            finished: Condvar::new(),
        };
        // If they cannot be listed, the branch counts as incomplete.
        for (client, record) in records.abandoned().unwrap_or_default() {
            if record.failure.is_none() {
                records.begin(client);
            }
        }
        records
    }

    pub(crate) fn path(&self, client: u128) -> PathBuf {
        self.dir.join(format!("{client:032x}{SUFFIX}"))
    }

    pub(crate) fn state(&self, client: u128) -> Arc<Mutex<State>> {
        let mut states = self.states.lock();
        states.retain(|_, state| state.strong_count() > 0);
        states.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| {
            let state = Arc::new(Mutex::new(State { record: Record::load(&self.path(client)), file: None }));
            states.insert(client, Arc::downgrade(&state));
            state
        })
    }

    /// The records whose changes have failed, or whose clients are gone.
    pub(crate) fn abandoned(&self) -> Result<BTreeMap<u128, Record>> {
        let load = |name: &String| {
            let client = u128::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
            // First, because a client that leaves in order removes its record before its session ends.
            let is_connected = self.states.lock().get(&client).is_some_and(|state| state.strong_count() > 0);
            let record =
                Record::load(&self.dir.join(name)).filter(|record| record.failure.is_some() || !is_connected)?;
            Some((client, record))
        };
        let names = state_file::list(&self.dir).map_err(|error| Error::Io(error.to_string()))?;
        Ok(names.iter().filter_map(load).collect())
    }

    pub(crate) fn begin(&self, client: u128) {
        self.unfinished.lock().insert(client);
    }

    fn end(&self, client: u128) {
        self.unfinished.lock().remove(&client);
        self.finished.notify_all();
    }

    pub(crate) fn is_unfinished(&self, client: u128) -> bool {
        self.unfinished.lock().contains(&client)
    }

    pub(crate) fn unfinished_except(&self, own: Option<u128>) -> Vec<u128> {
        self.unfinished.lock().iter().copied().filter(|client| Some(*client) != own).collect()
    }

    pub(crate) fn fail(&self, client: u128, record: &mut Record, failure: Failure) -> Result<()> {
        tracing::warn!("changes of {} to a branch are lost: {}", record.principal, failure.reason());
        record.failure = Some(failure);
        self.save_failure(client, record)
    }

    /// Until this has succeeded, a new session of the client would go on, so others must still be kept out.
    fn save_failure(&self, client: u128, record: &Record) -> Result<()> {
        write_note(&self.path(client), &record.text(), true)?;
        self.end(client);
        Ok(())
    }

    pub(crate) fn remove(&self, client: u128) -> Result<()> {
        let path = self.path(client);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(Error::from_io(format!("remove {}", path.display()), &error));
        }
        self.end(client);
        Ok(())
    }
}

pub(crate) struct Fence {
    pub records: Arc<Records>,
    pub front_end: Arc<RwLock<Arc<dyn FrontEnd>>>,
    pub index: ZoneIndex,
}

impl Fence {
    /// Makes the unsent changes of all clients but `own` fail. One that is connected may only be slow, so this fails instead.
    pub(crate) fn exclude_others(&self, own: Option<u128>) -> Result<()> {
        let records = &self.records;
        let refusal = || Error::Unavailable(format!("cannot change the branch, because {NO_ANSWER}: {TRY_AGAIN}"));
        // Of two clients with unsent changes, one has to lose them.
        let can_yield = !own.is_some_and(|own| records.is_unfinished(own));
        for client in records.unfinished_except(own) {
            let front_end = self.front_end.read().clone();
            if can_yield && front_end.expects_changes(self.index) {
                let mut unfinished = records.unfinished.lock();
                records.finished.wait_while_for(&mut unfinished, |all| all.contains(&client), CLIENT_TIMEOUT);
                if unfinished.contains(&client) {
                    return Err(refusal());
                }
                continue;
            }
            let state = records.state(client);
            // The client's change in progress may be waiting for a lock that the caller has.
            let mut state = state.try_lock_for(CLIENT_TIMEOUT).ok_or_else(refusal)?;
            match &mut state.record {
                Some(record) if record.failure.is_none() => records.fail(client, record, Failure::Fenced)?,
                Some(record) => records.save_failure(client, record)?,
                None => records.end(client),
            }
        }
        Ok(())
    }
}

impl ChangeGuard for Fence {
    fn applies(&self) -> bool {
        !self.records.unfinished_except(CLIENT.get()).is_empty()
    }

    fn admit(&self) -> Result<()> {
        self.exclude_others(CLIENT.get())
    }
}
