//! The errors of this crate, which are those of a volume.

pub use nexus_errors::VolumeError as Error;

pub type Result<T> = std::result::Result<T, Error>;
