//! [`Notes`]: what an import has adapted or left out without failing, folded into one line for each cause.

use std::collections::BTreeMap;

use super::{Report, show};

/// Further causes are counted together, since an archive can have any number of them.
const MAX_CAUSES: usize = 32;
const OTHER_CAUSES: &str = "made further changes of such kinds";

/// The entries that one cause has affected.
struct Affected {
    first: String,
    count: u64,
}

/// The causes so far.
#[derive(Default)]
pub(crate) struct Notes(BTreeMap<String, Affected>);

impl Notes {
    /// Records that `cause` has affected the entry at `path`.
    pub(crate) fn add(&mut self, cause: &str, path: &[u8]) {
        let cause = if self.0.len() < MAX_CAUSES || self.0.contains_key(cause) { cause } else { OTHER_CAUSES };
        self.0.entry(cause.to_owned()).or_insert_with(|| Affected { first: show(path).to_string(), count: 0 }).count +=
            1;
    }

    /// Reports each cause once.
    pub(crate) fn report(&self, report: Report<'_>) {
        for (cause, Affected { first, count }) in &self.0 {
            match count - 1 {
                0 => report(&format!("{cause}: {first}")),
                more => report(&format!("{cause}: {first} and {more} more")),
            }
        }
    }
}
