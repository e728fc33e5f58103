//! Plays days from seeds, on which an owner, an agent and a colleague share a repository, and undoes the agent's steps.
//!
//! A file has a few *slots*: lines that lie so far apart that they merge without a conflict. An edit puts a new line in one.

use std::collections::BTreeSet;
use std::ops::Range;

use fastrand::Rng;
use nexus_kernel::Timestamp;
use nexus_kernel::model::FileKind;

use super::*;
use crate::rules::FileStat;
use crate::rules::attributes::Attributes;
use crate::rules::git::checkouts::{Committed, Update};
use crate::rules::git::moves::{AddedEntries, Ancestry, Move, Moves};

const SEEDS: u64 = 10_000;
const SOURCES: usize = 3;
const SLOTS: usize = 4;
/// The index of the generated file, which follows the sources.
const OUTPUT: usize = SOURCES;

#[derive(Clone, PartialEq, Debug)]
struct Text(Vec<u8>);

impl Version for Text {
    fn stat(&self) -> FileStat {
        FileStat { kind: FileKind::Regular, size_bytes: self.0.len() as u64, mtime: Timestamp::default() }
    }

    fn attributes(&self) -> Attributes {
        Attributes { mode: 0o644, uid: 0, gid: 0, xattrs: Default::default() }
    }

    fn has_same_content(&self, other: &Text) -> bool {
        self == other
    }

    fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        (self.0.len() as u64 <= max_bytes).then(|| self.0.clone())
    }

    fn with_attributes(&self, _: Attributes) -> Text {
        self.clone()
    }

    fn with_bytes(&self, bytes: Vec<u8>) -> Text {
        Text(bytes)
    }
}

type Slots = Vec<String>;
type Tree = Vec<Slots>;

fn text(slots: &Slots) -> Text {
    Text(slots.iter().enumerate().flat_map(|(at, line)| format!("{line}\n-{at}a\n-{at}b\n").into_bytes()).collect())
}

fn slots(text: &Text) -> Slots {
    String::from_utf8_lossy(&text.0).lines().filter(|line| !line.starts_with('-')).map(str::to_owned).collect()
}

fn id(commit: usize) -> String {
    format!("{commit:040}")
}

fn number(id: &str) -> usize {
    id.parse().unwrap()
}

/// Lines are numbered in the order in which they were written.
fn serial(line: &str) -> usize {
    number(line.rsplit(' ').next().unwrap())
}

struct Commit {
    tree: Tree,
    parents: Vec<usize>,
}

/// One change of one slot.
struct Touch {
    file: usize,
    slot: usize,
    /// The agent's step, or `None` for the owner.
    step: Option<usize>,
    is_checkout: bool,
}

impl Touch {
    fn is_written_in(&self, prompts: &Range<usize>) -> bool {
        !self.is_checkout && self.step.is_some_and(|step| prompts.contains(&step))
    }
}

struct Day {
    random: Rng,
    commits: Vec<Commit>,
    /// The commits of the two local branches, and of the colleague's.
    branches: [usize; 2],
    upstream: usize,
    branch: usize,
    files: Tree,
    /// The entries of the reflog, each with the agent's step that has made it.
    log: Vec<(String, Option<usize>)>,
    /// The steps of each file, oldest first. Their `point` is the number of the prompt.
    steps: Vec<Vec<Step<Text>>>,
    touches: Vec<Touch>,
    prompt: usize,
    lines: usize,
    story: Vec<String>,
}

impl Ancestry for Day {
    fn parents_of(&self, commit: &str) -> Vec<String> {
        self.commits[number(commit)].parents.iter().copied().map(id).collect()
    }

    fn is_fast_forward(&self, old: &str, new: &str) -> bool {
        self.history(number(new)).contains(&number(old))
    }
}

/// What an undo would do.
struct Plan {
    head: usize,
    outcomes: Vec<Outcome<Text>>,
}

impl Day {
    fn new(seed: u64) -> Day {
        let file = |file| (0..SLOTS).map(|slot| format!("owner {file}.{slot} 0")).collect();
        let files: Tree = (0..=SOURCES).map(file).collect();
        Day {
            random: Rng::with_seed(seed),
            commits: vec![Commit { tree: files[..SOURCES].to_vec(), parents: Vec::new() }],
            branches: [0, 0],
            upstream: 0,
            branch: 0,
            files,
            log: Vec::new(),
            steps: vec![Vec::new(); SOURCES + 1],
            touches: Vec::new(),
            prompt: 0,
            lines: 0,
            story: vec![format!("seed {seed}")],
        }
    }

    fn head(&self) -> usize {
        self.branches[self.branch]
    }

    fn history(&self, commit: usize) -> BTreeSet<usize> {
        self.commits[commit].parents.iter().flat_map(|parent| self.history(*parent)).chain([commit]).collect()
    }

    fn add_commit(&mut self, tree: Tree, parents: Vec<usize>) -> usize {
        self.commits.push(Commit { tree, parents });
        self.commits.len() - 1
    }

    fn edited(&mut self, mut tree: Tree, author: &str) -> Tree {
        self.lines += 1;
        let (file, slot) = (self.random.usize(..SOURCES), self.random.usize(..SLOTS));
        tree[file][slot] = format!("{author} {}", self.lines);
        self.story.push(format!("{} in {file}.{slot}", tree[file][slot]));
        tree
    }

    /// Changes the working files. The agent's writes within one prompt are one step, unless somebody writes between them.
    fn write(&mut self, files: Tree, step: Option<usize>, is_checkout: bool) {
        for (file, new) in files.into_iter().enumerate() {
            let old = std::mem::replace(&mut self.files[file], new.clone());
            let last_writer = self.touches.iter().rfind(|touch| touch.file == file).and_then(|touch| touch.step);
            let changed = (0..SLOTS).filter(|slot| old[*slot] != new[*slot]);
            self.touches.extend(changed.map(|slot| Touch { file, slot, step, is_checkout }));
            let Some(prompt) = step.filter(|_| old != new) else { continue };
            match self.steps[file].last_mut().filter(|_| last_writer == step) {
                Some(last) => last.base = Some(text(&new)),
                None => {
                    let step = Step::new(Some(text(&new)), Some(text(&old)));
                    self.steps[file].push(Step { point: prompt as u32, ..step });
                }
            }
        }
    }

    fn log_move(&mut self, old: usize, new: usize, message: &str, step: Option<usize>) {
        let time = self.log.len();
        self.log.push((format!("{} {} Name <address> {time} +0000\t{message}\n", id(old), id(new)), step));
        self.story.push(format!("{message} from {old} to {new} in step {step:?}"));
    }

    /// Like git, refuses to replace a file that has uncommitted edits.
    fn check_out(&mut self, commit: usize, branch: usize, message: &str, step: Option<usize>) {
        let old = self.head();
        let mut files = self.files.clone();
        for (file, (found, new)) in self.commits[old].tree.iter().zip(&self.commits[commit].tree).enumerate() {
            if found != new && std::mem::replace(&mut files[file], new.clone()) != *found {
                return;
            }
        }
        self.write(files, step, true);
        self.log_move(old, commit, message, step);
        self.branch = branch;
        self.branches[branch] = commit;
    }

    /// Does nothing if the merge would conflict.
    fn pull(&mut self, step: Option<usize>) {
        let (ours, theirs) = (self.head(), self.upstream);
        let base = *self.history(ours).intersection(&self.history(theirs)).max().unwrap();
        if base == theirs {
            return;
        }
        let mut merged = self.commits[ours].tree.clone();
        for (file, slot) in (0..SOURCES).flat_map(|file| (0..SLOTS).map(move |slot| (file, slot))) {
            let [old, new] = [base, theirs].map(|commit| &self.commits[commit].tree[file][slot]);
            if old != new && std::mem::replace(&mut merged[file][slot], new.clone()) != *old {
                return;
            }
        }
        let commit = if base == ours { theirs } else { self.add_commit(merged, vec![ours, theirs]) };
        self.check_out(commit, self.branch, "pull: Merge", step);
    }

    fn act(&mut self) {
        let step = (self.random.usize(..3) > 0).then_some(self.prompt);
        match self.random.usize(..10) {
            0 | 1 => {
                let files = self.edited(self.files.clone(), if step.is_some() { "agent" } else { "owner" });
                self.write(files, step, false);
            }
            2 => {
                self.lines += 1;
                let mut files = self.files.clone();
                files[OUTPUT][self.random.usize(..SLOTS)] = format!("built {}", self.lines);
                self.write(files, step, false);
            }
            3 | 4 => {
                let old = self.head();
                self.branches[self.branch] = self.add_commit(self.files[..SOURCES].to_vec(), vec![old]);
                self.log_move(old, self.head(), "commit: work", step);
            }
            5 | 6 => {
                let tree = self.edited(self.commits[self.upstream].tree.clone(), "colleague");
                self.upstream = self.add_commit(tree, vec![self.upstream]);
                self.pull(step);
            }
            7 => self.check_out(self.branches[1 - self.branch], 1 - self.branch, "checkout: moving", step),
            _ => {
                self.prompt += 1;
                self.story.push(format!("prompt {}", self.prompt));
            }
        }
    }

    fn updates(&self, moves: &[Move], file: usize) -> Vec<Update> {
        let at = |commit: &str| Committed::File(text(&self.commits[number(commit)].tree[file]).0);
        let mut updates = Vec::new();
        for one in moves.iter().filter(|one| one.is_checkout && at(&one.old) != at(&one.new)) {
            let parent = |commit: &String| self.parents_of(commit).into_iter().next();
            let earlier = std::iter::successors(parent(&one.old), parent).map(|commit| at(&commit)).collect();
            updates.push(Update {
                before: at(&one.old),
                after: at(&one.new),
                earlier,
                point: one.point,
                is_certain: true,
                indexed: None,
            });
        }
        updates
    }

    /// Plans as the back ends do: `HEAD` goes back until it meets a move of others, and the checkouts stay after all if one
    /// of their files conflicts.
    fn plan(&self, prompts: &Range<usize>, are_pinned: bool) -> Plan {
        let log: String = self.log.iter().map(|(line, _)| line.as_str()).collect();
        let mut entries = AddedEntries::default();
        for (line, step) in &self.log {
            if let Some(prompt) = step.filter(|prompt| prompts.contains(prompt)) {
                entries.add(b"", line.as_bytes(), prompt as u32);
            }
        }
        let moves = Moves::read(log.as_bytes(), &entries, &id(self.head()), self);
        let going = moves.list.iter().rev().take_while(|one| one.is_own && !(are_pinned && one.can_be_pinned()));
        let head = going.last().map_or(self.head(), |first| number(&first.old));
        let [staying, going] = moves.split(&id(head), are_pinned);
        let mut outcomes = Vec::new();
        for (file, all) in self.steps.iter().enumerate() {
            let mut steps =
                Vec::from_iter(all.iter().rev().filter(|step| prompts.contains(&(step.point as usize))).cloned());
            let now = Some(text(&self.files[file]));
            if file == OUTPUT {
                outcomes.push(carry_generated(now, &steps));
                continue;
            }
            keep_updates(&mut steps, &self.updates(staying, file));
            let outcome = carry(now, &steps, Policy::default());
            if outcome.is_blocked() && !are_pinned && !self.updates(going, file).is_empty() {
                return self.plan(prompts, true);
            }
            outcomes.push(outcome);
        }
        Plan { head, outcomes }
    }

    /// Whether a slot that the agent has written in one of the prompts has been changed since by anything else.
    fn has_written_conflict(&self, file: usize, prompts: &Range<usize>) -> bool {
        let is_written = |touch: &&Touch| touch.is_written_in(prompts);
        (0..SLOTS).any(|slot| {
            let touches = self.touches.iter().filter(|touch| (touch.file, touch.slot) == (file, slot));
            touches.skip_while(|touch| !is_written(touch)).any(|touch| !is_written(&touch))
        })
    }

    /// Returns whether the undo is refused.
    fn check_undo(&self, prompts: Range<usize>) -> bool {
        let Plan { head, outcomes } = self.plan(&prompts, false);
        let story = format!("{}\nundo of {prompts:?} to commit {head}", self.story.join("\n"));
        let is_rewind = prompts.end > self.prompt;
        for (file, outcome) in outcomes.iter().enumerate().take(SOURCES) {
            let (before, after) = (&self.files[file], slots(outcome.result.as_ref().unwrap()));
            for (slot, line) in before.iter().enumerate().filter(|(slot, line)| after[*slot] != **line) {
                // Another person's line goes only with the commit that has it, or for a later edit that a switch has put aside.
                let has = |commit: usize| self.commits[commit].tree[file][slot] == *line;
                let goes_with_commit = has(self.head()) && (!has(head) || serial(&after[slot]) > serial(line));
                assert!(line.starts_with("agent") || goes_with_commit, "{story}\n{line:?} is lost: {after:?}");
            }
            for slot in (0..SLOTS).filter(|_| !outcome.is_blocked()) {
                let last = self.touches.iter().rfind(|touch| (touch.file, touch.slot) == (file, slot));
                let is_due = last.is_some_and(|touch| touch.is_written_in(&prompts));
                assert!(!is_due || after[slot] != before[slot], "{story}\n{:?} stays", before[slot]);
            }
            if is_rewind && outcome.is_blocked() {
                assert!(self.has_written_conflict(file, &prompts), "{story}\nfile {file} is refused without a reason");
            }
            let redo = carry(
                outcome.result.clone(),
                &[Step::new(outcome.result.clone(), outcome.now.clone())],
                Policy::default(),
            );
            assert_eq!(redo.result, outcome.now, "{story}");
        }
        let output = &outcomes[OUTPUT];
        let is_a_build = |step: &Step<Text>| step.target == output.result;
        assert!(!output.is_change() || self.steps[OUTPUT].iter().any(is_a_build), "{story}\nthe output was merged");
        outcomes.iter().take(SOURCES).any(Outcome::is_blocked)
    }
}

#[test]
fn no_line_of_others_is_lost_and_only_written_conflicts_refuse_a_rewind() {
    let mut refused = 0;
    for seed in 0..SEEDS {
        let mut day = Day::new(seed);
        for _ in 0..day.random.usize(1..20) {
            day.act();
        }
        let first = day.random.usize(..=day.prompt);
        day.check_undo(first..first + 1);
        refused += u64::from(day.check_undo(first..usize::MAX));
    }
    assert!((1..SEEDS / 10).contains(&refused), "{refused} rewinds were refused");
}

#[test]
fn a_redo_keeps_what_the_owner_has_written_since_the_undo() {
    for seed in 0..SEEDS {
        let mut day = Day::new(seed);
        for _ in 0..10 {
            day.act();
        }
        let undos = day.plan(&(0..usize::MAX), false).outcomes;
        let undone = undos.iter().map(|outcome| slots(outcome.result.as_ref().unwrap())).collect();
        let edited = day.edited(undone, "later");
        for (undo, now) in undos.into_iter().zip(edited).take(SOURCES) {
            let redo = carry(Some(text(&now)), &[Step::new(undo.result, undo.now.clone())], Policy::default());
            let pairs = now.iter().zip(slots(&undo.now.unwrap()));
            let merged = pairs.map(|(now, old)| if now.starts_with("later") { now.clone() } else { old }).collect();
            let expected = if redo.is_blocked() { now } else { merged };
            assert_eq!(slots(&redo.result.unwrap()), expected, "seed {seed}");
        }
    }
}

#[test]
fn secrets_and_databases_are_never_generated() {
    for path in ["dist/app.js", "src/__pycache__/a.pyc", "log/test.log", "logs/app.log.1", "lib/a.o", "nohup.out"] {
        assert!(has_generated_name(path.as_bytes()), "{path}");
    }
    for path in
        [".env", "dist/.env.local", "build/server.key", "build/app.db", "build/app.db-wal", "data/one", "log/a.c"]
    {
        assert!(!has_generated_name(path.as_bytes()), "{path}");
    }
}
