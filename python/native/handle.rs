//! [`Handle`]: an open file system or file, which refuses calls after `close` and in a forked process.

use std::path::Path;
use std::sync::Arc;
use std::{io, mem, process};

use nexus::{CodedError, ErrorCode, Fs};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::errors::exception;
use crate::worker::run_interruptibly;

/// What a [`Handle`] holds.
pub(crate) trait Resource: Send + Sync + 'static {
    /// What messages call it.
    const NAME: &str;

    /// Closes it, and reports failed writes.
    fn close(self) -> io::Result<()>;

    /// Reports failed writes while a call still uses it. It is closed when that call ends.
    fn flush(&self) -> io::Result<()>;
}

/// How long a call takes if nothing hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    /// About as long as a system call. On local disks, that is less than handing it to another thread.
    Short,
    /// It grows with the number of files.
    Long,
}

/// The volume or connection that handles belong to.
pub(crate) struct Source {
    /// Whether no call waits for a network.
    is_local: bool,
    volume_lock: Option<std::fs::File>,
}

impl Source {
    pub(crate) fn of(fs: &Fs) -> io::Result<Source> {
        let Some(volume) = fs.volume() else { return Ok(Source { is_local: false, volume_lock: None }) };
        let is_local = volume.identity().cloud.is_none()
            && volume.store_manager().added().is_empty()
            && !nexus::zones::has_zones(volume.path());
        Ok(Source { is_local, volume_lock: Some(volume.clone_lock()?) })
    }
}

impl Drop for Source {
    /// Closing the lock's descriptors is not enough, because forked processes have copies of them.
    fn drop(&mut self) {
        let _ = self.volume_lock.as_ref().map(std::fs::File::unlock);
    }
}

/// A resource with its source.
pub(crate) struct Opened<T> {
    // Fields drop in this order, so a volume is closed before it is unlocked.
    pub resource: T,
    pub source: Arc<Source>,
}

/// A resource that any number of Python threads use.
pub(crate) struct Handle<T> {
    /// Locked only briefly, and never across a fork, because both need the GIL.
    opened: Mutex<Option<Arc<Opened<T>>>>,
    /// The process that has the resource's threads.
    pid: u32,
}

impl<T: Resource> Handle<T> {
    pub(crate) fn new(opened: Opened<T>) -> Handle<T> {
        Handle { opened: Mutex::new(Some(Arc::new(opened))), pid: process::id() }
    }

    /// Runs `work` without the GIL. An error names `paths`.
    pub(crate) fn call<R: Send + 'static>(
        &self,
        py: Python<'_>,
        length: Length,
        paths: &[&Path],
        work: impl FnOnce(&T) -> io::Result<R> + Send + 'static,
    ) -> PyResult<R> {
        let opened = self.opened(py)?;
        run(py, length, opened, |opened| work(&opened.resource))?.map_err(|error| exception(py, error, paths))
    }

    /// Runs `look`, which must not wait, unless the resource is closed. It keeps the GIL, so that a background thread
    /// can neither delay `close` nor be inside the call when the interpreter exits.
    pub(crate) fn peek<R>(&self, look: impl FnOnce(&T) -> Option<R>) -> Option<R> {
        if self.is_inherited() {
            return None;
        }
        look(&self.opened.lock().as_ref()?.resource)
    }

    /// Opens another resource of the same volume or connection.
    pub(crate) fn open<R: Resource>(
        &self,
        py: Python<'_>,
        length: Length,
        paths: &[&Path],
        open: impl FnOnce(&T) -> io::Result<R> + Send + 'static,
    ) -> PyResult<Handle<R>> {
        let source = self.opened(py)?.source.clone();
        self.call(py, length, paths, |parent| Ok(Opened { resource: open(parent)?, source })).map(Handle::new)
    }

    /// Does nothing the second time, or in a forked process.
    pub(crate) fn close(&self, py: Python<'_>, length: Length, paths: &[&Path]) -> PyResult<()> {
        let Some(opened) = self.opened.lock().take_if(|_| !self.is_inherited()) else { return Ok(()) };
        let close = |opened: Arc<Opened<T>>| match Arc::try_unwrap(opened) {
            Ok(last) => last.resource.close(),
            Err(shared) => shared.resource.flush(),
        };
        run(py, length, opened, close)?.map_err(|error| exception(py, error, paths))
    }

    fn opened(&self, py: Python<'_>) -> PyResult<Arc<Opened<T>>> {
        if self.is_inherited() {
            let error = CodedError::new(ErrorCode::InvalidState, format!("this {} was opened before a fork", T::NAME))
                .hint("connect again in the new process. Only one process can have a data directory open");
            return Err(exception(py, error.into(), &[]));
        }
        self.opened.lock().clone().ok_or_else(|| PyValueError::new_err(format!("I/O operation on closed {}", T::NAME)))
    }
}

impl<T> Handle<T> {
    pub(crate) fn is_inherited(&self) -> bool {
        self.pid != process::id()
    }
}

impl<T> Drop for Handle<T> {
    /// A forked process shares the parent's files and sockets, and must not write to them.
    fn drop(&mut self) {
        if self.is_inherited() {
            mem::forget(self.opened.get_mut().take());
        }
    }
}

fn run<T: Resource, R: Send + 'static>(
    py: Python<'_>,
    length: Length,
    opened: Arc<Opened<T>>,
    work: impl FnOnce(Arc<Opened<T>>) -> R + Send + 'static,
) -> PyResult<R> {
    if length == Length::Short && opened.source.is_local {
        Ok(py.detach(|| work(opened)))
    } else {
        run_interruptibly(py, || work(opened))
    }
}
