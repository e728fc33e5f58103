//! Turns `--secret`, `--mask` and `--allow-push` into rules, for a `run` and for a `job`.
//!
//! That needs the project's remotes and dotenv files (`project`), which may be on a server. For a run, it therefore
//! comes before the plan, and adds to the policy: hosts to allow, files to hide, and variables.

mod forges;
mod job;
mod project;
mod run;

pub use self::job::add_to_job;
pub(crate) use self::project::ProjectFiles;
pub(crate) use self::run::{add_to_policy, is_writable};
