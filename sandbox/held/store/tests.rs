//! The undo of steps, on a list and a real directory. Each letter of a text stands for a line of the file `f`.

use nexus_hostfs::{Span, Tree};
use nexus_kernel::{Clock, Error, SystemClock};

use super::*;
use crate::change::{Content, Edit, Original, Version};

const ACTION: Action<'static> =
    Action { open: &|_| Err(Error::NotSupported), force: false, dry_run: false, undo_id: None };

struct Fixture {
    held: Arc<HeldStore>,
    project: tempfile::TempDir,
    data: tempfile::TempDir,
    steps: u32,
}

fn lines(text: &str) -> String {
    text.chars().flat_map(|letter| [letter, '\n']).collect()
}

impl Fixture {
    fn new(steps: &[&str]) -> Fixture {
        let data = tempfile::tempdir().unwrap();
        let mut fixture =
            Fixture { held: HeldStore::new(data.path()), project: tempfile::tempdir().unwrap(), data, steps: 0 };
        let top = nexus_services::RawPath(fixture.project.path().canonicalize().unwrap());
        let origin = Origin { run: 1, directory: top.clone(), top, ..Origin::default() };
        let mut store = fixture.held.lock().unwrap();
        store.create(&store.blobs(1).dir).unwrap();
        store.save(Record { origin, ..Record::default() }).unwrap();
        drop(store);
        fixture.write("abcdefg");
        for text in steps {
            fixture.step(text);
        }
        fixture
    }

    fn write(&self, text: &str) {
        fs::write(self.project.path().join("f"), lines(text)).unwrap();
    }

    fn real(&self) -> String {
        fs::read_to_string(self.project.path().join("f")).unwrap().replace('\n', "")
    }

    fn step(&mut self, text: &str) {
        let mut store = self.held.lock().unwrap();
        let blobs = store.blobs(1);
        let record = store.records.get_mut(&1).unwrap();
        let tree = Tree::open(&record.origin.top.0, None).unwrap();
        let real = crate::path_fs::serve(tree, &self.data.path().join(SCRATCH)).unwrap();
        let base = PathFs::new(real, nexus_kernel::FileId::ROOT).version(b"f", Some(&blobs)).unwrap();
        let content = Content::File(blobs.add_bytes(lines(text).as_bytes()).unwrap());
        let edit = Edit::File { new: Some(Version { content, ..base.clone().unwrap() }), base };
        let change =
            Change { path: raw(b"f"), edit, original: Original::Plain, state: State::Held, listed: SystemClock.now() };
        record.add_point(self.steps);
        record.update(change.between(change.old_side(), change.new_side()).as_slice());
        self.steps += 1;
    }

    /// Returns the real file afterwards.
    fn accept(&self) -> String {
        let all = Selection { which: Which::Pending(&|_| true), paths: &[], is_allowed: &|_, _| true };
        self.held.accept(&all, ACTION).unwrap();
        self.real()
    }

    /// Returns whether there was no conflict.
    fn undo_span(&self, span: Span) -> bool {
        self.held
            .undo(1, span, &[], Action { undo_id: Some(1), ..ACTION })
            .unwrap()
            .iter()
            .all(|outcome| outcome.obstacle.is_none())
    }

    fn undo(&self, step: u32) -> bool {
        self.undo_span(Span { since: step - 1, until: Some(if step == self.steps { u32::MAX } else { step }) })
    }
}

#[test]
fn steps_of_a_held_file_are_undone_in_any_order() {
    let run = Fixture::new(&["Abcdefg", "AbcDefg", "AbcDefG"]);
    assert!(run.undo(1) && run.undo(3));
    assert_eq!(run.real(), "abcdefg");
    assert_eq!(run.accept(), "abcDefg");
}

#[test]
fn an_accepted_file_keeps_other_steps_and_the_owners_edits() {
    let run = Fixture::new(&["Abcdefg", "AbcdefG"]);
    run.accept();
    run.write("AbcXefG");
    assert!(run.undo(2));
    assert_eq!(run.real(), "AbcXefg");
    run.held.redo(1, 1, ACTION).unwrap();
    assert_eq!(run.real(), "AbcXefG");
    assert!(run.undo_span(Span::since(0)));
    assert_eq!(run.real(), "abcXefg");
}

#[test]
fn a_step_leaves_both_the_accepted_and_the_held_version() {
    let mut run = Fixture::new(&["Abcdefg"]);
    run.accept();
    run.step("AbcdefG");
    assert!(run.undo(1));
    assert_eq!(run.real(), "abcdefg");
    assert_eq!(run.accept(), "abcdefG");
}

#[test]
fn a_conflict_changes_nothing_and_several_steps_go_together() {
    let run = Fixture::new(&["1bcdefg", "2bcdefg", "3bcdefg", "4bcdefg"]);
    run.accept();
    assert!(!run.undo(2));
    assert_eq!(run.real(), "4bcdefg");
    assert!(run.undo(4) && run.undo_span(Span { since: 1, until: Some(u32::MAX) }));
    assert_eq!(run.real(), "1bcdefg");
}

#[test]
fn a_change_that_a_step_took_back_is_held_again() {
    let run = Fixture::new(&["Abcdefg", "abcdefg"]);
    assert!(run.undo(2));
    assert_eq!(run.real(), "abcdefg");
    assert_eq!(run.accept(), "Abcdefg");
}
