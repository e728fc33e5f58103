//! The program `nexus-fuse`, and the paths under which the releases of 0.1.0 had its parts.
//!
//! New code should use `nexus-server`, `nexus-control` and `nexus-mount`.

mod compat;

pub use compat::{attach, control, zones};
pub use nexus_cli as cli;
pub use nexus_mount::{adapter, daemon, mounting as mount};

/// Internals for fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod fuzz {
    pub use nexus_archive::tar;
    pub use nexus_mount::remote::RemoteOptions;
}
