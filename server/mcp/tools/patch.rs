//! Formats the unified diff that `edit_file` returns.

use std::ops::Range;
use std::path::Path;

use imara_diff::{Algorithm, Diff, Hunk, InternedInput};

const CONTEXT_LINES: u32 = 4;

/// The diff between two versions of a file, as a fenced Markdown block.
pub(super) fn fenced(path: &Path, before: &str, after: &str) -> String {
    let (path, rule) = (path.display(), "=".repeat(67));
    let text = format!("Index: {path}\n{rule}\n--- {path}\toriginal\n+++ {path}\tmodified\n{}", hunks(before, after));
    let longest_run = text.split(|letter| letter != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat((longest_run + 1).max(3));
    format!("{fence}diff\n{text}{fence}\n\n")
}

fn hunks(before: &str, after: &str) -> String {
    let changes: Vec<Hunk> = Diff::compute(Algorithm::Myers, &InternedInput::new(before, after)).hunks().collect();
    let [old, new] = [before, after].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    let mut text = String::new();
    for group in changes.chunk_by(|one, next| next.before.start - one.before.end <= 2 * CONTEXT_LINES) {
        let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
        let lead = first.before.start.min(CONTEXT_LINES);
        let trail = (old.len() as u32 - last.before.end).min(CONTEXT_LINES);
        let span = |start: u32, end: u32| match end + trail - (start - lead) {
            0 => format!("{start},0"),
            count => format!("{},{count}", start - lead + 1),
        };
        let (from, to) = (span(first.before.start, last.before.end), span(first.after.start, last.after.end));
        text += &format!("@@ -{from} +{to} @@\n");
        let mut position = first.before.start - lead;
        for change in group {
            push_lines(&mut text, ' ', &old, position..change.before.start);
            push_lines(&mut text, '-', &old, change.before.clone());
            push_lines(&mut text, '+', &new, change.after.clone());
            position = change.before.end;
        }
        push_lines(&mut text, ' ', &old, position..position + trail);
    }
    text
}

fn push_lines(text: &mut String, sign: char, lines: &[&str], range: Range<u32>) {
    for line in lines.get(range.start as usize..range.end as usize).unwrap_or_default() {
        text.push(sign);
        text.push_str(line);
        if !line.ends_with('\n') {
            text.push_str("\n\\ No newline at end of file\n");
        }
    }
}
