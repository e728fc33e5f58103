//! Applies one edit to a text, and leaves every byte alone that the edit does not change.
//!
//! Models often quote code with other line ends or less indentation than it has. If the quote is not found as it is,
//! its lines are matched without the white space around them, and the match says what each indentation stands for:
//!
//! ```text
//! file           old text     new text     result
//! ....if a:      if a:        if a:        ....if a:
//! ........b()    ....b()      ....b()      ........b()
//!                             ....d()      ........d()
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput};
use nexus_errors::{CodedResult, error};

/// Replaces the first occurrence of `old`. Fails if the result would exceed `max_bytes`.
pub(super) fn replace(stored: &str, old: &str, new: &str, max_bytes: usize) -> CodedResult<String> {
    let text = unix_lines(stored);
    let quoted = unix_lines(old);
    let new = unix_lines(new);
    let too_large = || error!(LimitExceeded, "Cannot edit the file: it would grow beyond {max_bytes} bytes");
    let (range, replacement) = match text.find(&quoted) {
        Some(start) => (start..start + quoted.len(), new),
        None => {
            let range = find_lines(&text, &quoted)
                .ok_or_else(|| error!(NotFound, "Could not find exact match for edit:\n{old}"))?;
            let found = text.get(range.clone()).unwrap_or_default();
            let deepest = found.split('\n').map(|line| indentation(line).len()).max().unwrap_or(0);
            if deepest.saturating_mul(new.split('\n').count()) > max_bytes {
                return Err(too_large());
            }
            let replacement = reindent(found, &quoted, &new).ok_or_else(|| {
                error!(InvalidInput, "Cannot tell how to indent the new text. Quote the old text as it is:\n{found}")
            })?;
            (range, replacement)
        }
    };
    Some(splice(stored, range, &replacement)).filter(|edited| edited.len() <= max_bytes).ok_or_else(too_large)
}

pub(super) fn unix_lines(text: &str) -> String {
    text.replace("\r\n", "\n")
}

/// Finds the first lines that equal `old` but for the white space around them.
fn find_lines(text: &str, old: &str) -> Option<Range<usize>> {
    // A substring search in the trimmed lines takes linear time, however repetitive they are.
    let trimmed = |text: &str| text.split('\n').flat_map(|line| ["\n", line.trim()]).chain(["\n"]).collect::<String>();
    let haystack = trimmed(text);
    let first = haystack.split_at(haystack.find(&trimmed(old))?).0.matches('\n').count();
    let offset = |count: usize| text.split('\n').take(count).map(|line| line.len() + 1).sum::<usize>();
    Some(offset(first)..offset(first + old.split('\n').count()) - 1)
}

/// Returns `new` as it must be written in the place of `found`, which was quoted as `old`. Returns `None` if that is unclear.
fn reindent(found: &str, old: &str, new: &str) -> Option<String> {
    let [found, old, new] = [found, old, new].map(|text| text.split('\n').collect::<Vec<_>>());
    let mut meanings = BTreeMap::new();
    for (index, (quoted, actual)) in old.iter().zip(&found).enumerate().rev() {
        let is_blank = quoted.trim().is_empty();
        // A quote often starts in the middle of its first line.
        if !is_blank
            && *meanings.entry(indentation(quoted)).or_insert(indentation(actual)) != indentation(actual)
            && index > 0
        {
            return None;
        }
    }
    let mut result = Vec::new();
    for (index, (line, kept)) in new.iter().zip(unchanged(&old, &new)).enumerate() {
        result.push(match kept {
            Some(kept) => (*found.get(kept)?).to_owned(),
            None if line.trim().is_empty() => String::new(),
            None if index == 0 && indentation(line) == indentation(old.first()?) => {
                [indentation(found.first()?), line.trim_start()].concat()
            }
            None => translate(&meanings, indentation(line))? + line.trim_start(),
        });
    }
    Some(result.join("\n"))
}

/// Returns the indentation that `quoted` stands for. One that the quote lacks needs a shift that all others have in common.
fn translate(meanings: &BTreeMap<&str, &str>, quoted: &str) -> Option<String> {
    if let Some(actual) = meanings.get(quoted) {
        return Some((*actual).to_owned());
    }
    let (sample, meaning) = meanings.first_key_value()?;
    let added = meaning.strip_suffix(sample).unwrap_or_default();
    let removed = sample.strip_suffix(meaning).unwrap_or_default();
    let shift = |indent: &str| Some([added, indent.strip_prefix(removed)?].concat());
    let is_uniform = meanings.iter().all(|(quoted, actual)| shift(quoted).as_deref() == Some(actual));
    shift(quoted).filter(|shifted| is_uniform && !(shifted.contains(' ') && shifted.contains('\t')))
}

/// Returns for each new line the index of the old line that it is an unchanged copy of.
fn unchanged(old: &[&str], new: &[&str]) -> Vec<Option<usize>> {
    let mut input = InternedInput::default();
    input.update_before(old.iter().copied());
    input.update_after(new.iter().copied());
    let diff = Diff::compute(Algorithm::Myers, &input);
    let mut kept = (0..old.len()).filter(|index| !diff.is_removed(*index as u32));
    (0..new.len()).map(|index| if diff.is_added(index as u32) { None } else { kept.next() }).collect()
}

/// Replaces a range of `unix_lines(stored)`. Unchanged lines keep their line ends, and new ones get that of the first line.
fn splice(stored: &str, range: Range<usize>, replacement: &str) -> String {
    let offset = |unix: usize| {
        let returns = stored.match_indices("\r\n").enumerate().take_while(|(before, (at, _))| at - before < unix);
        unix + returns.count()
    };
    let (head, tail) = stored.split_at(offset(range.end));
    let (head, replaced) = head.split_at(offset(range.start));
    let following = stored.split_at(head.len()).1;
    let sample = following.split_once('\n').or(head.rsplit_once('\n'));
    let line_end = if sample.is_some_and(|(line, _)| line.ends_with('\r')) { "\r\n" } else { "\n" };
    let unix = unix_lines(replaced);
    let [as_stored, old, new] =
        [replaced, &unix, replacement].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    let mut result = head.to_owned();
    for (line, kept) in new.iter().zip(unchanged(&old, &new)) {
        match kept.and_then(|kept| as_stored.get(kept)) {
            Some(line) => result.push_str(line),
            None => result.push_str(&line.replace('\n', line_end)),
        }
    }
    result + tail
}

fn indentation(line: &str) -> &str {
    line.split_at(line.len() - line.trim_start().len()).0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(text: &str, old: &str, new: &str) -> Option<String> {
        replace(text, old, new, 1000).ok()
    }

    #[test]
    fn a_block_that_is_quoted_with_other_indentation_keeps_its_structure() {
        let code = "def f():\n    if a:\n        b()  \n    c()\n";
        let edited = edit(code, "if a:\n    b()\nc()", "if a:\n    b()\n    if d:\n        e()\n\nc()");
        assert_eq!(edited.unwrap(), "def f():\n    if a:\n        b()  \n        if d:\n            e()\n\n    c()\n");
        assert_eq!(edit("\ta:\n\t\tb\n", "a:\n  b", "x:\n  y\nz").unwrap(), "\tx:\n\t\ty\n\tz\n");
        assert_eq!(edit("a:\n  b\n", "  a:\n    b", "  a:\n    b:\n      c").unwrap(), "a:\n  b:\n    c\n");
    }

    #[test]
    fn an_edit_whose_indentation_is_unclear_is_refused() {
        assert_eq!(edit("a\n  b\n    c\n", "a\nb\nc", "a\nb\nx"), None);
        assert_eq!(edit("\ta:\n\t\tb\n", "a:\n  b", "a:\n  b:\n    c"), None);
    }

    #[test]
    fn mixed_line_ends_and_a_byte_order_mark_stay() {
        let text = "\u{feff}a\r\nb\nc\r\nd";
        assert_eq!(edit(text, "b", "x\ny").unwrap(), "\u{feff}a\r\nx\ny\nc\r\nd");
        assert_eq!(edit(text, "c", "x\ny").unwrap(), "\u{feff}a\r\nb\nx\r\ny\r\nd");
        assert_eq!(edit(text, "a\nb\nc\nd", "a\nb\nc\nx").unwrap(), "\u{feff}a\r\nb\nc\r\nx");
        assert_eq!(edit(text, "\nd", "").unwrap(), "\u{feff}a\r\nb\nc");
    }

    #[test]
    fn the_result_is_bounded() {
        assert_eq!(edit("a", "a", &"x".repeat(1001)), None);
    }
}
