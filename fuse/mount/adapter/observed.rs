//! [`Observed`]: counts and times the requests of a connection, and reports them to watchers.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use nexus_fuse_transport::{Bulk, Errno, Forget, Handler, Header, Operation, Reply};

use super::handler::watchers::directories;
use super::handler::{file_of, replay};
use super::{FuseHandler, View};
use crate::monitor::counters::{COUNTERS, Outcome};
use crate::monitor::watch::{Event, Origin, WATCHERS};

/// A [`FuseHandler`] whose requests appear in the metrics, and in `top` and `trace`.
pub(crate) struct Observed {
    inner: Arc<FuseHandler>,
    origin: Arc<Origin>,
}

impl Observed {
    /// Wraps the handler of the mount at `target`, which is the view of `principal` if there is one. See [`Origin`] for
    /// `is_sandboxed`.
    pub(crate) fn new(
        inner: Arc<FuseHandler>,
        view: View,
        (target, principal): (&Path, Option<String>),
        is_sandboxed: bool,
    ) -> Arc<Observed> {
        let origin = Arc::new(Origin { target: target.to_owned(), root: view.root, principal, is_sandboxed });
        Arc::new(Observed { inner, origin })
    }

    /// Starts the event of a request, if somebody watches.
    fn event(&self, header: &Header) -> Option<Box<Event>> {
        WATCHERS.any().then(|| Box::new(Event::new(self.origin.clone(), header, file_of(&self.inner, header.node))))
    }

    fn add_arguments(&self, event: &mut Event, operation: &Operation<'_>) {
        match *operation {
            Operation::Lookup { name }
            | Operation::Symlink { name, .. }
            | Operation::Mknod { name, .. }
            | Operation::Mkdir { name, .. }
            | Operation::Create { name, .. }
            | Operation::Unlink { name }
            | Operation::Rmdir { name }
            | Operation::Link { name, .. } => event.name = Some(name.to_vec()),
            Operation::Rename { name, new_parent, new_name, .. } => {
                (event.name, event.to) =
                    (Some(name.to_vec()), Some((file_of(&self.inner, new_parent), new_name.to_vec())));
            }
            Operation::Write { offset, .. } => event.offset = Some(offset),
            // The copy counts as a write to its destination.
            Operation::CopyFileRange(copy) => {
                (event.file, event.offset) = (file_of(&self.inner, copy.node_out), Some(copy.offset_out));
            }
            _ => {}
        }
    }
}

fn start(header: &Header) -> Instant {
    COUNTERS.start(header.opcode);
    Instant::now()
}

fn finish(header: &Header, outcome: Outcome, event: Option<Box<Event>>) {
    COUNTERS.finish(header.opcode, &outcome);
    if let Some(mut event) = event {
        event.outcome = outcome;
        WATCHERS.publish(&event.into());
    }
}

impl Handler for Observed {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        // No program has made these requests, so they are not counted.
        if let Some(reply) = replay::answer(&self.inner, header, operation) {
            return reply;
        }
        if let Some(reply) = directories::answer(&self.inner, header, operation) {
            return reply;
        }
        let mut event = self.event(header);
        if let Some(event) = &mut event {
            self.add_arguments(event, &operation);
        }
        let started = start(header);
        let reply = self.inner.call(header, operation);
        let mut outcome = Outcome { elapsed: started.elapsed(), ..Outcome::default() };
        match &reply {
            Reply::Error(errno) => outcome.error = Some(*errno),
            // A missing name that Linux may cache.
            Reply::Entry(entry) if entry.node == 0 => outcome.error = Some(Errno::ENOENT),
            Reply::Entry(entry) | Reply::Created(entry, _) => {
                if let Some(event) = &mut event {
                    event.found = Some(file_of(&self.inner, entry.node));
                }
            }
            Reply::Written(bytes) => outcome.bytes = (*bytes).into(),
            Reply::Copied(bytes) => outcome.bytes = *bytes,
            _ => {}
        }
        finish(header, outcome, event);
        reply
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno> {
        let (mut event, started) = (self.event(header), start(header));
        let filled = self.inner.fill(header, bulk, out);
        let mut outcome = Outcome { elapsed: started.elapsed(), bytes: 0, error: filled.err() };
        if let Bulk::Read { offset, .. } = bulk {
            outcome.bytes = filled.unwrap_or(0) as u64;
            if let Some(event) = &mut event {
                event.offset = Some(offset);
            }
        }
        finish(header, outcome, event);
        filled
    }

    fn forget(&self, forgotten: &[Forget]) {
        self.inner.forget(forgotten);
    }

    fn interrupt(&self, unique: u64) {
        self.inner.interrupt(unique);
    }

    fn set_paused(&self, is_paused: bool) {
        self.inner.set_paused(is_paused);
    }

    fn ended(&self) {
        self.inner.ended();
    }
}
