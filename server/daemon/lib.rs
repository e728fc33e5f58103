//! Serves a volume without FUSE: admits clients, checks their rights, answers commands, and shows zones and attached
//! buckets.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let data_dir = dir.path();
//! let server = nexus_server::Standalone::open(data_dir, "127.0.0.1:0".parse()?)?;
//! println!("listening on {}", server.address());
//!
//! let fs = server.fs()?;
//! fs.write("notes.txt", "for everybody with a token")?;
//! fs.close()?;
//! server.close()?;
//! # Ok(())
//! # }
//! ```
//!
//! A daemon with mounts assembles a [`VolumeServer`] itself, and tells it of them through the traits in [`front_end`].

mod admission;
pub mod attachments;
mod backups;
pub mod distro;
pub mod exports;
pub mod front_end;
pub mod gate;
mod handler;
mod health;
pub mod mountinfo;
mod private_paths;
mod quotas;
pub mod runs;
mod served;
mod settings;
mod snapshots;
mod standalone;
mod stores;
pub mod zones;

pub use admission::zone_owners::ZoneOwners;
pub use handler::{VolumeServer, exiting};
pub use private_paths::credentials_in_home;
pub use served::Served;
pub use settings::{Extras, ServerSettings};
pub use snapshots::SNAPSHOTS_DIR;
pub use standalone::Standalone;
