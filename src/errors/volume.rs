//! [`Error`]: why a volume could not be configured, opened, administered or closed.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::{CodedError, ErrorCode};

/// An error of a volume. Each message is written for the user: what failed, on what, and what to do next.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting or an argument is invalid.
    #[error("{place}: {problem}")]
    Setting {
        /// The subject: an environment variable, a flag, a file and line, a store or a zone.
        place: String,
        /// What is wrong with it.
        problem: String,
    },
    /// The directory is not empty, and is not a volume.
    #[error(
        "{} is neither empty nor a Nexus volume (it holds {found:?}): choose another directory with --data",
        path.display()
    )]
    NotAVolume {
        /// The directory.
        path: PathBuf,
        /// One of the directory's entries.
        found: String,
    },
    /// The directory holds no volume, and the caller did not ask to create one.
    #[error("{} holds no Nexus volume", .0.display())]
    NoVolume(PathBuf),
    /// The volume was written by another version of Nexus.
    #[error(
        "{} has volume format {found:?}, but this nexus-fuse reads format {known} and, with snapshots, format 2: use the version of Nexus that created it",
        path.display()
    )]
    OtherVersion {
        /// The data directory.
        path: PathBuf,
        /// The format version recorded in it.
        found: String,
        /// The format version that this build reads.
        known: u32,
    },
    /// Another process has the volume open.
    #[error("{}", in_use(path, *pid, mounts))]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The id of that process, if it has recorded it.
        pid: Option<u32>,
        /// The volume's mount points.
        mounts: Vec<PathBuf>,
    },
    /// The configured drivers differ from those that the volume was created with.
    #[error(
        "{} was created with {made}, not {wanted}: leave the drivers as they are, or choose another directory with --data",
        path.display()
    )]
    OtherDrivers {
        /// The data directory.
        path: PathBuf,
        /// The drivers that the volume was created with.
        made: String,
        /// The configured drivers.
        wanted: String,
    },
    /// Part of the volume is damaged.
    #[error("{}: {problem}. Nothing was changed. `nexus-fuse fsck {}` lists all damage, and with \
             --repair --dry-run what could be saved", path.display(), path.display())]
    Damaged {
        /// The data directory.
        path: PathBuf,
        /// What is damaged, and where.
        problem: String,
    },
    /// The volume is mounted read-only.
    #[error("{} is mounted read-only: `nexus-fuse mount MOUNTPOINT -o remount,rw` makes it writable", .0.display())]
    ReadOnly(PathBuf),
    /// A system call failed.
    #[error("cannot {what}: {error}{}", hint(error))]
    Io {
        /// The action that failed, and its object.
        what: String,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// An operation of `nexus-kernel` or a driver failed.
    #[error("cannot {what}: {error}")]
    Kernel {
        /// The action that failed, and its object.
        what: String,
        /// The underlying error.
        error: nexus_kernel::Error,
    },
    /// A request was refused for the reason that the code gives.
    #[error(transparent)]
    Refused(#[from] CodedError),
}

fn hint(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => ": the disk has to be mounted for writing, even to read or check a volume",
        _ => "",
    }
}

fn in_use(path: &std::path::Path, pid: Option<u32>, mounts: &[PathBuf]) -> String {
    let mut text = format!("{} is in use by ", path.display());
    text.push_str(&pid.map_or("another process".to_owned(), |pid| format!("process {pid}")));
    match mounts {
        [] => text.push_str(": wait until it is done, or choose another directory with --data"),
        [first, ..] => {
            let list: Vec<String> = mounts.iter().map(|mount| mount.display().to_string()).collect();
            text.push_str(&format!(
                ", mounted at {}: unmount it first (nexus-fuse umount {}), or choose another directory with --data",
                list.join(", "),
                first.display()
            ));
        }
    }
    text
}

impl Error {
    /// Reports that `subject`, a setting or an argument, is invalid.
    pub fn setting(subject: impl Into<String>, problem: impl Into<String>) -> Error {
        Error::Setting { place: subject.into(), problem: problem.into() }
    }

    /// Refuses a request about `subject`, which goes before the message of `why`.
    pub fn refused(subject: impl std::fmt::Display, why: CodedError) -> Error {
        Error::Refused(why.context(subject))
    }

    /// Reports that `subject` needs a Cargo feature that this build lacks.
    pub fn missing_feature(subject: impl Into<String>, need: &str, feature: &str) -> Error {
        let error = crate::error!(Unsupported, "it needs {need}, which this build cannot use").context(subject.into());
        error.hint(format_args!("rebuild with the `{feature}` feature of the nexus crate")).into()
    }

    /// Why it failed.
    pub fn code(&self) -> ErrorCode {
        match self {
            Error::Setting { .. } | Error::OtherDrivers { .. } => ErrorCode::InvalidInput,
            Error::NotAVolume { .. } => ErrorCode::InvalidState,
            Error::NoVolume(_) => ErrorCode::NotFound,
            Error::OtherVersion { .. } => ErrorCode::Unsupported,
            Error::InUse { .. } => ErrorCode::Busy,
            Error::Damaged { .. } => ErrorCode::Damaged,
            Error::ReadOnly(_) => ErrorCode::ReadOnly,
            Error::Io { error, .. } => error.into(),
            Error::Kernel { error, .. } => error.into(),
            Error::Refused(error) => error.code(),
        }
    }

    /// Wraps the error of a system call.
    pub fn io(what: impl Into<String>, error: std::io::Error) -> Error {
        Error::Io { what: what.into(), error }
    }

    /// Wraps a kernel error for the volume at `path`. Corruption becomes [`Error::Damaged`], to set it apart from
    /// errors that a retry may fix.
    pub fn kernel(path: &std::path::Path, what: impl Into<String>, error: nexus_kernel::Error) -> Error {
        match error {
            nexus_kernel::Error::Corrupt(problem) | nexus_kernel::Error::UnknownVersion(problem) => {
                Error::Damaged { path: path.to_owned(), problem }
            }
            error => Error::Kernel { what: what.into(), error },
        }
    }
}

impl From<Error> for CodedError {
    fn from(error: Error) -> CodedError {
        match error {
            Error::Refused(error) => error,
            other => CodedError::new(other.code(), other),
        }
    }
}

/// Keeps the message, and the [`Error`] itself as the inner error.
impl From<Error> for std::io::Error {
    fn from(error: Error) -> std::io::Error {
        let kind = match &error {
            Error::NotAVolume { .. } => ErrorKind::DirectoryNotEmpty,
            Error::Io { error, .. } => error.kind(),
            Error::Kernel { error, .. } => io_error(error.clone()).kind(),
            other => other.code().kind(),
        };
        std::io::Error::new(kind, error)
    }
}

/// Converts the error of a file operation. An I/O error holds an errno or a message, and EIO alone would explain
/// nothing.
pub fn io_error(error: nexus_kernel::Error) -> std::io::Error {
    match error.errno() {
        nexus_kernel::error::Errno::EIO => std::io::Error::other(error),
        errno => std::io::Error::from_raw_os_error(errno as i32),
    }
}
