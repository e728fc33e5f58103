//! *Held changes*: a run's writes to files that its owner's tools would run. They succeed, but into an overlay that only
//! the run sees. docs/internals/held-changes.md explains the design.
//!
//! ```text
//! layer/     sends each call to the view or to the overlay
//! overlay/   the claimed paths, their content, and the substitutes of secrets
//! safe/      which changes are applied without review
//! store/     the lists of changes that outlast their runs: inherit, diff, accept and undo
//! ```
//!
//! For example, `git push -u` creates `.git/config.lock` and renames it to `.git/config`. The layer *claims* both paths,
//! and the rename happens in the overlay. When the run ends, the overlay is compared with what each claim has covered. The
//! lock is gone again, and the configuration has two new keys. Those are safe, so they are written to the real file. A
//! third key that named a program would stay in the run's list until `nexus-fuse accept`.

mod apply;
mod blobs;
mod change;
mod committed;
mod config;
mod json;
mod layer;
mod origin;
mod overlay;
mod path_fs;
mod repository;
mod safe;
mod shell;
mod store;

pub use origin::{ClientOrigin, Origin};
pub use overlay::{OverlayChange, is_held_file};
pub use path_fs::PathFs;
pub use shell::shell_word;
pub use store::{Action, HeldStore, Outcome, Selection, Which};
