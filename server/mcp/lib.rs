//! Serves a view of a Nexus volume to agents over the Model Context Protocol (MCP).
//!
//! A [`Workspace`] is one principal's files and history. [`serve_stdio`] offers it to one client, and [`serve_http`]
//! opens one for each bearer token. The file tools have the names, arguments and answers of the protocol's reference
//! filesystem server.

mod control;
mod failure;
mod handler;
mod http;
mod plain_reply;
mod scope;
mod skills;
#[cfg(test)]
mod tests;
mod tools;
mod workspace;

pub use control::{Control, LogEvent, LogPage, Refusal, Skill, SkillFile, Snapshot};
pub use handler::serve_stdio;
pub use http::serve_http;
pub use scope::Options;
pub use workspace::Workspace;
