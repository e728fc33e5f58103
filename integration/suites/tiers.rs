//! Which mount cases plain `scripts/test` runs.

use std::collections::BTreeMap;

/// The beginnings of the names of the basic cases, besides the invariants' fault cases.
const BASIC: [&str; 3] = ["pjdfstest::", "fsx::", "production::the README"];
/// The fault cases that start PostgreSQL.
const NEED_A_SERVER: [&str; 3] = [
    "services::while PostgreSQL is stopped, views deny",
    "services::without a cache store, a revocation",
    "automation::jobs on three daemons have one result each",
];

/// The first run of `scripts/test` that includes a case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    /// Without a flag.
    Basic,
    /// With `--all`.
    Further,
    /// With `--full`.
    Full,
}

/// The beginnings of the names of all basic cases.
pub(crate) fn basic_cases() -> Vec<&'static str> {
    fault_cases().into_iter().filter(|name| !NEED_A_SERVER.contains(name)).chain(BASIC).collect()
}

/// The manual's table is the only list of these.
fn fault_cases() -> Vec<&'static str> {
    fault_table().values().flat_map(|row| row.split('`').skip(1).step_by(2)).collect()
}

fn fault_table() -> BTreeMap<u32, &'static str> {
    invariant_rows(include_str!("../../docs/internals/testing.md"))
}

/// The rows of a page's tables that begin with an invariant, by its number.
fn invariant_rows(page: &str) -> BTreeMap<u32, &str> {
    let rows = page.lines().filter_map(|line| line.strip_prefix("| I")?.split_once(" | "));
    rows.filter_map(|(number, rest)| Some((number.parse().ok()?, rest))).collect()
}

#[cfg(test)]
mod tests {
    use nexus_harness::lab::Lab;

    use super::*;
    use crate::matrix::entries;

    #[test]
    fn every_invariant_has_a_fault_case() {
        let invariants = invariant_rows(include_str!("../../ARCHITECTURE.md"));
        assert!(!invariants.is_empty());
        assert!(fault_table().keys().eq(invariants.keys()), "testing.md must list each invariant");
    }

    #[test]
    fn the_fault_cases_are_basic_unless_they_need_a_server() {
        let entries = entries(&Lab { seed: 1, ..Lab::default() }, false);
        for (names, tier) in [(basic_cases(), Tier::Basic), (NEED_A_SERVER.to_vec(), Tier::Further)] {
            for name in names {
                let is_found = entries.iter().any(|entry| entry.tier == tier && entry.name.starts_with(name));
                assert!(is_found, "{name} is not in the tier {tier:?}");
            }
        }
    }
}
