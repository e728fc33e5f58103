//! The one list of what a tracked directory may do differently from a volume.

use std::cell::RefCell;

use super::*;

/// The names of the rows of the table in docs/reference/runs.md. The tests on real mounts cite them in comments.
const ALLOWED: [&str; 8] =
    ["The way back", "Not atomic", "Live branches", "Renames", "Hard links", "Unsaved bases", "Git objects", "Times"];

/// The rows of the tables that differ. Each paragraph starts with the name of its difference. A row is followed by the kinds
/// of directory and their result.
const ROWS: &str = include_str!("differences.txt");

thread_local! {
    static UNEXPECTED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

impl Kind {
    /// Whether a difference applies here.
    pub fn has(self, difference: &str) -> bool {
        assert!(ALLOWED.contains(&difference), "{difference} is no allowed difference");
        self == Kind::Live || self == Kind::Frozen && difference != "Live branches"
    }

    /// Compares the result of a row with that of a volume, or with the one that [`ROWS`] allows. The test fails at its end.
    pub fn expect(self, row: &str, actual: &str, in_volume: &str) {
        let results =
            ROWS.lines().skip_while(|line| *line != row.trim()).skip(1).map_while(|line| line.strip_prefix("    "));
        let mut own =
            results.filter_map(|line| line.split_once(": ")).filter(|(kinds, _)| kinds.contains(&format!("{self:?}")));
        let expected = own.next().map_or(in_volume, |(_, result)| result);
        if actual.trim() != expected.trim() {
            UNEXPECTED.with_borrow_mut(|all| {
                all.push(format!("{}\n    {self:?}: {actual}\n    expected: {expected}", row.trim()))
            });
        }
    }
}

pub fn assert_none_unexpected() {
    let unexpected = UNEXPECTED.take();
    assert!(unexpected.is_empty(), "\n{}", unexpected.join("\n"));
}

#[test]
fn the_reference_and_the_tests_name_exactly_the_allowed_differences() {
    let top = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let reference = std::fs::read_to_string(top.join("docs/reference/runs.md")).unwrap();
    let table = reference.lines().skip_while(|line| !line.starts_with("| Difference |")).skip(2);
    let names: Vec<_> = table.map_while(|row| row.split('|').nth(1)).map(str::trim).collect();
    assert_eq!(names, ALLOWED);

    let mut cited: Vec<_> =
        ROWS.split("\n\n").filter_map(|paragraph| paragraph.lines().next()).map(str::to_owned).collect();
    for dir in ["integration/suites/snapshots", "integration/suites/services/shared_work"] {
        for entry in std::fs::read_dir(top.join(dir)).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap_or_default();
            cited.extend(text.lines().filter_map(|line| Some(line.split_once(" Difference: ")?.1.to_owned())));
        }
    }
    cited.retain(|name| !ALLOWED.contains(&name.as_str()));
    assert_eq!(cited, [""; 0]);
}
