//! [`ErrorCode`]: the kinds of failure that programs can tell apart.

use std::io::ErrorKind;

use serde::{Deserialize, Serialize};

/// Declares the codes, each with its name, its [`ErrorKind`] and its line in the reference.
macro_rules! codes {
    ($($code:ident = $name:literal, $kind:ident, $meaning:literal;)*) => {
        /// Why something failed. The names are stable, and a later release may add more.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $(#[doc = $meaning] #[serde(rename = $name)] $code,)*
            /// A code from a newer release.
            #[serde(other, rename = "unknown")]
            Unknown,
        }

        impl ErrorCode {
            /// Every code.
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$code,)* ErrorCode::Unknown];

            /// The name in JSON.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(ErrorCode::$code => $name,)*
                    ErrorCode::Unknown => "unknown",
                }
            }

            /// What the code means, in one sentence.
            pub fn meaning(self) -> &'static str {
                match self {
                    $(ErrorCode::$code => $meaning,)*
                    ErrorCode::Unknown => "The daemon is of a later release, and sent a new code.",
                }
            }

            /// The kind of the library's I/O error.
            pub fn kind(self) -> ErrorKind {
                match self {
                    $(ErrorCode::$code => ErrorKind::$kind,)*
                    ErrorCode::Unknown => ErrorKind::InvalidInput,
                }
            }
        }
    };
}

codes! {
    InvalidInput = "invalid_input", InvalidInput, "An argument, a setting or a file that the user wrote is malformed.";
    InvalidState = "invalid_state", InvalidInput, "The request is well formed, but does not apply to things as they are.";
    NotFound = "not_found", NotFound, "A file, snapshot, branch, zone, user or other named thing does not exist.";
    AlreadyExists = "already_exists", AlreadyExists, "The name is taken.";
    PermissionDenied = "permission_denied", PermissionDenied, "The caller is unknown or lacks a right, or a hook has vetoed the request.";
    Busy = "busy", ResourceBusy, "Something is in use, or something else depends on it.";
    Conflict = "conflict", InvalidInput, "Two changes contradict each other.";
    ReadOnly = "read_only", ReadOnlyFilesystem, "The volume, mount or connection is read-only.";
    NoSpace = "no_space", StorageFull, "A disk is full.";
    QuotaExceeded = "quota_exceeded", QuotaExceeded, "A quota is used up.";
    LimitExceeded = "limit_exceeded", InvalidInput, "The request exceeds one of Nexus's limits.";
    Unsupported = "unsupported", Unsupported, "This build, kernel or release cannot do it, or not together with a feature that is in use.";
    UnknownRequest = "unknown_request", Unsupported, "The daemon is older than the client, and lacks the command or one of its flags, or is too old to be used at all.";
    NotMounted = "not_mounted", NotConnected, "No daemon serves the path or the volume.";
    Unavailable = "unavailable", Other, "A daemon, server, store, database or quorum cannot be reached at present. A retry may succeed.";
    TimedOut = "timed_out", TimedOut, "No result arrived in time. The request may still take effect.";
    Interrupted = "interrupted", Interrupted, "A signal or the caller's departure ended the request.";
    Damaged = "damaged", InvalidData, "Stored data or an archive is corrupt.";
    Protocol = "protocol", InvalidData, "A daemon, server or client sent something unexpected.";
    CommandFailed = "command_failed", Other, "A program that Nexus started has failed.";
    Io = "io", Other, "Another system call has failed.";
}

impl From<&nexus_kernel::Error> for ErrorCode {
    fn from(error: &nexus_kernel::Error) -> ErrorCode {
        use nexus_kernel::Error::*;
        match error {
            NotFound | Stale | NoAttribute => ErrorCode::NotFound,
            Exists => ErrorCode::AlreadyExists,
            NotDirectory | IsDirectory | Invalid | LinkLoop | Range | NoSuchOffset | BadHandle => {
                ErrorCode::InvalidInput
            }
            NotEmpty | Remote | CrossZone | NoStore | NoDevice => ErrorCode::InvalidState,
            NameTooLong | TooLong | FileTooLarge | TooManyLinks | NoLocks => ErrorCode::LimitExceeded,
            Busy | Paused | Deadlock => ErrorCode::Busy,
            NotPermitted | AccessDenied => ErrorCode::PermissionDenied,
            ReadOnly => ErrorCode::ReadOnly,
            NoSpace => ErrorCode::NoSpace,
            QuotaExceeded => ErrorCode::QuotaExceeded,
            NotSupported | UnknownVersion(_) => ErrorCode::Unsupported,
            Corrupt(_) => ErrorCode::Damaged,
            Io(_) => ErrorCode::Io,
            Conflict => ErrorCode::Conflict,
            Unavailable(_) | NoQuorum(_) | LockLost => ErrorCode::Unavailable,
            Interrupted => ErrorCode::Interrupted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_sent_by_its_name_and_a_new_one_is_unknown() {
        for code in ErrorCode::ALL {
            assert_eq!(serde_json::to_value(code).unwrap(), code.as_str());
            assert_eq!(serde_json::from_value::<ErrorCode>(code.as_str().into()).unwrap(), *code);
        }
        assert_eq!(serde_json::from_str::<ErrorCode>("\"later\"").unwrap(), ErrorCode::Unknown);
    }
}
