//! Names whom the restore of an earlier backup lets in again, by comparing its records with those of the newest.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use nexus_drivers::record_store::SqliteRecordStore;
use nexus_kernel::Result;
use nexus_kernel::ports::record_store::{RecordStore, Row, Value};
use nexus_kernel::util::text::printable;

use super::load;
use super::source::Source;
use crate::volume::backup::listing::Listing;
use crate::volume::data_dir::Layout;

const DEMOTED: &str = "SELECT name || ' (' || level || ')', id FROM users WHERE level <> 'agent'";
const TOKENS: &str = "SELECT id || ' of ' || principal FROM tokens WHERE expires > unixepoch()";
const GRANTS: &str = "SELECT subject_object, subject, relation, object FROM tuples";
/// The most names in one note.
const MAX_NAMED: usize = 50;

/// Returns notes on the access that `work` gives, and the newest backup no longer does.
pub(super) fn notes(source: &Source, listing: &Listing, work: &Path) -> Vec<String> {
    if !Layout::of(work).records().exists() {
        return Vec::new();
    }
    let scratch = work.join("newest");
    let compared = load::records_of_newest(source, listing, &scratch)
        .and_then(|()| compare(&Layout::of(work).records(), &Layout::of(&scratch).records()));
    let _ = std::fs::remove_dir_all(&scratch);
    compared.unwrap_or_else(|error| {
        vec![format!(
            "users, tokens and grants are as they were then, and cannot be compared with the newest backup ({error}): \
             check `nexus-fuse user ls` and `nexus-fuse token ls`"
        )]
    })
}

fn compare(restored: &Path, newest: &Path) -> Result<Vec<String>> {
    let (restored, newest) = (SqliteRecordStore::open(restored)?, SqliteRecordStore::open(newest)?);
    let mut notes = Vec::new();
    // The first column names the record, and the others tell it from a later one.
    for (what, advice, query) in [
        ("these users were removed since, and can log in again", "user rm", "SELECT name, id FROM users"),
        ("these users have a level again that they had lost since", "user set", DEMOTED),
        ("these tokens had ended since, and work again until they expire", "token revoke", TOKENS),
        ("these have grants or memberships again that were taken away since", "grants", GRANTS),
    ] {
        let later: HashSet<_> = newest.query(query, &[])?.iter().map(text_of).collect();
        let mut names = BTreeSet::new();
        for row in restored.query(query, &[])?.iter().filter(|row| !later.contains(&text_of(row))) {
            if let Some(Value::Text(name)) = row.first() {
                names.insert(printable(name).to_string());
            }
        }
        let mut named = Vec::from_iter(names.iter().take(MAX_NAMED).cloned());
        if names.len() > MAX_NAMED {
            named.push(format!("and {} more", names.len() - MAX_NAMED));
        }
        if !named.is_empty() {
            notes.push(format!("{what}: {}. See `nexus-fuse {advice}`", named.join(", ")));
        }
    }
    Ok(notes)
}

fn text_of(row: &Row) -> String {
    format!("{row:?}")
}
