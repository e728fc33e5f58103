//! Mount errors and their messages for users.

use std::io;
use std::path::PathBuf;

use nexus_errors::{CodedError, ErrorCode};
use thiserror::Error;

use super::options::OptionError;

/// Why mounting, unmounting or remounting failed. Each message says what went wrong, on
/// what, and what to do.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the fields are the parts of the messages")]
pub enum MountError {
    #[error(transparent)]
    Option(#[from] OptionError),
    #[error("/dev/fuse is missing: {hint}", hint = self.next_step())]
    NoDevice,
    #[error("cannot open /dev/fuse: {0}; mounting needs read and write access to it (as root: `chmod 666 /dev/fuse`)")]
    DeviceRefused(io::Error),
    #[error("FUSE over io_uring is not available: {0}; or omit transport=io_uring")]
    NoRing(String),
    #[error("fusermount3 was not found, and an ordinary user can't mount without it: {hint}", hint = self.next_step())]
    NoFusermount,
    #[error("allow_other is not allowed for ordinary users here: {hint}", hint = self.next_step())]
    AllowOtherForbidden,
    #[error("only root can mount with root_only: {hint}", hint = self.next_step())]
    NotRoot,
    #[error("only a new mount can be root_only: {hint}", hint = self.next_step())]
    LetsOthersIn(PathBuf),
    #[error("fusermount3 could not mount on {target}: {message}")]
    Fusermount { target: PathBuf, message: String },
    #[error("fusermount3 could not unmount {target}: {message}")]
    FusermountUnmount { target: PathBuf, message: String },
    #[error("cannot create {target}: {error}; create the directory yourself, or choose another mount point")]
    CannotCreate { target: PathBuf, error: io::Error },
    #[error("cannot use {target} as a mount point: {error}")]
    Unusable { target: PathBuf, error: io::Error },
    #[error("{0} is not a directory: {hint}", hint = self.next_step())]
    NotADirectory(PathBuf),
    #[error("{0} is not empty: {hint}", hint = self.next_step())]
    NotEmpty(PathBuf),
    #[error("{volume} is already mounted on {target}: {hint}", hint = self.next_step())]
    AlreadyMounted { volume: String, target: PathBuf },
    #[error("the mount on {0} is not responding: {hint}", hint = self.next_step())]
    NotAnswering(PathBuf),
    #[error("{target} has a dead mount of another file system ({fs_type}): {hint}", hint = self.next_step())]
    ForeignStale { target: PathBuf, fs_type: String },
    #[error("cannot detach the dead mount on {target}: {error}; try `umount -l {target}` as root")]
    CannotDetach { target: PathBuf, error: io::Error },
    #[error("cannot mount on {target}: {error}{}", hint(.error))]
    Refused { target: PathBuf, error: io::Error },
    #[error("{0} is not a Nexus mount: {hint}", hint = self.next_step())]
    NotMounted(PathBuf),
    #[error("{0} is in use: {hint}", hint = self.next_step())]
    Busy(PathBuf),
    #[error("cannot unmount {target}: {error}")]
    CannotUnmount { target: PathBuf, error: io::Error },
    #[error("only root may change these options of a mount; unmount {0} and mount it again instead")]
    RemountNeedsRoot(PathBuf),
    #[error("cannot remount {target}: {error}{}", busy_hint(.error))]
    CannotRemount { target: PathBuf, error: io::Error },
    #[error("subdir={path}: {error}; the directory must exist in the volume")]
    Subdir { path: PathBuf, error: nexus_kernel::Error },
    #[error("the FUSE session on {target} failed: {error}")]
    Session { target: PathBuf, error: io::Error },
}

impl MountError {
    /// What to do next, with which the message ends. It is empty if there is no such advice.
    fn next_step(&self) -> String {
        use MountError::*;
        match self {
            NoDevice => {
                "load the FUSE module (as root: `modprobe fuse`), or make the device available in this container".into()
            }
            NoFusermount => "install the package fuse3, or mount as root".into(),
            AllowOtherForbidden => "add the line `user_allow_other` to /etc/fuse.conf, or leave allow_other out".into(),
            NotRoot => "omit it, since an ordinary user's mount is private by default".into(),
            LetsOthersIn(target) => format!("unmount {}, and mount it again with -o root_only", target.display()),
            NotADirectory(_) => "choose a directory as the mount point".into(),
            NotEmpty(_) => "choose an empty directory, or mount over it with -o nonempty".into(),
            AlreadyMounted { target, .. } => {
                format!("unmount it first (`nexus-fuse umount {}`), or choose another mount point", target.display())
            }
            NotAnswering(target) => {
                format!("check its daemon's log, or detach it with `umount -l {}`", target.display())
            }
            ForeignStale { target, .. } => format!("detach it with `umount -l {}`", target.display()),
            NotMounted(_) => "`nexus-fuse status` lists the mounts".into(),
            Busy(target) => format!(
                "close its open files (`fuser -vm {}` lists the processes), or detach it with --lazy",
                target.display()
            ),
            _ => String::new(),
        }
    }
}

impl From<MountError> for CodedError {
    fn from(error: MountError) -> CodedError {
        use MountError::*;
        let code = match &error {
            Option(_) | NotADirectory(_) => ErrorCode::InvalidInput,
            NoDevice | NoRing(_) | NoFusermount => ErrorCode::Unsupported,
            DeviceRefused(_) | AllowOtherForbidden | NotRoot | RemountNeedsRoot(_) => ErrorCode::PermissionDenied,
            LetsOthersIn(_) | NotEmpty(_) | ForeignStale { .. } => ErrorCode::InvalidState,
            Fusermount { .. } | FusermountUnmount { .. } => ErrorCode::CommandFailed,
            AlreadyMounted { .. } | Busy(_) => ErrorCode::Busy,
            NotAnswering(_) => ErrorCode::Unavailable,
            NotMounted(_) => ErrorCode::NotMounted,
            Subdir { error, .. } => error.into(),
            CannotCreate { error, .. }
            | Unusable { error, .. }
            | CannotDetach { error, .. }
            | Refused { error, .. }
            | CannotUnmount { error, .. }
            | CannotRemount { error, .. }
            | Session { error, .. } => error.into(),
        };
        let text = error.to_string();
        let hint = error.next_step();
        match text.strip_suffix(&format!(": {hint}")).filter(|_| !hint.is_empty()) {
            Some(message) => CodedError::new(code, message).hint(hint),
            None => CodedError::new(code, text),
        }
    }
}

impl From<OptionError> for CodedError {
    fn from(error: OptionError) -> CodedError {
        CodedError::new(ErrorCode::InvalidInput, error)
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            " (mounting needs the capability CAP_SYS_ADMIN, which containers often lack)"
        }
        _ if error.raw_os_error() == Some(19) => " (the FUSE module is not loaded: run `modprobe fuse`)",
        _ => "",
    }
}

fn busy_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ResourceBusy => " (files are open for writing there)",
        _ => "",
    }
}
