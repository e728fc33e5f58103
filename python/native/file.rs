//! [`NativeFile`]: an open regular file.
//!
//! Python keeps the position and passes it to every call, so an interrupted call that ends later cannot move it.

use std::cell::Cell;
use std::ffi::c_int;
use std::io::{self, Read, Seek, SeekFrom, Write};

use nexus::File;
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyMemoryView, PySlice};

use crate::handle::{Handle, Length, Resource};
use crate::path::PathArgument;
use crate::results;

/// The most bytes that one call transfers. Signal handlers run between calls.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

thread_local! {
    /// The memory of this thread's last read, which need not be allocated and cleared again. At most a chunk.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl Resource for Mutex<File> {
    const NAME: &str = "file";

    fn close(self) -> io::Result<()> {
        self.into_inner().close()
    }

    fn flush(&self) -> io::Result<()> {
        self.lock().flush()
    }
}

#[pyclass(frozen, name = "File", module = "nexusfs._native")]
pub(crate) struct NativeFile {
    handle: Handle<Mutex<File>>,
    path: PathArgument,
}

impl NativeFile {
    pub(crate) fn new(handle: Handle<Mutex<File>>, path: PathArgument) -> NativeFile {
        NativeFile { handle, path }
    }

    fn call<R: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut File) -> io::Result<R> + Send + 'static,
    ) -> PyResult<R> {
        self.handle.call(py, Length::Short, &[&self.path], |file| work(&mut file.lock()))
    }

    /// Reads into memory of its own, because an interrupted call may end after Python's buffer is gone.
    fn read_chunk<R>(
        &self,
        py: Python<'_>,
        offset: u64,
        size: usize,
        deliver: impl FnOnce(&[u8]) -> PyResult<R>,
    ) -> PyResult<R> {
        let size = size.min(CHUNK_BYTES);
        let mut buffer = SPARE_BUFFER.take();
        let (buffer, count) = self.call(py, move |file| {
            buffer.resize(size.max(buffer.len()), 0);
            file.seek(SeekFrom::Start(offset))?;
            let count = file.read(buffer.split_at_mut(size).0)?;
            Ok((buffer, count))
        })?;
        let delivered = deliver(buffer.split_at(count).0);
        SPARE_BUFFER.set(buffer);
        delivered
    }
}

/// Does `target[:len(data)] = data`. The stable ABI of Python 3.10 gives no access to a buffer's memory.
#[allow(unsafe_code, reason = "the safe way, through a `bytes`, copies everything that is read once more")]
fn copy_into(target: &Bound<'_, PyMemoryView>, data: &[u8]) -> PyResult<()> {
    /// `PyBUF_READ`, which that ABI does not name.
    const READ_ONLY: c_int = 0x100;
    let length = data.len().cast_signed();
    let range = PySlice::new(target.py(), 0, length, 1);
    // SAFETY: The view is read-only, and is released while `data` is still borrowed. `memoryview` has no subclasses,
    // and its assignment keeps no reference to the source.
    let source = unsafe {
        let view = pyo3::ffi::PyMemoryView_FromMemory(data.as_ptr().cast_mut().cast(), length, READ_ONLY);
        Bound::from_owned_ptr_or_err(target.py(), view)?
    };
    let copied = target.set_item(range, &source);
    source.call_method0(pyo3::intern!(target.py(), "release")).and(copied)
}

#[pymethods]
impl NativeFile {
    fn read_at<'py>(&self, py: Python<'py>, offset: u64, size: usize) -> PyResult<Bound<'py, PyBytes>> {
        self.read_chunk(py, offset, size, |data| Ok(PyBytes::new(py, data)))
    }

    fn read_into(&self, py: Python<'_>, offset: u64, target: &Bound<'_, PyMemoryView>) -> PyResult<usize> {
        self.read_chunk(py, offset, target.len()?, |data| copy_into(target, data).map(|()| data.len()))
    }

    /// A file that was opened for appending ignores `offset`.
    fn write_at(&self, py: Python<'_>, offset: u64, data: PyBackedBytes) -> PyResult<usize> {
        self.call(py, move |file| {
            file.seek(SeekFrom::Start(offset))?;
            file.write(&data)
        })
    }

    fn stat<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        results::stat(py, &self.call(py, |file| file.metadata())?)
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        self.call(py, move |file| file.set_len(size))
    }

    fn fsync(&self, py: Python<'_>) -> PyResult<()> {
        self.handle.call(py, Length::Long, &[&self.path], |file| file.lock().sync_all())
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.handle.close(py, Length::Short, &[&self.path])
    }
}
