//! The parts of the benchmark that can be tested without a mount: generated inputs, statistics, targets and reports.
//!
//! The binaries do the mounting and measuring.

mod bars;
mod crates;
mod failure;
mod history;
mod json;
mod report;
mod samples;
mod tree;

pub use bars::{BARS, Bar, Limit, MAX_MEMORY_MIB, bar};
pub use crates::CrateTree;
pub use failure::{Context, Failure};
pub use history::History;
pub use json::{json, json_of_tables};
pub use report::{Report, Role, Row, Subject, Table, Unit};
pub use samples::Samples;
pub use tree::{Tree, TreeFile};
