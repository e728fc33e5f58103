//! Aligns two texts: decides which of their lines are unchanged.
//!
//! Where lines repeat, many alignments are valid, and a merge puts an edit wherever the alignment says. To have git's
//! result, it needs git's alignment, which is a histogram diff: find the common run of lines whose rarest line is the
//! rarest, preferring long runs, and go on to its left and to its right. With `A x B x` as the old text and
//! `N x A x B x` as the new, the run is `A x B x`, and `N x` is inserted.
//!
//! The histogram diff of `imara-diff` differs from that. It first matches the common start and end of the texts, which
//! pairs the body of a new section with that of an old one. So the crate supplies only Myers's algorithm.

use std::collections::HashMap;
use std::ops::Range;

use imara_diff::{Diff, Interner, Token};

/// A line that occurs more often in a region does not start a run. A region without other common lines is left to Myers.
const MAX_OCCURRENCES: usize = 64;
/// The most lines that a histogram diff scans, since it is quadratic at worst. What remains is left to Myers.
const MAX_SCANNED_LINES: usize = 20_000_000;

/// How to align.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    /// As `git merge` does.
    Histogram,
    /// As diff(1) does, with few edits.
    Myers,
}

/// Numbers the lines of texts, so that equal lines have equal numbers.
pub(super) fn tokens<const N: usize>(texts: [&[&[u8]]; N]) -> [Vec<Token>; N] {
    let mut interner = Interner::new(texts.first().map_or(0, |text| text.len()));
    texts.map(|text| text.iter().map(|line| interner.intern(*line)).collect())
}

/// Returns the positions of the unchanged lines in `old` and in `new`, in order.
pub(super) fn common_lines(algorithm: Algorithm, old: &[Token], new: &[Token]) -> Vec<(usize, usize)> {
    let whole = Region { old: 0..old.len(), new: 0..new.len() };
    let mut old = Text { lines: old, changed: vec![true; old.len()] };
    let mut new = Text { lines: new, changed: vec![true; new.len()] };
    match algorithm {
        Algorithm::Histogram => histogram(&mut old, &mut new, whole),
        Algorithm::Myers => myers(&mut old, &mut new, &whole),
    }
    old.slide_groups(&new);
    new.slide_groups(&old);
    old.unchanged().zip(new.unchanged()).collect()
}

/// Lines of both texts.
struct Region {
    old: Range<usize>,
    new: Range<usize>,
}

fn histogram(old: &mut Text<'_>, new: &mut Text<'_>, whole: Region) {
    let mut pending = vec![whole];
    let mut scanned = 0;
    while let Some(region) = pending.pop() {
        if region.old.is_empty() || region.new.is_empty() {
            continue;
        }
        scanned += region.old.len() + region.new.len();
        let search = match scanned <= MAX_SCANNED_LINES {
            true => best_run(old.part(&region.old), new.part(&region.new)),
            false => Search::TooRepetitive,
        };
        match search {
            Search::NothingInCommon => {}
            Search::TooRepetitive => myers(old, new, &region),
            Search::Found(run) => {
                let in_old = region.old.start + run.old.start..region.old.start + run.old.end;
                let in_new = region.new.start + run.new.start..region.new.start + run.new.end;
                pending.push(Region { old: in_old.end..region.old.end, new: in_new.end..region.new.end });
                pending.push(Region { old: region.old.start..in_old.start, new: region.new.start..in_new.start });
                in_old.for_each(|line| old.set_changed(line, false));
                in_new.for_each(|line| new.set_changed(line, false));
            }
        }
    }
}

/// The result of [`best_run`].
enum Search {
    Found(Region),
    NothingInCommon,
    TooRepetitive,
}

/// Finds the run of common lines at which a histogram diff splits two texts.
fn best_run(old: &[Token], new: &[Token]) -> Search {
    let mut positions: HashMap<Token, Vec<usize>> = HashMap::new();
    old.iter().enumerate().for_each(|(at, line)| positions.entry(*line).or_default().push(at));
    let mut best = Region { old: 0..0, new: 0..0 };
    let mut best_occurrences = MAX_OCCURRENCES + 1;
    let mut has_common_line = false;
    let mut at = 0;
    while let Some(line) = new.get(at) {
        let mut next = at + 1;
        let in_old = positions.get(line).map_or(&[][..], Vec::as_slice);
        has_common_line |= !in_old.is_empty();
        let starts = if in_old.len() <= best_occurrences { in_old } else { &[] };
        let mut covered = 0;
        for &start in starts {
            if start < covered {
                continue;
            }
            let run = run_through(old, start, new, at);
            let counts = old.get(run.old.clone()).into_iter().flatten().filter_map(|line| positions.get(line));
            let occurrences = counts.map(Vec::len).min().unwrap_or(usize::MAX);
            covered = run.old.end;
            next = next.max(run.new.end);
            if run.old.len() > best.old.len().max(1) || occurrences < best_occurrences {
                best = run;
                best_occurrences = occurrences;
            }
        }
        at = next;
    }
    match has_common_line {
        false => Search::NothingInCommon,
        true if best_occurrences > MAX_OCCURRENCES => Search::TooRepetitive,
        true => Search::Found(best),
    }
}

/// Extends a pair of equal lines in both directions.
fn run_through(old: &[Token], in_old: usize, new: &[Token], in_new: usize) -> Region {
    let (old_before, old_after) = old.split_at(in_old);
    let (new_before, new_after) = new.split_at(in_new);
    let before = old_before.iter().rev().zip(new_before.iter().rev()).take_while(|(a, b)| a == b).count();
    let after = old_after.iter().zip(new_after).take_while(|(a, b)| a == b).count();
    Region { old: in_old - before..in_old + after, new: in_new - before..in_new + after }
}

fn myers(old: &mut Text<'_>, new: &mut Text<'_>, region: &Region) {
    let mut diff = Diff::default();
    // The number of tokens matters only to the crate's histogram diff.
    diff.compute_with(imara_diff::Algorithm::Myers, old.part(&region.old), new.part(&region.new), 0);
    region.old.clone().zip(0..).for_each(|(line, at)| old.set_changed(line, diff.is_removed(at)));
    region.new.clone().zip(0..).for_each(|(line, at)| new.set_changed(line, diff.is_added(at)));
}

/// One text of an alignment. Each unchanged line has a *group* of changed lines before it and one after it, which may be
/// empty. Both texts have the same number of groups.
struct Text<'a> {
    lines: &'a [Token],
    changed: Vec<bool>,
}

impl<'a> Text<'a> {
    fn part(&self, range: &Range<usize>) -> &'a [Token] {
        self.lines.get(range.clone()).unwrap_or_default()
    }

    fn unchanged(&self) -> impl Iterator<Item = usize> {
        (0..self.lines.len()).filter(|line| !self.is_changed(*line))
    }

    fn is_changed(&self, line: usize) -> bool {
        self.changed.get(line) == Some(&true)
    }

    fn set_changed(&mut self, line: usize, is_changed: bool) {
        if let Some(changed) = self.changed.get_mut(line) {
            *changed = is_changed;
        }
    }

    /// Returns the group that has, or ends or starts at, this position.
    fn group_at(&self, at: usize) -> Range<usize> {
        let before = (0..at).rev().take_while(|line| self.is_changed(*line)).count();
        let after = (at..self.lines.len()).take_while(|line| self.is_changed(*line)).count();
        at - before..at + after
    }

    /// Gives each group that could be in several places the one that git gives it: joined with its neighbours, and then
    /// opposite a group of `other` or else as far down as possible.
    fn slide_groups(&mut self, other: &Text<'_>) {
        let mut group = self.group_at(0);
        let mut opposite = other.group_at(0);
        loop {
            if !group.is_empty() {
                self.slide(&mut group, other, &mut opposite);
            }
            if group.end >= self.lines.len() {
                return;
            }
            group = self.group_at(group.end + 1);
            opposite = other.group_at(opposite.end + 1);
        }
    }

    fn slide(&mut self, group: &mut Range<usize>, other: &Text<'_>, opposite: &mut Range<usize>) {
        let can_face_a_change = loop {
            let len = group.len();
            while self.slide_up(group) {
                *opposite = other.group_at(opposite.start.saturating_sub(1));
            }
            let mut has_faced_a_change = opposite.start < opposite.end;
            while self.slide_down(group) {
                *opposite = other.group_at(opposite.end + 1);
                has_faced_a_change |= opposite.start < opposite.end;
            }
            // A group that has absorbed another may slide further.
            if group.len() == len {
                break has_faced_a_change;
            }
        };
        while can_face_a_change && opposite.start == opposite.end && self.slide_up(group) {
            *opposite = other.group_at(opposite.start.saturating_sub(1));
        }
    }

    fn slide_up(&mut self, group: &mut Range<usize>) -> bool {
        if group.start == 0 || self.lines.get(group.start - 1) != self.lines.get(group.end - 1) {
            return false;
        }
        group.start -= 1;
        group.end -= 1;
        self.set_changed(group.start, true);
        self.set_changed(group.end, false);
        while group.start > 0 && self.is_changed(group.start - 1) {
            group.start -= 1;
        }
        true
    }

    fn slide_down(&mut self, group: &mut Range<usize>) -> bool {
        if self.lines.get(group.start) != self.lines.get(group.end) {
            return false;
        }
        self.set_changed(group.start, false);
        self.set_changed(group.end, true);
        group.start += 1;
        while self.is_changed(group.end) {
            group.end += 1;
        }
        true
    }
}
