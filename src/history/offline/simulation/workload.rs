//! [`Workload`]: random scripts, on few names so that members collide.

use fastrand::Rng;
use nexus_kernel::model::FileKind;

use super::tree::{Tree, UNREADABLE, is_within, join, split, unit_stem};

const NAMES: [&str; 4] = ["f", "g.txt", "d", "e"];
/// The length of a token with its end.
const TOKEN_BYTES: usize = 4;

pub(crate) struct Workload {
    pub rng: Rng,
    tokens: usize,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Workload {
        Workload { rng: Rng::with_seed(seed), tokens: 0 }
    }

    /// Returns tokens that no file has had.
    fn fresh(&mut self, count: usize, is_binary: bool) -> String {
        self.tokens += count;
        let end = if is_binary { '.' } else { ',' };
        (self.tokens - count..self.tokens).map(|number| format!("{number:03}{end}")).collect()
    }

    /// Returns a path outside all units.
    fn pick<'a>(&mut self, tree: &'a Tree, kind: Option<FileKind>) -> Option<&'a str> {
        let fitting = tree.0.iter().filter(|(_, file)| kind.is_none_or(|kind| kind == file.kind));
        let paths = fitting.filter(|(path, file)| file.data != UNREADABLE && unit_stem(path).is_none());
        self.rng.choice(paths.map(|(path, _)| path.as_str()).collect::<Vec<_>>())
    }

    /// Returns one operation, as the scripts that may commit separately.
    pub(super) fn next(&mut self, tree: &Tree) -> Vec<String> {
        loop {
            if let Some(scripts) = self.attempt(tree) {
                return scripts;
            }
        }
    }

    fn attempt(&mut self, tree: &Tree) -> Option<Vec<String>> {
        let dir = self.pick(tree, Some(FileKind::Directory)).filter(|_| self.rng.bool()).unwrap_or("");
        let target = join(dir, self.rng.choice(NAMES)?);
        let free = Some(&target).filter(|path| !tree.0.contains_key(*path));
        let script = match self.rng.u8(..24) {
            0..3 => {
                let is_binary = self.rng.u8(..3) == 0;
                format!("put {} {}", free?, self.fresh(4, is_binary))
            }
            3..6 => format!("mkdir {}", free?),
            6 => format!("symlink {} {}", free?, self.fresh(1, false)),
            7 => format!("ln {} {}", self.pick(tree, Some(FileKind::Regular))?, free?),
            8 | 9 => format!("rm {}", self.pick(tree, None)?),
            10..14 => {
                let from = self.pick(tree, None)?;
                let moved = &tree.0[from];
                let replaced = tree.0.get(&target);
                let is_refused = replaced.is_some_and(|replaced| {
                    replaced.ino == moved.ino || [replaced.kind, moved.kind].contains(&FileKind::Directory)
                });
                (!is_refused && !is_within(&target, from)).then(|| format!("mv {from} {target}"))?
            }
            14 => {
                let path = self.pick(tree, None).filter(|path| tree.0[*path].kind != FileKind::Symlink)?;
                format!("chmod {path} {}", self.rng.choice(["700", "750"])?)
            }
            15 | 16 => self.transaction(tree, dir),
            _ => return self.edit(tree),
        };
        Some(vec![script])
    }

    fn edit(&mut self, tree: &Tree) -> Option<Vec<String>> {
        let path = self.pick(tree, Some(FileKind::Regular))?;
        let mut data = tree.0[path].data.clone();
        let at = self.rng.usize(..=data.len() / TOKEN_BYTES) * TOKEN_BYTES;
        let token = self.fresh(1, data.contains('.'));
        data.replace_range(at..data.len().min(at + TOKEN_BYTES), &token);
        let temporary = join(split(path).0, &format!("tmp{}", self.tokens));
        let backup = format!("{path}~");
        Some(match self.rng.u8(..7) {
            0 => vec![format!("cut {path} {at}")],
            1 | 2 => vec![format!("put {temporary} {data}"), format!("mv {temporary} {path}")],
            3 if !tree.0.contains_key(&backup) => vec![format!("mv {path} {backup}"), format!("put {path} {data}")],
            _ => vec![format!("write {path} {at} {token}")],
        })
    }

    /// Changes some of the files of a unit, or creates or removes it.
    fn transaction(&mut self, tree: &Tree, dir: &str) -> String {
        let git = join(dir, ".git");
        let mut script = Vec::new();
        let files = if self.rng.bool() {
            if !tree.0.contains_key(&git) {
                script.push(format!("mkdir {git}; mkdir {git}/refs"));
            } else if self.rng.u8(..8) == 0 {
                return format!("rm {git}");
            }
            let is_whole = !script.is_empty() || tree.0.contains_key(&join(&git, "refs"));
            ["HEAD", "index", "refs/main"][..if is_whole { 3 } else { 2 }].iter().map(|name| join(&git, name)).collect()
        } else {
            vec![join(dir, "app.db"), join(dir, "app.db-wal")]
        };
        for (number, path) in files.iter().enumerate() {
            match (tree.0.contains_key(path), self.rng.u8(..4)) {
                (true, 0) if number > 0 => script.push(format!("rm {path}")),
                (true, 1) | (false, 0 | 1) => script.push(format!("put {path} {}", self.fresh(1, true))),
                (false, _) if number == 0 => script.push(format!("put {path} {}", self.fresh(1, true))),
                _ => {}
            }
        }
        script.join("; ")
    }
}
