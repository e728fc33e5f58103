//! Properties of undo on random changes by an agent and the owner.

use std::path::Path;

use nexus_kernel::Timestamp;

use super::generated::{assert_consistent, scramble, scramble_in};
use super::undo::Run;
use super::*;

#[test]
fn undoing_a_lone_agent_gives_the_original_and_can_be_taken_back() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for seed in few_seeds(8) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let dir = fixture.dir(&format!("seed{seed}"), "");
            let base = scramble_in(kind, &dir, &mut rng, 25);
            let (expected, run) = (dir.describe(false), fixture.start_run(dir));
            let history = format!("seed {seed}: {base}\nagent: {}", scramble_in(kind, &run.agent, &mut rng, 20));
            let changed = run.owner.describe(false);
            assert_eq!(run.undo(false).kept, "", "{history}");
            assert_eq!(run.owner.describe(false), expected, "{history}");
            assert_eq!(run.undo(true).restored, "", "again, {history}");
            if changed != expected {
                run.take_back();
                assert_eq!(run.owner.describe(false), changed, "taken back, {history}");
            }
        }
        fixture.assert_consistent();
    });
}

#[test]
fn an_undo_never_takes_a_word_that_the_owner_has_written() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for seed in few_seeds(6) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let dir = fixture.dir(&format!("seed{seed}"), "");
            let mut history = format!("seed {seed}: {}", scramble_in(kind, &dir, &mut rng, 30));
            let run = fixture.start_run(dir);
            let words = ["<first>", "<second>", "<third>"];
            for word in words {
                history += &format!("\nagent: {}", scramble_in(kind, &run.agent, &mut rng, 4));
                run.change_hands();
                history += &format!(
                    "\nowner: {}{}",
                    scramble_in(kind, &run.owner, &mut rng, 1),
                    edit(&run.owner, &mut rng, word)
                );
            }
            let before = run.owner.show();
            let report = run.undo(false);
            run.undo(false);
            let after = run.owner.show();
            // A version that finds its old place taken is reported, and stays among the saved ones.
            let is_safe = |word: &&str| {
                after.contains(*word) || !before.contains(*word) || !report.kept.is_empty() && kind == Kind::Volume
            };
            assert!(words.iter().all(is_safe), "{history}\n{report:?}\n{before}\n{after}");
        }
    });
}

#[test]
fn a_file_that_cannot_move_back_stays_on_top_of_the_one_that_it_replaced() {
    for kind in [Kind::Live, Kind::Frozen] {
        for moves in ["swap a b", "mv a b", "swap a b; swap b c"] {
            let fixture = Site::new(kind);
            let run = fixture.start_run(fixture.dir("top", "a=first,; b=second,; c=third,"));
            run.agent.run(moves);
            run.change_hands();
            run.owner.run("save a=owner,");
            let before = run.owner.show();
            run.undo(false);
            assert_eq!(run.owner.show(), before, "{moves}");
        }
    }
}

#[test]
fn a_directory_that_comes_back_file_by_file_leaves_nothing_on_record() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let run = fixture.start_run(fixture.dir("top", "d/f=1,"));
        let expected = run.owner.describe(false);
        run.agent.run("save d/f=2,; mv d e; rm e");
        run.undo(false);
        assert_eq!(run.owner.describe(false), expected);
    });
}

#[test]
fn an_edit_follows_a_file_back_through_a_deleted_directory() {
    let fixture = Site::new(Kind::Live);
    let run = fixture.start_run(fixture.dir("top", "d/f=1,2,"));
    run.agent.run("mv d e; mv e/f g; rm e");
    run.change_hands();
    run.owner.run("g=1,2,owner,");
    run.undo(false);
    assert_eq!(run.owner.show(), "d/f=1,2,owner,");
}

/// What an undo must preserve or restore of a file. A directory has no time here.
#[derive(Clone, PartialEq, Debug)]
struct State {
    kind: FileKind,
    mode: u32,
    xattr: Option<Vec<u8>>,
    content: String,
    mtime: Option<Timestamp>,
}

struct File {
    id: FileId,
    parent: FileId,
    state: State,
}

fn files(dir: &Dir) -> BTreeMap<String, File> {
    let describe = |(path, Attr { node, inode }): (String, Attr)| {
        let content = match inode.kind {
            FileKind::Regular => lossy(&dir.read(&path)),
            FileKind::Symlink => lossy(&dir.fs.readlink(node).unwrap()),
            _ => String::new(),
        };
        let xattr = dir.fs.getxattr(node, b"user.k").ok().map(|value| value.to_vec());
        let state = State {
            kind: inode.kind,
            mode: inode.mode,
            xattr,
            content,
            mtime: (!inode.is_dir()).then_some(inode.mtime),
        };
        let parent = dir.parent(&path).unwrap().0;
        (path, File { id: node, parent, state })
    };
    dir.walk().into_iter().map(describe).collect()
}

/// Appends a word to a random file, in place or through a new inode as `sed -i` does.
fn edit(dir: &Dir<impl nexus_kernel::FileSystem + ?Sized>, rng: &mut fastrand::Rng, word: &str) -> String {
    let regular: Vec<_> = dir.walk().into_iter().filter(|(_, attr)| attr.inode.kind == FileKind::Regular).collect();
    let Some((path, _)) = rng.choice(regular) else { return String::new() };
    let (text, written) = (lossy(&dir.read(&path)) + word, if rng.bool() { word } else { &path });
    dir.write(written, text.as_bytes()).unwrap();
    dir.rename(written, &path, RenameMode::Replace).unwrap();
    format!("edit {path} through {written}; ")
}

#[test]
fn an_undo_restores_the_agents_files_and_keeps_the_owners() {
    let (fixture, mut restored) = (Fixture::new(), 0);
    for seed in seeds(80) {
        let (mut rng, top) = (fastrand::Rng::with_seed(seed), format!("seed{seed}"));
        let dir = fixture.dir(&top, "");
        let mut history = format!("{top}: {}", scramble(&dir, &mut rng, 30));
        let (saved, run) = (files(&dir), Run::start(&fixture, dir));
        for round in 0..3 {
            let agent = edit(&run.agent, &mut rng, &format!("<agent{round}>")) + &scramble(&run.agent, &mut rng, 4);
            let owner = match rng.bool() {
                true => edit(&run.owner, &mut rng, &format!("<owner{round}>")),
                false => scramble(&run.owner, &mut rng, 1),
            };
            history += &format!("\nagent: {agent}\nowner: {owner}");
        }
        let (before, (_, others)) = (files(&run.owner), run.touched());
        let (report, after) = (run.undo(false), files(&run.owner));
        history += &format!("\n{report:?}\n{}", run.owner.show());
        let is_owners = |file: &File| others.inodes.contains(&file.id.ino());
        let name = |path: &str| path.rsplit('/').next().unwrap().to_owned();

        for (path, file) in before.iter().filter(|(_, file)| is_owners(file) || file.state.content.contains("<owner")) {
            let is_same = |(new_path, new): (&String, &File)| {
                // A file that takes over another's path gets the current time, so that make notices.
                let is_touched = new_path != path && before.contains_key(new_path);
                let mtime = if is_touched { file.state.mtime } else { new.state.mtime };
                let state = State { mtime, ..new.state.clone() };
                (new.id, new.parent, name(new_path), &state) == (file.id, file.parent, name(path), &file.state)
            };
            assert!(after.iter().any(is_same), "the owner's {path} has changed: {history}");
        }
        let kept: Vec<_> = report.kept.iter().map(|path| path.strip_prefix(format!("/{top}")).unwrap()).collect();
        let kept_ids: Vec<_> =
            kept.iter().filter_map(|path| after.get(path.to_str().unwrap())).map(|file| file.id).collect();
        for (path, file) in &saved {
            let line =
                || Path::new(path).ancestors().filter_map(|path| Some((path, saved.get(path.to_str().unwrap())?)));
            if is_owners(file) && !before.values().any(|live| live.id == file.id) {
                let is_back = after.get(path).is_some_and(|new| file.state.mtime.is_some() && new.state == file.state);
                assert!(!is_back, "the owner's deletion of {path} was reverted: {history}");
            }
            if !line().any(|(path, file)| is_owners(file) || kept.contains(&path) || kept_ids.contains(&file.id)) {
                let found = after.get(path).map(|new| State { mtime: file.state.mtime, ..new.state.clone() });
                assert_eq!(found.as_ref(), Some(&file.state), "{path}: {history}");
                restored += usize::from(before.get(path).is_none_or(|live| live.state != file.state));
            }
        }
        for (path, file) in after.iter().filter(|(_, file)| file.state.content.contains("<agent")) {
            assert!(is_owners(file) || kept_ids.contains(&file.id), "the agent's {path} is not reported: {history}");
        }
    }
    assert!(restored > seeds(80).count(), "only {restored} files were restored");
    assert_consistent(&fixture);
}
