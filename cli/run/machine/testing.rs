//! A machine in memory, for tests of plans.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use nexus_errors::CodedResult;
use nexus_sandbox::Resolved;
use rustix::fs::FileType;

use super::{Entry, GitSetting, Host, Machine, Stat};

pub(crate) const HOME: &str = "/home/me";
/// A volume is mounted here. It is another device than the rest.
pub(crate) const VOLUME: &str = "/mnt/nexus";

struct Node {
    kind: FileType,
    content: String,
}

struct MemoryHost(BTreeMap<PathBuf, Node>);

/// A machine of an ordinary user who is in `~/app`. Each file is `DIR/`, `FILE`, `FILE: CONTENT`, `LINK -> TARGET` or
/// `SOCKET=`, and has its parents.
pub(crate) fn machine(files: &[&str]) -> Machine {
    let mut nodes = BTreeMap::new();
    for line in ["~/app/", "/mnt/nexus/app/", "/usr/bin/"].iter().chain(files) {
        let line = line.replace('~', HOME);
        let (path, kind, content) = if let Some((path, target)) = line.split_once(" -> ") {
            (path, FileType::Symlink, target)
        } else if let Some((path, content)) = line.split_once(": ") {
            (path, FileType::RegularFile, content)
        } else if let Some(path) = line.strip_suffix('=') {
            (path, FileType::Socket, "")
        } else if let Some(path) = line.strip_suffix('/') {
            (path, FileType::Directory, "")
        } else {
            (line.as_str(), FileType::RegularFile, "")
        };
        for dir in Path::new(path).ancestors().skip(1) {
            nodes.insert(dir.to_owned(), Node { kind: FileType::Directory, content: String::new() });
        }
        nodes.insert(path.into(), Node { kind, content: content.to_owned() });
    }
    let env = [("HOME", HOME), ("PATH", "/usr/bin"), ("SHELL", "zsh"), ("API_KEY", "k"), ("API_URL", "u")];
    Machine {
        host: Box::new(MemoryHost(nodes)),
        env: env.map(|(name, value)| (name.into(), value.into())).into(),
        current_dir: Some(Path::new(HOME).join("app")),
        home: Some(HOME.into()),
        program: None,
        is_root: false,
        has_landlock: true,
        mount_points: vec![VOLUME.into()],
        planned_dirs: Vec::new(),
    }
}

impl MemoryHost {
    fn follow(&self, path: &Path, resolved: &mut Resolved) -> io::Result<()> {
        for part in path.components() {
            if part == Component::ParentDir {
                resolved.path.pop();
                continue;
            }
            let next = resolved.path.join(part);
            let node = self.0.get(&next).ok_or(io::ErrorKind::NotFound)?;
            if node.kind == FileType::Symlink {
                resolved.links.push((next, node.content.clone().into()));
                self.follow(node.content.as_ref(), resolved)?;
            } else {
                resolved.path = next;
            }
        }
        Ok(())
    }

    fn node(&self, path: &Path) -> Option<&Node> {
        self.0.get(&self.resolve(path).ok()?.path)
    }
}

impl Host for MemoryHost {
    fn resolve(&self, path: &Path) -> io::Result<Resolved> {
        let mut resolved = Resolved { path: "/".into(), links: Vec::new() };
        self.follow(path, &mut resolved)?;
        Ok(resolved)
    }

    fn stat(&self, path: &Path) -> Option<Stat> {
        let Node { kind, content } = self.node(path)?;
        let device = u64::from(self.is_in_volume(path));
        Some(Stat { kind: *kind, uid: 1000, mode: 0o755, device, size_bytes: content.len() as u64 })
    }

    fn read(&self, path: &Path) -> Option<Vec<u8>> {
        self.node(path).filter(|node| node.kind == FileType::RegularFile).map(|node| node.content.clone().into_bytes())
    }

    fn list(&self, dir: &Path, max: usize) -> Vec<Entry> {
        let children = self.0.iter().filter(|(path, _)| path.parent() == Some(dir));
        children.take(max).map(|(path, node)| Entry { path: path.clone(), kind: node.kind }).collect()
    }

    fn may_write(&self, path: &Path) -> bool {
        path.starts_with(HOME) || path.starts_with(VOLUME)
    }

    fn expand(&self, typed: &Path) -> CodedResult<PathBuf> {
        Ok(match typed.strip_prefix("~") {
            Ok(rest) => Path::new(HOME).iter().chain(rest).collect(),
            Err(_) => typed.to_owned(),
        })
    }

    fn is_in_volume(&self, path: &Path) -> bool {
        path.starts_with(VOLUME)
    }

    fn ignores_case(&self, _: &Path) -> bool {
        false
    }

    fn sockets(&self) -> Vec<PathBuf> {
        self.0.iter().filter(|(_, node)| node.kind == FileType::Socket).map(|(path, _)| path.clone()).collect()
    }

    fn git_paths(&self) -> Vec<PathBuf> {
        vec![Path::new(HOME).join(".gitconfig")]
    }

    /// `~/.gitconfig` has a `KEY=VALUE` on each line.
    fn git_settings(&self, _git: &Path, _dir: &Path) -> Option<Vec<GitSetting>> {
        let file = Path::new(HOME).join(".gitconfig");
        let mut settings = Vec::new();
        for line in self.node(&file).map_or("", |node| &node.content).lines() {
            let (key, value) = line.split_once('=')?;
            settings.push(GitSetting { is_global: true, file: file.clone(), key: key.into(), value: value.into() });
        }
        Some(settings)
    }
}
