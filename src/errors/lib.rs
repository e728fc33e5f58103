//! The errors that Nexus reports to users and programs.
//!
//! An error gets its [`ErrorCode`] where it arises, and keeps it up to the JSON reply and the library's
//! [`ErrorKind`](std::io::ErrorKind). Messages are for people and may contain file names, so no code reads them.
//!
//! ```
//! use nexus_errors::{CodedResult, Context, ErrorCode, error};
//!
//! fn find(name: &str) -> CodedResult<()> {
//!     Err(error!(NotFound, "there is no branch named {name}").hint("see `nexus-fuse branch ls`"))
//! }
//!
//! let failure = find("idea").context("cannot merge").unwrap_err();
//! assert_eq!(failure.code(), ErrorCode::NotFound);
//! assert_eq!(failure.to_string(), "cannot merge: there is no branch named idea: see `nexus-fuse branch ls`");
//! ```

mod code;
mod coded;
pub mod combinations;
mod io;
mod volume;

pub use code::ErrorCode;
pub use coded::{CodedError, CodedResult, Context, OrCode};
pub use volume::{Error as VolumeError, io_error};
