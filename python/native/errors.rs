//! Turns the library's errors into the exceptions of `nexusfs.errors`.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use nexus::remote::ConnectError;
use nexus::{CodedError, ErrorCode};
use pyo3::prelude::*;

/// The keyword arguments of `from_code`.
#[derive(IntoPyObject)]
struct Arguments<'a> {
    code: &'a str,
    message: &'a str,
    hint: Option<&'a str>,
    errno: Option<i32>,
    filename: Option<&'a OsStr>,
    filename2: Option<&'a OsStr>,
}

/// Returns the exception for a call on up to two `paths`.
pub(crate) fn exception(py: Python<'_>, error: io::Error, paths: &[&Path]) -> PyErr {
    let errno = error.raw_os_error();
    let make = || {
        let error = match errno {
            // Rust's text for an errno ends with its number, which Python prints too.
            Some(errno) => {
                CodedError::new(ErrorCode::from(&error), py.import("os")?.call_method1("strerror", (errno,))?)
            }
            None => error.downcast::<ConnectError>().map_or_else(CodedError::from, CodedError::from),
        };
        let arguments = Arguments {
            code: error.code().as_str(),
            message: error.message(),
            hint: error.next_step(),
            errno,
            filename: paths.first().map(|path| path.as_os_str()),
            filename2: paths.get(1).map(|path| path.as_os_str()),
        };
        py.import("nexusfs.errors")?.call_method("from_code", (), Some(&arguments.into_pyobject(py)?))
    };
    make().map_or_else(|failure| failure, PyErr::from_value)
}
