//! Renders a patch as one table for each file, with line numbers.

use maud::{Html, html};
use nexus_kernel::util::text::Printable;

use super::html::{Tone, line, note};

/// How much of a patch is shown.
pub(crate) const MAX_BYTES: usize = 256 << 10;
const MAX_LINES: usize = 5000;

pub(crate) fn render(patch: &[u8]) -> Html {
    let mut all = patch.get(..MAX_BYTES).unwrap_or(patch).split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let lines: Vec<_> = all.by_ref().take(MAX_LINES).map(line).collect();
    html! {
        @if patch.len() > MAX_BYTES || all.next().is_some() {
            (note(Tone::Warning, "Only the start of this diff is shown. `nexus-fuse diff` prints all of it."))
        }
        // Lines of content have a prefix, so they cannot pass for a header or a comment.
        @for part in lines.chunk_by(|_, next| !next.starts_with("diff --git ") && !next.starts_with("# ")) {
            @if let Some((first, rest)) = part.split_first() {
                @match first.strip_prefix("diff --git ") {
                    Some(names) => (file(names, rest)),
                    None => (note(Tone::Plain, first.trim_start_matches("# "))),
                }
            }
        }
    }
}

fn file(names: &str, lines: &[String]) -> Html {
    let start = lines.iter().position(|line| line.starts_with("@@")).unwrap_or(lines.len());
    let (header, hunks) = lines.split_at(start);
    // Unless the file was renamed, both names have the same length.
    let same = names.get(names.len() / 2 + 1..).unwrap_or(names).replacen("b/", "", 1);
    let name = header.iter().find_map(|line| line.strip_prefix("rename to ")).unwrap_or(&same);
    let count = |sign| hunks.iter().filter(|line| line.starts_with(sign)).count();
    let mut numbers = (0, 0);
    html! {
        details.card.file open {
            summary { code { (unquote(name)) } " " span.badge.good { "+" (count('+')) } " " span.badge.bad { "−" (count('-')) } }
            table.diff {
                @for line in header.iter().filter(|line| !line.starts_with(['-', '+'])).chain(hunks) {
                    (row(line, &mut numbers))
                }
            }
        }
    }
}

/// Undoes git's quoting of a name. Control characters stay escaped.
fn unquote(name: &str) -> String {
    match gix_quote::ansi_c::undo(name.into()) {
        Ok((bytes, _)) => Printable(&bytes).to_string(),
        // The patch was cut in this name.
        Err(_) => name.to_owned(),
    }
}

/// Renders a line, and advances the numbers of the next old and new line.
fn row(line: &str, (old, new): &mut (u64, u64)) -> Html {
    if let Some(ranges) = line.strip_prefix("@@ ") {
        let mut starts = ranges.split(' ').filter_map(|range| range.get(1..)?.split(',').next()?.parse().ok());
        (*old, *new) = starts.next().zip(starts.next()).unwrap_or_default();
    }
    let take = |number: &mut u64| std::mem::replace(number, *number + 1).to_string();
    let (class, old, new) = match line.chars().next() {
        Some('+') => ("added", String::new(), take(new)),
        Some('-') => ("deleted", take(old), String::new()),
        Some(' ') => ("context", take(old), take(new)),
        _ => ("meta", String::new(), String::new()),
    };
    html! { tr.(class) { td { (old) } td { (new) } td { (line) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_shown_without_the_quoting_of_git() {
        for (quoted, shown) in
            [("a b", "a b"), (r#""caf\303\251 \"a\\b\"""#, r#"café "a\b""#), (r#""\t\r\377""#, r"\t\r\xff")]
        {
            assert_eq!(unquote(quoted), shown);
        }
    }
}
