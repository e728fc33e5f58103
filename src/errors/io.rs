//! The code of an I/O error.

use std::io::ErrorKind;

use crate::ErrorCode;

impl From<&std::io::Error> for ErrorCode {
    fn from(error: &std::io::Error) -> ErrorCode {
        if let Some(inner) = error.get_ref() {
            if let Some(coded) = inner.downcast_ref::<crate::CodedError>() {
                return coded.code();
            }
            if let Some(volume) = inner.downcast_ref::<crate::VolumeError>() {
                return volume.code();
            }
            if let Some(kernel) = inner.downcast_ref::<nexus_kernel::Error>() {
                return kernel.into();
            }
        }
        use ErrorKind::*;
        match error.kind() {
            NotFound | StaleNetworkFileHandle => ErrorCode::NotFound,
            AlreadyExists => ErrorCode::AlreadyExists,
            PermissionDenied => ErrorCode::PermissionDenied,
            InvalidInput | InvalidFilename | NotADirectory | IsADirectory => ErrorCode::InvalidInput,
            DirectoryNotEmpty | CrossesDevices => ErrorCode::InvalidState,
            ResourceBusy | ExecutableFileBusy | AddrInUse => ErrorCode::Busy,
            ReadOnlyFilesystem => ErrorCode::ReadOnly,
            StorageFull => ErrorCode::NoSpace,
            QuotaExceeded => ErrorCode::QuotaExceeded,
            FileTooLarge | TooManyLinks => ErrorCode::LimitExceeded,
            Unsupported => ErrorCode::Unsupported,
            ConnectionRefused | ConnectionReset | ConnectionAborted | NotConnected | HostUnreachable
            | NetworkUnreachable | NetworkDown => ErrorCode::Unavailable,
            TimedOut => ErrorCode::TimedOut,
            Interrupted => ErrorCode::Interrupted,
            InvalidData => ErrorCode::Damaged,
            _ => ErrorCode::Io,
        }
    }
}
