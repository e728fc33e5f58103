//! Takes entries out of a reflog, and puts them back. The reflog of `refs/stash` is the list of stashes.

use std::collections::HashSet;

/// One line: `OLD NEW NAME <ADDRESS> TIME ZONE<tab>MESSAGE`.
#[derive(Clone, Copy)]
pub struct Line<'a>(&'a [u8]);

impl<'a> Line<'a> {
    /// What identifies the entry. The old id does not: git rewrites it when it drops the entry before.
    pub(super) fn key(self) -> &'a [u8] {
        self.0.splitn(2, |byte| *byte == b' ').nth(1).unwrap_or(self.0)
    }

    /// Appends the entry on a line of its own, also after one that was cut short.
    fn append_to(self, log: &mut Vec<u8>) {
        if log.last().is_some_and(|byte| *byte != b'\n') {
            log.push(b'\n');
        }
        log.extend_from_slice(self.0);
    }

    pub fn old_id(self) -> String {
        self.0.split(|byte| *byte == b' ').next().unwrap_or_default().escape_ascii().to_string()
    }

    pub fn new_id(self) -> String {
        Line(self.key()).old_id()
    }

    /// Whether it records a commit that was made here, and not fetched.
    pub(crate) fn is_new_commit(self) -> bool {
        let is_rebased = self.message().windows(8).any(|words| words == b"(finish)");
        let is_merged = self.message().windows(10).any(|words| words == b"Merge made");
        let commands = [&b"commit"[..], b"cherry-pick", b"revert", b"am:"];
        is_rebased || is_merged || commands.iter().any(|command| self.message().starts_with(command))
    }

    /// When the entry was made, in seconds since 1970.
    pub(super) fn time_sec(self) -> Option<i64> {
        let head = self.0.split(|byte| *byte == b'\t').next()?;
        std::str::from_utf8(head.trim_ascii().rsplit(|byte| *byte == b' ').nth(1)?).ok()?.parse().ok()
    }

    pub(super) fn message(self) -> &'a [u8] {
        self.0.splitn(2, |byte| *byte == b'\t').nth(1).unwrap_or_default()
    }
}

pub fn lines(log: &[u8]) -> impl DoubleEndedIterator<Item = Line<'_>> {
    log.split_inclusive(|byte| *byte == b'\n').map(Line)
}

fn keys(log: &[u8]) -> HashSet<&[u8]> {
    lines(log).map(Line::key).collect()
}

/// Returns the entries that were added between `before` and `after`.
pub(super) fn added<'a>(before: &'a [u8], after: &'a [u8]) -> impl Iterator<Item = Line<'a>> {
    // A log is mostly appended to, and then may repeat an entry within one second.
    let appended = after.strip_prefix(before);
    let known = if appended.is_some() { HashSet::new() } else { keys(before) };
    lines(appended.unwrap_or(after)).filter(move |line| !known.contains(line.key()))
}

/// Returns `log` without the entries that were added between `before` and `after`.
pub fn without_added(log: &[u8], before: &[u8], after: &[u8]) -> Vec<u8> {
    let added = &keys(after) - &keys(before);
    lines(log).filter(|line| !added.contains(line.key())).flat_map(|line| line.0).copied().collect()
}

/// Returns `log` with the entries that were dropped between `before` and `after`, each in its old place.
pub fn with_dropped(log: &[u8], before: &[u8], after: &[u8]) -> Vec<u8> {
    let present = keys(log);
    let survivors = keys(after);
    let mut rest = lines(log);
    let mut merged = Vec::new();
    for old in lines(before) {
        if present.contains(old.key()) {
            for line in rest.by_ref() {
                line.append_to(&mut merged);
                if line.key() == old.key() {
                    break;
                }
            }
        } else if !survivors.contains(old.key()) {
            old.append_to(&mut merged);
        }
    }
    for line in rest {
        line.append_to(&mut merged);
    }
    merged
}

/// Returns `log` without the entries that `now` lacks and whose commits are gone. Git takes those for damage.
pub fn without_pruned(log: &[u8], now: &[u8], is_gone: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let present = keys(now);
    let is_valid =
        |line: &Line<'_>| present.contains(line.key()) || !line.0.split(|byte| *byte == b' ').take(2).any(&is_gone);
    lines(log).filter(is_valid).flat_map(|line| line.0).copied().collect()
}

/// Returns the ids that the entries set, oldest first.
pub fn new_ids(log: &[u8]) -> impl Iterator<Item = &[u8]> {
    lines(log).filter_map(|line| line.key().split(|byte| *byte == b' ').next())
}

/// Returns the id that the newest entry set.
pub fn newest_id(log: &[u8]) -> Option<&[u8]> {
    new_ids(log).last()
}

/// Returns whether a ref has moved between `before` and `after`, and only by new commits on top of its old one.
pub fn has_only_commits(before: &[u8], after: &[u8]) -> bool {
    let is_commit =
        |line: Line<'_>| [&b"commit: "[..], b"commit (merge): "].iter().any(|word| line.message().starts_with(word));
    after.strip_prefix(before).is_some_and(|added| !added.is_empty() && lines(added).all(is_commit))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose entries set these ids in turn.
    fn log(ids: &str) -> Vec<u8> {
        let olds = "0".chars().chain(ids.chars());
        olds.zip(ids.chars())
            .flat_map(|(old, new)| format!("{old} {new} A <a> 1 +0000\tcommit: {new}\n").into_bytes())
            .collect()
    }

    fn ids(log: &[u8]) -> String {
        lines(log).map(|line| char::from(line.key()[0])).collect()
    }

    #[test]
    fn dropped_entries_return_to_their_places_and_added_ones_go() {
        // Somebody dropped b and d and added x. Somebody else then dropped a and added y.
        let before = log("abcd");
        let after = log("acx");
        let now = log("cxy");
        let merged = without_added(&with_dropped(&now, &before, &after), &before, &after);
        assert_eq!(ids(&merged), "bcdy");
        assert_eq!(newest_id(&merged), Some(&b"y"[..]));
    }

    #[test]
    fn only_plain_commits_keep_the_old_commit_reachable() {
        assert!(has_only_commits(&log("a"), &log("abc")));
        assert!(!has_only_commits(&log("a"), &log("a")));
        assert!(!has_only_commits(&log("a"), &[&log("a")[..], b"a b A <a> 1 +0000\tcommit (amend): b\n"].concat()));
    }
}
