//! The errors of this crate, which are those of a volume.

pub(crate) use nexus_errors::VolumeError as Error;

pub(crate) type Result<T> = std::result::Result<T, Error>;
