//! Turns the library's results into the data classes of `nexusfs.results`.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nexus::Metadata;
use nexus::remote::messages::{conflict_name, status_name};
use nexus::snapshots::{Change, Changes, Conflict, RestoreReport, Saved};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyTuple};

type Object<'py> = PyResult<Bound<'py, PyAny>>;

/// Calls the class `$class` with keyword arguments.
macro_rules! instance {
    ($py:expr, $class:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        static CLASS: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let fields = PyDict::new($py);
        $(fields.set_item(pyo3::intern!($py, stringify!($field)), $value)?;)*
        CLASS.import($py, "nexusfs.results", stringify!($class))?.call((), Some(&fields))
    }};
}

pub(crate) fn stat<'py>(py: Python<'py>, metadata: &Metadata) -> Object<'py> {
    instance!(
        py,
        Stat {
            st_mode: metadata.mode(),
            st_ino: metadata.ino(),
            st_nlink: metadata.nlink(),
            st_uid: metadata.uid(),
            st_gid: metadata.gid(),
            st_size: metadata.len(),
            st_atime_ns: nanoseconds(metadata.accessed())?,
            st_mtime_ns: nanoseconds(metadata.modified())?,
            st_birthtime_ns: nanoseconds(metadata.created())?,
        }
    )
}

pub(crate) fn entry<'py>(py: Python<'py>, path: &Path, metadata: &Metadata) -> Object<'py> {
    instance!(py, DirEntry { name: path.file_name(), path: path.as_os_str(), stat: stat(py, metadata)? })
}

pub(crate) fn saved<'py>(py: Python<'py>, saved: &Saved) -> Object<'py> {
    instance!(py, Saved { name: &saved.name, created: saved.created })
}

pub(crate) fn restored<'py>(py: Python<'py>, report: &RestoreReport) -> Object<'py> {
    instance!(py, Restored { changed: report.changed, undo: &report.undo })
}

pub(crate) fn changes<'py>(py: Python<'py>, all: &Changes) -> Object<'py> {
    instance!(
        py,
        Changes {
            changes: tuple(py, all.changes.iter().map(|one| change(py, one)))?,
            conflicts: tuple(py, all.conflicts.iter().map(|one| conflict(py, one)))?,
            left_out: PyTuple::new(py, texts(&all.left_out))?,
            marked: PyTuple::new(py, texts(&all.marked))?,
            undo: &all.undo,
        }
    )
}

fn change<'py>(py: Python<'py>, change: &Change) -> Object<'py> {
    instance!(
        py,
        Change {
            status: status_name(change.status),
            path: change.path.as_os_str(),
            old_path: change.old_path.as_deref().map(Path::as_os_str),
        }
    )
}

fn conflict<'py>(py: Python<'py>, conflict: &Conflict) -> Object<'py> {
    instance!(py, Conflict { path: conflict.path.as_os_str(), kind: conflict_name(conflict.kind) })
}

fn tuple<'py>(py: Python<'py>, items: impl Iterator<Item = Object<'py>>) -> PyResult<Bound<'py, PyTuple>> {
    PyTuple::new(py, items.collect::<PyResult<Vec<_>>>()?)
}

/// A `Path` would become a `pathlib.Path`, whose methods act on the local machine.
fn texts(paths: &[PathBuf]) -> Vec<&OsStr> {
    paths.iter().map(|path| path.as_os_str()).collect()
}

fn nanoseconds(time: io::Result<SystemTime>) -> io::Result<i128> {
    Ok(match time?.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    })
}
