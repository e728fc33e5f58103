//! [`PathArgument`]: a path as Python's `os` functions take it.

use std::ffi::OsString;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

/// A `str`, `bytes` or path-like object. In a `str`, lone surrogates stand for the bytes that are not UTF-8.
#[derive(Clone)]
pub(crate) struct PathArgument(Arc<Path>);

impl FromPyObject<'_, '_> for PathArgument {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<PathArgument> {
        static FSDECODE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let text: OsString = FSDECODE.import(object.py(), "os", "fsdecode")?.call1((object,))?.extract()?;
        Ok(PathArgument(Path::new(&text).into()))
    }
}

impl Deref for PathArgument {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl AsRef<Path> for PathArgument {
    fn as_ref(&self) -> &Path {
        self
    }
}
