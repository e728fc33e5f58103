//! Derives where the user's programs are installed, from `PATH`, links, interpreters and variables.
//!
//! The directory above a `bin` is a prefix. Many prefixes hold logins or private work too, as `~/.cargo` and `~/go` do.
//! So a prefix counts whole only if it is recognisably an environment or one version of a tool. Of any other, only the
//! conventional [`PARTS`] count.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_errors::CodedResult;
use rustix::fs::FileType;

use super::Variables;
use super::access::{Access, name_of};
use super::second_paths::SecondPaths;
use crate::preset::absolute;

const PROGRAM_DIRS: [&str; 5] = ["bin", "sbin", "shims", "condabin", "exe"];
const PARTS: [&str; 14] = [
    "bin",
    "sbin",
    "shims",
    "lib",
    "lib64",
    "libexec",
    "include",
    "share",
    "plugins",
    "node_modules",
    "Cellar",
    "opt",
    "version",
    "pyvenv.cfg",
];
/// Where version managers keep one directory for each version or environment.
pub(super) const COLLECTIONS: [&str; 13] = [
    "versions",
    "node-versions",
    "installs",
    "toolchains",
    "candidates",
    "rubies",
    "gems",
    "envs",
    "venvs",
    "virtualenvs",
    "tools",
    "python",
    "sdk",
];
/// What only the top of a Python or conda environment, a JDK or a Go distribution has.
const MARKERS: [&str; 4] = ["pyvenv.cfg", "conda-meta", "lib/jvm.cfg", "pkg/tool"];
/// The endings of variables that may name a prefix.
pub(super) const PREFIX_VARIABLES: [&str; 6] = ["_HOME", "ROOT", "_PREFIX", "_ENV", "_DIR", "_INSTALL"];
/// Variables that name a directory with nothing but installed programs.
pub(super) const TREE_VARIABLES: [&str; 8] = [
    "RUSTUP_HOME",
    "WORKON_HOME",
    "COREPACK_HOME",
    "UV_TOOL_DIR",
    "UV_PYTHON_INSTALL_DIR",
    "PLAYWRIGHT_BROWSERS_PATH",
    "PUPPETEER_CACHE_DIR",
    "CYPRESS_CACHE_FOLDER",
];
pub(super) const MAX_ENTRIES: usize = 4096;
const MAX_SCRIPT_BYTES: u64 = 16 << 10;

#[derive(Default)]
pub(crate) struct Installations {
    /// The files and directories to show, with the links that lead to them.
    pub paths: BTreeSet<PathBuf>,
    /// The canonical directories among them.
    pub trees: BTreeSet<PathBuf>,
    /// Canonical.
    pub prefixes: BTreeSet<PathBuf>,
}

impl Installations {
    pub(super) fn find(access: &Access<'_>, second_paths: &SecondPaths, env: &Variables) -> CodedResult<Installations> {
        let machine = access.machine;
        let mut search = Search { access, second_paths, found: Installations::default(), seen: BTreeSet::new() };
        for typed in &access.settings.toolchains {
            search.add(&access.relocated(&absolute(typed, machine)?));
        }
        let mut dirs = machine.search_path();
        dirs.extend(env.get(std::ffi::OsStr::new("PATH")).into_iter().flat_map(std::env::split_paths));
        dirs.retain(|dir| access.showable(dir).is_some());
        for dir in &dirs {
            search.add(dir);
            search.add_around(dir);
            search.add_programs_in(dir);
        }
        if let Some(program) = access.policy.command.first().and_then(|name| machine.find_program(name)) {
            search.add_program(&program);
        }
        for (name, value) in machine.env.iter().chain(env) {
            search.add_variable(&name.to_string_lossy(), Path::new(value));
        }
        search.add_collections_of_programs(&BTreeSet::from_iter(dirs));
        Ok(search.found)
    }

    pub(super) fn contains(&self, canonical: &Path) -> bool {
        canonical.ancestors().any(|dir| self.trees.contains(dir))
    }
}

struct Search<'a> {
    access: &'a Access<'a>,
    second_paths: &'a SecondPaths,
    found: Installations,
    /// The programs and their directories that have been examined.
    seen: BTreeSet<PathBuf>,
}

impl Search<'_> {
    /// Shows a path, and returns where it leads.
    fn add(&mut self, path: &Path) -> Option<PathBuf> {
        let real = self.access.showable(path)?;
        self.found.paths.insert(path.to_owned());
        if self.access.machine.is_dir(&real) && !self.access.is_system(&real) {
            self.found.trees.insert(real.clone());
        }
        Some(real)
    }

    /// Adds the installation that a directory of programs belongs to.
    fn add_around(&mut self, dir: &Path) {
        let Some(real) = self.access.showable(dir) else { return };
        if let Some(packages) = real.ancestors().filter(|dir| dir.ends_with("node_modules")).last() {
            self.add(packages);
        } else if PROGRAM_DIRS.contains(&name_of(&real)) {
            self.add_prefix(&real.with_file_name(""));
        } else if self.is_whole(&real) {
            self.add(&real);
        }
    }

    fn add_prefix(&mut self, typed: &Path) {
        let Some(prefix) = self.access.follow(typed) else { return };
        if self.access.is_system(&prefix) || !self.found.prefixes.insert(prefix.clone()) {
            return;
        }
        if self.access.is_shared(&prefix) {
            // `~/lib` and `~/share` may be anything.
            self.add(&prefix.join("lib/node_modules"));
            return;
        }
        if self.is_whole(&prefix) {
            self.add(&prefix);
        } else {
            // rbenv and its descendants keep their hooks in `rbenv.d`.
            let hooks = format!("{}.d", name_of(&prefix).trim_start_matches('.'));
            for part in PARTS.into_iter().chain(COLLECTIONS).chain([hooks.as_str()]) {
                self.add(&prefix.join(part));
            }
        }
        let config = prefix.join("pyvenv.cfg");
        if let Some(text) = self.access.text(&config)
            && !self.access.may_be_planted(&config)
        {
            self.add_program(&prefix.join("bin/python"));
            for dir in text.lines().filter_map(|line| line.strip_prefix("home = ")) {
                self.add_program(&Path::new(dir).join("python3"));
            }
        }
    }

    fn is_whole(&self, dir: &Path) -> bool {
        let machine = self.access.machine;
        let is_version = |part: &[u8]| matches!(part, [b'0'..=b'9', b'.', b'0'..=b'9']);
        let name = name_of(dir);
        let mut above = dir.ancestors().skip(1).take(2);
        let is_versioned = name.as_bytes().windows(3).any(is_version)
            || name.trim_start_matches('v').starts_with(|c: char| c.is_ascii_digit())
                && above.any(|dir| COLLECTIONS.contains(&name_of(dir)));
        let repository = dir.join(".git");
        (is_versioned || is_environment(dir, self.access))
            && !machine.exists(&repository)
            && !self.access.may_be_planted(&repository)
            && !self.access.site.top().starts_with(dir)
    }

    fn add_programs_in(&mut self, dir: &Path) {
        let Some(dir) = self.access.showable(dir) else { return };
        // Other directories are large or slow, as those of Windows are under WSL, and do not lead into a home directory.
        let is_own = self.second_paths.is_private(&dir, self.access) || dir == Path::new("/usr/local/bin");
        if !is_own || !self.seen.insert(dir.clone()) {
            return;
        }
        let is_self_contained = dir.parent().is_some_and(|prefix| is_environment(prefix, self.access));
        for entry in self.access.machine.host.list(&dir, MAX_ENTRIES) {
            if entry.kind == FileType::Symlink || !is_self_contained {
                self.add_program(&entry.path);
            }
        }
    }

    fn add_program(&mut self, path: &Path) {
        let Some(stat) = self.access.machine.host.stat(path) else { return };
        if stat.kind != FileType::RegularFile || stat.mode & 0o111 == 0 || !self.seen.insert(path.to_owned()) {
            return;
        }
        let Some(real) = self.access.showable(path) else { return };
        if real != path || !self.found.contains(&real) && !self.access.is_system(&real) {
            self.found.paths.insert(path.to_owned());
        }
        self.add_around(&real.with_file_name(""));
        // An environment's `python` is a link, and finds its packages from where the link is.
        if real != path {
            self.add_around(&path.with_file_name(""));
        }
        if stat.size_bytes <= MAX_SCRIPT_BYTES && !self.access.may_be_planted(&real) {
            for word in started_by(&self.access.text(&real).unwrap_or_default()) {
                let next = PathBuf::from(self.access.machine.expand_pattern(&word).unwrap_or(word));
                if next.is_absolute() {
                    self.add_program(&next);
                }
            }
        }
    }

    fn add_variable(&mut self, name: &str, dir: &Path) {
        let machine = self.access.machine;
        if TREE_VARIABLES.contains(&name) {
            self.add(dir);
        } else if PREFIX_VARIABLES.iter().any(|end| name.ends_with(end))
            && self.access.showable(dir).is_some()
            && PROGRAM_DIRS.iter().any(|name| machine.is_dir(&dir.join(name)))
            // Many variables name a checkout of the user's own.
            && !machine.exists(&dir.join(".git"))
        {
            self.add(&dir.join("bin"));
            self.add_prefix(dir);
        }
    }

    /// Adds what a program has installed in a folder with its name, such as `~/.local/share/uv/tools`.
    fn add_collections_of_programs(&mut self, search_path: &BTreeSet<PathBuf>) {
        let Access { machine, home, .. } = self.access;
        let is_program = |name: &str| search_path.iter().any(|dir| machine.is_file(&dir.join(name)));
        for (folder, start) in [("", "."), (".local", ""), (".local/share", ""), (".cache", "")] {
            for entry in machine.host.list(&self.access.relocated(&home.join(folder)), MAX_ENTRIES) {
                let Some(name) = name_of(&entry.path).strip_prefix(start) else { continue };
                if entry.kind == FileType::RegularFile {
                    continue;
                }
                for dir in COLLECTIONS.map(|collection| entry.path.join(collection)) {
                    // Poetry's folders are called `pypoetry`.
                    if machine.is_dir(&dir) && (is_program(name) || name.strip_prefix("py").is_some_and(is_program)) {
                        self.add(&dir);
                    }
                }
            }
        }
    }
}

pub(super) fn is_environment(dir: &Path, access: &Access<'_>) -> bool {
    MARKERS.iter().any(|marker| access.machine.exists(&dir.join(marker)))
}

/// The interpreter of a script, and the programs that it hands over to with `exec`.
fn started_by(script: &str) -> Vec<String> {
    let Some(script) = script.strip_prefix("#!") else { return Vec::new() };
    let script = script.replace(['"', '\''], "");
    let commands = script.lines().filter_map(|line| line.trim_start().strip_prefix("exec "));
    let lines = script.lines().take(1).chain(commands);
    lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}
