//! Compares merges with `git merge`, and passes patches to `git apply`.

use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use super::directory_moves::{DirectoryMoves, Locations};
use super::*;

/// What git records of a tree: each file's mode and content, by path.
type Files = BTreeMap<String, (u32, String)>;

const PLAIN: u32 = 0o100_644;
const EXECUTABLE: u32 = 0o100_755;
const SYMLINK: u32 = 0o120_000;

fn git_mode(mode: u32) -> u32 {
    if mode & 0o100 == 0 { PLAIN } else { EXECUTABLE }
}

fn files_of(dir: &AnyDir) -> Files {
    let file = |(path, Attr { node, inode })| match inode.kind {
        FileKind::Regular => Some((path, (git_mode(inode.mode), lossy(&dir.read_file(node, 0, inode.size))))),
        FileKind::Symlink => Some((path, (SYMLINK, dir.link_target(node)))),
        _ => None,
    };
    dir.walk().into_iter().filter_map(file).collect()
}

/// A git repository in a temporary directory, without the user's configuration.
struct Repository(tempfile::TempDir);

impl Repository {
    fn new() -> Repository {
        let repository = Repository(tempfile::tempdir().unwrap());
        repository.must("init --quiet --template=", b"");
        repository
    }

    fn git(&self, arguments: &str, input: &[u8]) -> Output {
        let mut git = Command::new("git");
        git.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("GIT_CONFIG_NOSYSTEM", "1");
        for setting in ["user.name=test", "user.email=test@localhost", "core.fsync=none", "maintenance.auto=false"] {
            git.args(["-c", setting]);
        }
        git.args(arguments.split(' ')).current_dir(self.0.path());
        let mut child = git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    fn must(&self, arguments: &str, input: &[u8]) {
        let output = self.git(arguments, input);
        assert!(output.status.success(), "git {arguments}: {}\n{}", lossy(&output.stderr), lossy(input));
    }

    /// Makes the work tree hold exactly these files.
    fn fill(&self, files: &Files) {
        for entry in fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().path()) {
            if !entry.ends_with(".git") {
                fs::remove_file(&entry).or_else(|_| fs::remove_dir_all(&entry)).unwrap();
            }
        }
        for (path, (mode, text)) in files {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            if *mode == SYMLINK {
                std::os::unix::fs::symlink(text, path).unwrap();
            } else {
                fs::write(&path, text).unwrap();
                fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o777)).unwrap();
            }
        }
    }

    fn work_tree(&self) -> Files {
        let (mut files, mut pending) = (Files::new(), vec![self.0.path().to_owned()]);
        while let Some(path) = pending.pop() {
            let metadata = path.symlink_metadata().unwrap();
            let name = lossy(path.strip_prefix(self.0.path()).map(Path::as_os_str).unwrap().as_bytes());
            if metadata.is_symlink() {
                files.insert(name, (SYMLINK, lossy(path.read_link().unwrap().as_os_str().as_bytes())));
            } else if metadata.is_file() {
                files.insert(name, (git_mode(metadata.permissions().mode()), lossy(&fs::read(path).unwrap())));
            } else if name != ".git" {
                pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            }
        }
        files
    }

    /// Commits each base, ours and theirs as the branches `baseN`, `oursN` and `theirsN`.
    fn import<'a>(&self, histories: impl Iterator<Item = &'a [Files; 3]>) {
        let mut stream = String::new();
        for (number, sides) in histories.enumerate() {
            for (side, files) in ["base", "ours", "theirs"].into_iter().zip(sides) {
                stream += &format!("commit refs/heads/{side}{number}\ncommitter t <t@localhost> 0 +0000\n");
                stream += &format!("data {}\n{side}\n", side.len());
                if side != "base" {
                    stream += &format!("from refs/heads/base{number}\ndeleteall\n");
                }
                for (path, (mode, text)) in files {
                    stream += &format!("M {mode:o} inline {path}\ndata {}\n{text}\n", text.len());
                }
            }
        }
        self.must("fast-import --quiet", stream.as_bytes());
    }

    fn merge(&self, number: usize) -> Option<Files> {
        self.must(&format!("checkout --quiet --force ours{number}"), b"");
        let merged = self.git(&format!("merge --quiet --no-edit theirs{number}"), b"");
        assert!(matches!(merged.status.code(), Some(0 | 1)), "{}", lossy(&merged.stderr));
        merged.status.success().then(|| self.work_tree())
    }

    /// Whether a path of `new` leads through a symbolic link of `old` that loops or is renamed. git then refuses even its own
    /// patch.
    fn is_blocked_by_symlink(&self, old: &Files, new: &Files) -> bool {
        self.fill(old);
        new.keys().any(|path| {
            let mut above = path.match_indices('/').filter_map(|(end, _)| old.get(&path[..end]));
            above.any(|file| file.0 == SYMLINK && new.values().any(|other| other == file))
                || rustix::fs::lstat(self.0.path().join(path)).err() == Some(rustix::io::Errno::LOOP)
        })
    }

    /// Applies a diff to `old`, and returns the result.
    fn apply(&self, old: &Files, diff: &Compared) -> Files {
        let patch = &diff.binary_patch;
        self.fill(old);
        if !patch.is_empty() {
            self.must("apply", patch);
        }
        self.work_tree()
    }
}

/// Returns lines like those of source code: mostly distinct, with some that repeat and so make diffs ambiguous.
fn new_lines(rng: &mut fastrand::Rng, count: std::ops::Range<usize>) -> Vec<String> {
    let count = rng.usize(count);
    let line = |_| match rng.u8(..6) {
        0 => "\n".to_owned(),
        1 => "}\n".to_owned(),
        _ => format!("line_{}\n", rng.u32(..)),
    };
    (0..count).map(line).collect()
}

fn edit_text(text: &str, rng: &mut fastrand::Rng) -> String {
    let mut lines: Vec<String> = text.split_inclusive('\n').map(str::to_owned).collect();
    for _ in 0..rng.u8(1..3) {
        let start = rng.usize(..=lines.len());
        let end = lines.len().min(start + rng.usize(..3));
        lines.splice(start..end, new_lines(rng, 0..3));
    }
    lines.concat()
}

/// Makes one change of the kind that programmers make, and describes it.
fn change(dir: &AnyDir, locations: &mut Locations, rng: &mut fastrand::Rng) -> String {
    let (dirs, files): (Vec<_>, Vec<_>) = dir.walk().into_iter().partition(|(_, attr)| attr.inode.is_dir());
    let some_dir = rng.choice(&dirs).map_or("none", |(path, _)| path);
    let parent = rng.choice(&dirs).filter(|_| rng.bool()).map(|(path, _)| format!("{path}/")).unwrap_or_default();
    let new = format!("{parent}n{}", rng.u8(..30));
    let old = rng.choice(&files).map(|(path, _)| path.as_str());
    let command = match (rng.u8(..20), old) {
        (0..8, Some(old)) => format!("{old}={}", edit_text(&lossy(&dir.read(old)), rng)),
        (8..11, Some(old)) => format!("save {old}={}", edit_text(&lossy(&dir.read(old)), rng)),
        (11..13, Some(old)) => format!("mv {old} {new}"),
        (13, Some(old)) => format!("rm {old}"),
        (14, Some(old)) => format!("chmod 755 {old}"),
        (15, _) => format!("mv {some_dir} {new}"),
        (16, _) if rng.bool() => format!("rm {some_dir}"),
        (17, _) => format!("{new}/file={}", new_lines(rng, 5..20).concat()),
        _ => format!("{new}={}", new_lines(rng, 5..20).concat()),
    };
    let command = command.replace('\n', ",");
    let outcome = dir.try_run(&command);
    if outcome.is_ok() {
        locations.record(&command);
    }
    format!("{} {outcome:?}; ", command.split('=').next().unwrap())
}

/// Turns git's result into the one that Nexus must have: a path that only one side has follows its directories.
fn follow_directories(by_git: Files, [_, ours, theirs]: &[Files; 3], moves: &DirectoryMoves) -> Files {
    let mut expected = Files::new();
    for (path, file) in by_git {
        let merged_path = match (ours.contains_key(&path), theirs.contains_key(&path)) {
            (true, false) => moves.merged_path(Side::Ours, &path).unwrap(),
            (false, true) => moves.merged_path(Side::Theirs, &path).unwrap(),
            _ => path.clone(),
        };
        assert_eq!(expected.insert(merged_path, file), None, "{path} collides with another file");
    }
    expected
}

/// A merge that Nexus has made, for git to repeat.
struct GeneratedMerge {
    sides: [Files; 3],
    moves: DirectoryMoves,
    /// The result, unless there were conflicts.
    merged: Option<Files>,
    /// The seed and the commands so far.
    case: String,
}

#[test]
fn a_merge_has_the_result_of_git_merge_wherever_both_succeed() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let mut merges = Vec::new();
        for seed in seeds(25) {
            let (mut rng, name) = (fastrand::Rng::with_seed(seed), format!("seed{seed}"));
            let dir = fixture.dir(&name, "");
            for path in ["a", "b", "src/c", "src/d", "src/sub/e", "doc/f"] {
                dir.write(path, new_lines(&mut rng, 20..50).concat().as_bytes()).unwrap();
            }
            let branch = fixture.branch(&dir, &name);
            let mut case = name.clone();
            let mut moves = DirectoryMoves::new(&branch);
            for _ in 0..if kind.has("Live branches") { 1 } else { 3 } {
                let base = files_of(&branch);
                let mut play = |side, locations: &mut Locations| {
                    ((0..3).map(|_| change(side, locations, &mut rng)).collect::<String>(), files_of(side))
                };
                // A live branch would see our changes.
                let early = kind.has("Live branches").then(|| play(&branch, &mut moves.theirs));
                let (ours, our_files) = play(&dir, &mut moves.ours);
                let (theirs, their_files) = early.unwrap_or_else(|| play(&branch, &mut moves.theirs));
                let sides = [base, our_files, their_files];
                let options = MergeOptions { prefer: Some(Side::Theirs), ..Default::default() };
                let report = fixture.try_merge(&name, &options).unwrap();
                case += &format!("\nours: {ours}\ntheirs: {theirs}");
                assert_eq!(report.conflicts, [], "{case}");
                let merged = report.resolved.is_empty().then(|| files_of(&dir));
                let remaining = moves.after_merge(&dir, &branch);
                merges.push(GeneratedMerge { sides, moves, merged, case: case.clone() });
                moves = remaining;
            }
        }
        let repository = Repository::new();
        repository.import(merges.iter().map(|merge| &merge.sides));
        let (mut both, mut only_git) = (0, 0);
        for (number, GeneratedMerge { sides, moves, merged, case }) in merges.iter().enumerate() {
            match (merged, repository.merge(number)) {
                (Some(merged), Some(by_git)) => {
                    assert_eq!(*merged, follow_directories(by_git, sides, moves), "{case}");
                    both += 1;
                }
                (None, Some(_)) => only_git += 1,
                (_, None) => {}
            }
        }
        let counts = format!("of {} merges, both made {both} and only git made {only_git}", merges.len());
        println!("{counts}");
        assert!(both * 3 > merges.len() && only_git * 5 < both, "{counts}");
    });
}

#[test]
fn their_edit_follows_a_file_that_we_moved_into_a_directory_that_they_renamed() {
    everywhere(|kind| {
        for (ours, path) in [("mv a d/a", "e/a"), ("mkdir d/new; mv a d/new/a", "e/new/a")] {
            let fixture = Site::new(kind);
            let (dir, _branch) = fixture.fork("a=1,2,3; d/b=4", "", "a=1,2,3,edited; mv d e");
            dir.run(ours);
            fixture.merge(default());
            let expected = fixture.dir("expected", &format!("{path}=1,2,3,edited; e/b=4"));
            assert_eq!(files_of(&dir), files_of(&expected), "{ours}");
        }
    });
}

#[test]
fn entries_follow_a_moved_directory_where_git_leaves_them_behind() {
    // The base, a command for each side, and the paths that git and Nexus end up with.
    let cases = [
        ["d/a=1", "mv d e", "d/new/b=2", "d/new/b e/a", "e/a e/new/b"],
        ["d/a=1; s/b=2", "mv d e", "mv s d/s", "d/s/b e/a", "e/a e/s/b"],
        ["a=1; mkdir d", "mv d e", "d/b=2", "a d/b", "a e/b"],
    ];
    let paths = |files: &Files| files.keys().map(String::as_str).collect::<Vec<_>>().join(" ");
    everywhere(|kind| {
        for [base, one, other, in_git, in_nexus] in cases {
            for (ours, theirs) in [(one, other), (other, one)] {
                let fixture = Site::new(kind);
                let original = fixture.dir("original", base);
                let mut moves = DirectoryMoves::new(&original);
                moves.ours.record(ours);
                moves.theirs.record(theirs);
                let (dir, branch) = fixture.fork(base, "", theirs);
                // A live branch would see our change.
                let their_files = files_of(&branch);
                dir.run(ours);
                let sides = [files_of(&original), files_of(&dir), their_files];
                let repository = Repository::new();
                repository.import([&sides].into_iter());
                let by_git = repository.merge(0).unwrap();
                fixture.merge(default());
                let merged = files_of(&dir);
                assert_eq!([paths(&by_git), paths(&merged)], [in_git, in_nexus], "{ours} | {theirs}");
                assert_eq!(follow_directories(by_git, &sides, &moves), merged, "{ours} | {theirs}");
            }
        }
    });
}

#[test]
fn text_merges_as_in_git_even_where_lines_repeat() {
    let mut rng = fastrand::Rng::with_seed(0);
    let mut history = |_| {
        let base = new_lines(&mut rng, 5..25).concat();
        [base.clone(), edit_text(&base, &mut rng), edit_text(&base, &mut rng)]
    };
    let texts: Vec<_> = seeds(400).map(&mut history).collect();
    let merged = texts.iter().filter_map(|sides| {
        let [base, ours, theirs] = sides.each_ref().map(String::as_bytes);
        Some((sides, lossy(&nexus_history::merge_text(base, ours, theirs)?)))
    });
    // One merge of many files is much quicker than many merges. A file that conflicts in git gets markers, and so differs.
    let merged: BTreeMap<_, _> = merged.enumerate().map(|(number, case)| (number.to_string(), case)).collect();
    let side = |side: usize| merged.iter().map(|(name, case)| (name.clone(), (PLAIN, case.0[side].clone()))).collect();
    let repository = Repository::new();
    repository.import([&[side(0), side(1), side(2)]].into_iter());
    repository.merge(0);
    let expected = repository.work_tree();
    assert!(expected.len() * 3 > texts.len(), "both merged only {} of {}", expected.len(), texts.len());
    for (name, (_, text)) in expected {
        assert_eq!(merged[&name].1, text, "{:?}", merged[&name].0);
    }
}

#[test]
fn git_apply_accepts_a_patch_of_every_kind_of_change() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let base = "a=1,2; b=1,; gone=1,; empty=; emptied=1,; d/x=1,; d/s/y=2,; d/bin=\0; symlink a l; symlink a m; f=1,; k/z=3,; r=9,; b1=\0a; b2=\0bb; b3=text; b4=\0cccccccc,1,2,";
        let theirs = "a=1,2,; b=1; rm gone; rm empty; blank=; emptied=; mv d e; e/x=2,; rm l; symlink b l; rm m; m=1,; \
                  rm f; f/n=4,; rm k; k=5,; chmod 755 b; mv r q/r; chmod 755 q/r; \
                  b1=text,; rm b2; symlink a b2; b3=\0; mv b4 b5; b5=\0cccccccc,1,3,; chmod 755 b5";
        let dir = fixture.dir("top", base);
        let odd_names = ["with space", "tab\there", "new\nline", "quo\"te\\", "ünï", "sp ace\"d", " edge "];
        odd_names.iter().for_each(|name| dir.write(name, b"a\r\nb\r\n").unwrap());
        let branch = fixture.branch(&dir, "b");
        branch.run(theirs);
        for name in odd_names {
            branch.write(name, b"a\r\nc\r\n").unwrap();
            branch.write(&format!("new/{name}"), b"").unwrap();
        }
        branch.rename("with space", "other place", RenameMode::Replace).unwrap();
        assert_eq!(Repository::new().apply(&files_of(&dir), &fixture.diff("b", default())), files_of(&branch));
    });
}

#[test]
fn what_a_patch_cannot_express_does_not_stop_git_apply() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let theirs = "a=; bin=\0\0; mkfifo pipe; rm d; d=text,; rm f; f/x=1,; .git/x=1,; new=\0\0\0; z=2,";
        let (dir, _branch) = fixture.fork("bin=\0; mkfifo d/pipe; f=\0old; z=1,", "", theirs);
        let diff = fixture.diff("b", all());
        let applied = Repository::new().apply(&files_of(&dir), &diff);
        dir.run("a=; bin=\0\0; rm f; f/x=1,; new=\0\0\0; z=2,");
        assert_eq!(applied, files_of(&dir));
        assert_eq!(diff.omitted, [".git/x", "d", "d/pipe", "pipe"].map(PathBuf::from));
    });
}

#[test]
fn git_apply_reproduces_random_changes() {
    everywhere(|kind| {
        let (fixture, repository) = (Site::new(kind), Repository::new());
        for seed in seeds(25) {
            let (mut rng, name) = (fastrand::Rng::with_seed(seed), format!("seed{seed}"));
            let dir = fixture.dir(&name, "");
            let base = generated::scramble_in(kind, &dir, &mut rng, 30);
            let old = files_of(&dir);
            let run = fixture.start_run(dir.at(""));
            let changes = generated::scramble_in(kind, &run.agent, &mut rng, 10);
            let new = files_of(&dir);
            if !repository.is_blocked_by_symlink(&old, &new) {
                assert_eq!(repository.apply(&old, &run.diff(default())), new, "{base}\n{changes}");
            }
        }
    });
}
