//! A linearizability checker: searches for an order of the calls that respects their real-time order and explains every
//! result.
//!
//! Each key is checked separately, because linearizability is a local property (Herlihy and Wing, "Linearizability",
//! 1990). The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993) with Lowe's
//! memoisation. Read-only calls are linearized as soon as they fit, which excludes no valid order.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::history::model::{Next, State};
use crate::history::record::{Call, Key, NEVER, Operation};

/// The search gives up after this many steps.
const MAX_STEPS: usize = 3_000_000;

/// A key whose history is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The key.
    pub key: Key,
    /// A description, with the surrounding calls.
    pub why: String,
}

/// Checks a history. Returns the number of keys and the violations.
pub fn check(record: &[Operation]) -> (usize, Vec<Violation>) {
    let mut by_key: BTreeMap<Key, Vec<Operation>> = BTreeMap::new();
    for line in record {
        by_key.entry(line.key).or_default().push(line.clone());
    }
    let count = by_key.len();
    let wrong = by_key.into_iter().filter_map(|(key, lines)| check_key(lines).map(|why| Violation { key, why }));
    (count, wrong.collect())
}

fn check_key(lines: Vec<Operation>) -> Option<String> {
    let mut lines = drop_unobserved_writes(lines);
    lines.sort_by_key(|line| (line.start, line.end));
    Search::new(&lines).run()
}

/// Drops indeterminate writes that no read observed. They could have happened last, or not at all.
fn drop_unobserved_writes(lines: Vec<Operation>) -> Vec<Operation> {
    let mut seen = BTreeSet::new();
    for line in &lines {
        match &line.call {
            Call::Read(value) => drop(seen.insert(*value)),
            Call::ReadLog(values) => seen.extend(values),
            _ => {}
        }
    }
    let keep = |line: &Operation| match line.call {
        Call::Write(value) | Call::Append(value) => line.end != NEVER || seen.contains(&value),
        _ => true,
    };
    lines.into_iter().filter(keep).collect()
}

/// The set of calls that are linearized so far.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Placed(Vec<u64>);

impl Placed {
    fn has(&self, line: usize) -> bool {
        self.0.get(line / 64).is_some_and(|word| word & (1 << (line % 64)) != 0)
    }

    fn add(&mut self, line: usize) {
        if let Some(word) = self.0.get_mut(line / 64) {
            *word |= 1 << (line % 64);
        }
    }
}

struct Search<'a> {
    lines: &'a [Operation],
    tried: HashSet<(Placed, State)>,
    /// The longest linearized prefix so far, with its length.
    furthest: (usize, Option<(Placed, State)>),
    steps: usize,
}

impl<'a> Search<'a> {
    fn new(lines: &'a [Operation]) -> Search<'a> {
        Search { lines, tried: HashSet::new(), furthest: (0, None), steps: 0 }
    }

    /// Returns why no valid order exists, or `None` if one does.
    fn run(mut self) -> Option<String> {
        let first = State::first(self.lines.first()?);
        let mut open = vec![(Placed(vec![0; self.lines.len().div_ceil(64)]), first, 0usize)];
        while let Some((mut placed, mut state, mut from)) = open.pop() {
            self.steps += 1;
            if self.steps > MAX_STEPS {
                return Some(format!("undecided after {MAX_STEPS} steps: {}", self.around()));
            }
            self.settle(&mut placed, &mut state, &mut from);
            if self.is_done(&placed) {
                return None;
            }
            if !self.tried.insert((placed.clone(), state.clone())) {
                continue;
            }
            let count = placed.0.iter().map(|word| word.count_ones() as usize).sum();
            if count >= self.furthest.0 {
                self.furthest = (count, Some((placed.clone(), state.clone())));
            }
            // Push in reverse, so that the earliest call is tried first.
            for number in self.possible(&placed, from).into_iter().rev() {
                let Some(line) = self.lines.get(number) else { continue };
                if let Next::Changed(next) = state.after(line, number) {
                    let mut placed = placed.clone();
                    placed.add(number);
                    open.push((placed, next, from));
                }
            }
        }
        Some(format!("no order of the calls explains the results: {}", self.around()))
    }

    fn is_done(&self, placed: &Placed) -> bool {
        self.lines.iter().enumerate().all(|(number, line)| line.end == NEVER || placed.has(number))
    }

    /// The calls that may come next: those that started before any remaining call ended.
    fn possible(&self, placed: &Placed, from: usize) -> Vec<usize> {
        let mut until = NEVER;
        let mut found = Vec::new();
        for (number, line) in self.lines.iter().enumerate().skip(from) {
            if line.start > until {
                break;
            }
            if !placed.has(number) {
                until = until.min(line.end);
                found.push(number);
            }
        }
        found.retain(|number| self.lines.get(*number).is_some_and(|line| line.start <= until));
        found
    }

    /// Linearizes every read-only call that fits the current state.
    fn settle(&self, placed: &mut Placed, state: &mut State, from: &mut usize) {
        loop {
            while *from < self.lines.len() && placed.has(*from) {
                *from += 1;
            }
            let fits = self
                .possible(placed, *from)
                .into_iter()
                .find(|number| self.lines.get(*number).is_some_and(|line| state.after(line, *number) == Next::Same));
            match fits {
                Some(number) => placed.add(number),
                None => return,
            }
        }
    }

    /// Describes the calls around the furthest point that the search reached.
    fn around(&self) -> String {
        let Some((placed, state)) = &self.furthest.1 else { return "at the very start".to_owned() };
        let stuck = self.possible(placed, 0);
        let centre = stuck.iter().copied().find(|number| self.lines.get(*number).is_some_and(|line| line.end != NEVER));
        let centre = centre.unwrap_or(0);
        let mut text =
            format!("after {} of {} calls the state is {state:?}, and none fits", self.furthest.0, self.lines.len());
        for (number, line) in self.lines.iter().enumerate() {
            let near = number + 14 > centre && number < centre + 10;
            if near || (line.end == NEVER && number < centre) {
                let mark = if stuck.contains(&number) {
                    '>'
                } else if placed.has(number) {
                    ' '
                } else {
                    '-'
                };
                text += &format!("\n        {mark} {line}");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests;
