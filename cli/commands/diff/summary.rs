//! The short forms of a list of changes: `--name-status` and `--stat`. Their lines are already escaped.

use nexus_control::{ChangedPath, RawPath};
use nexus_kernel::util::text::printable;

use crate::output::count;

/// The most `+` and `-` signs in a line of `--stat`.
const GRAPH_WIDTH: u64 = 40;

/// The status letter and the paths, separated by tabs.
pub(crate) fn name_status(change: &ChangedPath) -> String {
    let letter: String = change.status.chars().take(1).flat_map(char::to_uppercase).collect();
    format!("{letter}\t{}", paths(change, "\t"))
}

/// One line for each change, and their totals.
pub(super) fn stat(changes: &[ChangedPath]) -> Vec<String> {
    let counts = |change: &ChangedPath| change.added_lines.zip(change.deleted_lines);
    let names: Vec<String> = changes.iter().map(|change| paths(change, " => ")).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0).min(60);
    let most = changes.iter().filter_map(counts).map(|(added, deleted)| added + deleted).max().unwrap_or(0);
    let bar = |sign: &str, lines: u64| sign.repeat((lines * GRAPH_WIDTH).div_ceil(most.max(GRAPH_WIDTH)) as usize);
    let digits = most.to_string().len();
    let line = |(change, name): (&ChangedPath, &String)| {
        let size = match counts(change) {
            _ if change.kind == "directory" => change.status.replace('_', " "),
            Some((added, deleted)) => format!("{:digits$} {}{}", added + deleted, bar("+", added), bar("-", deleted)),
            None => "binary".to_owned(),
        };
        format!(" {name:width$} | {}", size.trim_end())
    };
    let mut lines: Vec<String> = changes.iter().zip(&names).map(line).collect();
    let (added, deleted) = changes.iter().filter_map(counts).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    if !changes.is_empty() {
        let paths = count(changes.len() as u64, "path");
        let added = count(added, "insertion");
        let deleted = count(deleted, "deletion");
        lines.push(format!(" {paths} changed, {added}(+), {deleted}(-)"));
    }
    lines
}

/// The path, after the old one if there is one. Directories end with a slash.
fn paths(change: &ChangedPath, separator: &str) -> String {
    let slash = if change.kind == "directory" { "/" } else { "" };
    let show = |path: &RawPath| format!("{}{slash}", printable(&path.0));
    change.old_path.iter().chain([&change.path]).map(show).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(status: &str, path: &str, lines: Option<(u64, u64)>) -> ChangedPath {
        ChangedPath {
            status: status.to_owned(),
            path: RawPath(path.into()),
            old_path: (status == "renamed").then(|| RawPath("old".into())),
            kind: "file".to_owned(),
            added_lines: lines.map(|lines| lines.0),
            deleted_lines: lines.map(|lines| lines.1),
        }
    }

    #[test]
    fn a_name_cannot_forge_a_field() {
        assert_eq!(name_status(&change("renamed", "a\tb\n", None)), "R\told\ta\\tb\\n");
        assert_eq!(name_status(&change("type_changed", "a", None)), "T\ta");
    }

    #[test]
    fn the_graph_is_scaled_and_keeps_small_changes_visible() {
        let changes = [
            change("modified", "big", Some((400, 0))),
            change("renamed", "b", Some((1, 1))),
            change("added", "c", None),
        ];
        let big = format!(" big      | 400 {}", "+".repeat(40));
        let total = " 3 paths changed, 401 insertions(+), 1 deletion(-)";
        assert_eq!(stat(&changes), [&big, " old => b |   2 +-", " c        | binary", total]);
        assert!(stat(&[]).is_empty());
    }
}
