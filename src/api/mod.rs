//! The path API, modelled on `std::fs`: [`Fs`] and its files, over any [`FileSystem`](nexus_kernel::FileSystem).

mod dir;
mod file;
mod fs;
mod history;
mod metadata;
mod paths;
#[cfg(feature = "services")]
mod principal;
#[cfg(feature = "remote")]
mod remote;
#[cfg(test)]
mod tests;
mod tree;

pub use dir::{DirEntry, ReadDir};
pub use file::{File, OpenOptions};
pub use fs::Fs;
#[cfg(feature = "remote")]
pub use history::messages;
pub use history::{Change, Changes, Saved};
pub use metadata::{FileType, Metadata};
