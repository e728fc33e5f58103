//! What commands say inside a run. This only explains: the sandbox is what keeps the daemons out of reach.

use std::path::Path;

use nexus_client::{connect, find};
use nexus_errors::{CodedError, error};

/// Whether this process is in a run, and has neither been given a daemon nor can have one of its own.
pub(crate) fn is_cut_off() -> bool {
    nexus_run::is_inside()
        && !connect::has_server()
        && find::shared_socket().is_none()
        && !connect::mount_flag().is_some_and(find::is_data_dir)
        && !Path::new("/dev/fuse").exists()
        && find::served().is_empty()
}

pub(crate) fn refusal() -> CodedError {
    error!(
        PermissionDenied,
        "this command must be run outside the sandbox, since volumes and runs are out of reach here"
    )
    .hint("use another terminal. Inside, `nexus-fuse checkpoint --label TEXT` adds a checkpoint")
}
