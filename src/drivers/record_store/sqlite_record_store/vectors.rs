//! Adds the functions of sqlite-vec to a connection.

use std::ffi::{c_char, c_int, c_void};

use rusqlite::{Connection, ffi};
// The crate links the library, but declares its entry point without the arguments.
use sqlite_vec as _;

/// Registers the functions with this connection only, so that a program's other SQLite connections do not change.
#[expect(unsafe_code, reason = "sqlite-vec has only a C entry point")]
pub(super) fn register(connection: &Connection) -> rusqlite::Result<()> {
    unsafe extern "C" {
        fn sqlite3_vec_init(db: *mut ffi::sqlite3, message: *mut *mut c_char, api: *const c_void) -> c_int;
    }
    let mut message = std::ptr::null_mut();
    // SAFETY: The handle is open, and no other thread can use it. A statically linked extension ignores `api`. The message
    // is null, or was allocated by SQLite.
    let code = unsafe {
        let code = sqlite3_vec_init(connection.handle(), &raw mut message, std::ptr::null());
        ffi::sqlite3_free(message.cast());
        code
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)) }
}
