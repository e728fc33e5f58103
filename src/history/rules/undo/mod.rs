//! The planner of undo, rewind and redo: decides what each path ends up with.
//!
//! A back end lists the [`Step`]s of a path, newest first, each from the [`Version`] that the run left to the one that it
//! found. [`carry`] applies them to the path's current version, by three-way merges. The back end then writes the
//! [`Outcome`]. A redo is the undo of an undo, and a rewind that of several steps, so they need nothing else.
//! A volume uses this planner only for what was checked out or generated. It undoes the rest by inode
//! (`changes/undo/`).
//!
//! What happens to a change depends on its *origin*:
//!
//! | The change was | An undo | Module |
//! |---|---|---|
//! | *written* by the agent | takes out its lines, keeps those of others, and reports a conflict | `steps` |
//! | *checked out* by git | takes it back only together with its commits | `checkouts` |
//! | *generated* by a build | takes it back if nobody has touched the file, and never reports a conflict | `generated` |
//!
//! For example, the agent pulls a colleague's line 8, edits line 2 and builds. The owner then commits, and builds again.
//! The pull's commits must stay now, so the step leads back to the file with line 8, and only line 2 goes. The owner's
//! build output stays as it is, and the next build replaces it, because its source is newer.
//!
//! A run can write reflogs and ignore files, and so choose the origin of a change. An origin therefore decides only what
//! is undone, and never what is saved, hidden or held.

mod checkouts;
mod generated;
mod losses;
mod steps;
#[cfg(test)]
mod tests;
mod version;

pub use self::checkouts::keep_updates;
pub use self::generated::{Generated, carry_generated, has_generated_name, has_log_name, is_compiled};
pub use self::losses::{Edit, EditedFile, Loss, Saved, find_losses};
pub use self::steps::{Doubt, Outcome, Policy, Step, base_of, carry, target_of};
pub use self::version::{Version, is_dir, is_same, is_unchanged};
