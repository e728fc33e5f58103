//! [`Failure`]: the errors that end a daemon, and their codes.

use std::path::PathBuf;

use nexus_errors::{CodedError, ErrorCode};

use crate::mounting::MountError;

/// Why the daemon failed to mount, or failed later.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Failure {
    #[error(transparent)]
    Volume(#[from] nexus::Error),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(
        "the store {} is inside the Nexus mount {}: choose a directory outside all Nexus mounts",
        folder.display(),
        mount.display()
    )]
    InMount { folder: PathBuf, mount: PathBuf },
    #[error(
        "the mount on {} would hide the data directory {}: choose a mount point that does not contain it",
        target.display(),
        data.display()
    )]
    Hidden { data: PathBuf, target: PathBuf },
    #[error("cannot create the shared socket {}: {error}", path.display())]
    SharedSocket { path: PathBuf, error: std::io::Error },
    #[error("{0}")]
    Server(String),
    #[error("cannot use -o writeback: {0}")]
    Writeback(String),
    #[error("cannot {0}: {1}")]
    System(&'static str, std::io::Error),
    #[error("the daemon stopped after an internal error; no acknowledged change is lost, so mount again")]
    Panicked,
}

impl From<CodedError> for Failure {
    fn from(error: CodedError) -> Failure {
        Failure::Volume(error.into())
    }
}

impl From<Failure> for CodedError {
    fn from(failure: Failure) -> CodedError {
        let code = match failure {
            Failure::Volume(error) => return error.into(),
            Failure::Mount(error) => return error.into(),
            Failure::InMount { .. } | Failure::Hidden { .. } | Failure::Server(_) => ErrorCode::InvalidInput,
            Failure::Writeback(_) => ErrorCode::Unsupported,
            Failure::SharedSocket { ref error, .. } | Failure::System(_, ref error) => error.into(),
            Failure::Panicked => ErrorCode::Unavailable,
        };
        CodedError::new(code, failure)
    }
}
