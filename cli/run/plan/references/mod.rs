//! Shows the scripts and linked skills that an agent's settings refer to, or says that it does not.
//!
//! An agent skips a guard hook that is missing, so leaving one out must not be silent. But a setting may name anything,
//! so only programs and instructions are shown. For `node ~/mcp/notes.js --key ~/key.json ~/Documents`, that is
//! `notes.js` with the scripts beside it that it names. The other two get a warning with the flag that would show them.

mod text;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_errors::CodedResult;
use nexus_sandbox::{Resolved, Sandbox};
use rustix::fs::FileType;

use super::flags::Flags;
use super::tools::secret_stores;
use crate::home::layout::is_dotfile;
use crate::home::store::Stores;
use crate::machine::{Entry, Machine};
use crate::preset::{Settings, absolute};

const SCRIPT_EXTENSIONS: [&str; 14] =
    ["sh", "bash", "zsh", "fish", "py", "js", "mjs", "cjs", "ts", "rb", "pl", "lua", "jq", "jar"];
const SECRET_EXTENSIONS: [&str; 4] = ["env", "key", "p12", "pfx"];
const SECRET_STEMS: [&str; 4] = ["credentials", "secret", "secrets", "token"];
/// A script below one of these needs the rest of its package.
const PACKAGE_FILES: [&str; 2] = ["package.json", "pyproject.toml"];
const DEPENDENCY_DIRS: [&str; 2] = ["node_modules", ".venv"];
/// The most entries of one folder that are examined.
const MAX_ENTRIES: usize = 2000;
/// How far below one of the agent's folders links are looked for.
const MAX_LINK_DEPTH: usize = 3;
/// A larger file is a compiled or bundled program, and is not read.
const MAX_TEXT_BYTES: u64 = 256 << 10;

pub(crate) struct References<'a> {
    pub settings: &'a Settings,
    /// Where the view is.
    pub top: &'a Path,
    pub flags: &'a Flags<'a>,
    pub machine: &'a Machine,
}

struct Reference {
    path: PathBuf,
    /// The file that names it, or the link itself.
    source: PathBuf,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// A setting names it, or a script beside it does.
    Named,
    /// A script names it, perhaps only to forbid it.
    Mentioned,
    Linked,
    GivesCredential,
}

struct Search<'a> {
    of: &'a References<'a>,
    home: PathBuf,
    /// The directories that the sandbox replaces with its own.
    private: Vec<PathBuf>,
    stores: Stores,
    /// Canonical paths that the command sees, and those that it can change.
    shown: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    queue: VecDeque<Reference>,
    examined: BTreeSet<PathBuf>,
    /// The warning for each path that is not shown.
    missing: BTreeMap<PathBuf, String>,
    sandbox: &'a mut Sandbox,
}

impl References<'_> {
    /// Adds to a sandbox that has all its other paths, and returns warnings. `copied` are the preset's copies.
    pub(super) fn add_to(&self, sandbox: &mut Sandbox, copied: &[PathBuf]) -> CodedResult<Vec<String>> {
        let machine = self.machine;
        let state = sandbox.binds.iter().filter(|bind| bind.source == bind.target).map(|bind| &bind.target);
        let mut writable = machine.all_canonical(sandbox.write.iter().chain(state));
        writable.push(self.top.to_owned());
        let copies = sandbox.copies.clone();
        let readable = sandbox.read.iter().chain(&sandbox.read_if_present).chain(copies.iter().map(|copy| &copy.path));
        let home = machine.canonical_or_same(&absolute("~".as_ref(), machine)?);
        let temporary = ["/tmp", "/run"].map(PathBuf::from);
        let mut search = Search {
            of: self,
            private: machine
                .all_canonical(sandbox.homes.iter().chain(&temporary).chain([&home]).chain(&sandbox.covered)),
            home,
            stores: Stores::of_user(machine)?,
            shown: [
                machine.all_canonical(readable.chain(sandbox.overlays.iter().map(|overlay| &overlay.dir))),
                writable.clone(),
            ]
            .concat(),
            writable,
            queue: VecDeque::new(),
            examined: BTreeSet::new(),
            missing: BTreeMap::new(),
            sandbox,
        };
        for typed in &self.settings.keep {
            search.writable.extend(machine.canonical(&absolute(typed, machine)?));
        }
        for path in copied.iter().filter(|path| !self.flags.hides(path)) {
            // A run may have written these keys.
            let mut ignored = Vec::new();
            for (typed, keys) in self.settings.keep_keys.iter().chain(&self.settings.answers) {
                if absolute(typed, machine)? == *path {
                    ignored.extend(keys.iter().cloned());
                }
            }
            // The copy lacks the entries of other projects.
            let copy = copies.iter().rfind(|copy| copy.path == *path).map(|copy| copy.content.clone());
            let Some(owners) = machine.host.read(path) else { continue };
            let of_owner = text::uses(path, &owners, &ignored);
            let mut uses = text::uses(path, &copy.unwrap_or(owners), &ignored);
            uses.retain(|one| of_owner.iter().any(|owners| owners.text == one.text));
            search.add_uses(path, uses);
        }
        for typed in &self.settings.agent_install {
            search.add_installed(&absolute(typed, machine)?);
        }
        while let Some(reference) = search.queue.pop_front() {
            search.follow(&reference);
        }
        let missing = search.missing.iter().filter(|(path, _)| !search.is_visible(path));
        Ok(missing.map(|(_, warning)| warning.clone()).collect())
    }
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|own| extensions.iter().any(|extension| own == *extension))
}

fn has_dot_name(path: &Path) -> bool {
    path.file_name().is_some_and(|name| is_dotfile(name.as_ref()))
}

impl Search<'_> {
    fn text_of(&self, path: &Path) -> Option<String> {
        let host = &self.of.machine.host;
        host.stat(path).filter(|stat| stat.kind == FileType::RegularFile && stat.size_bytes <= MAX_TEXT_BYTES)?;
        String::from_utf8(host.read(path)?).ok()
    }

    fn is_visible(&self, path: &Path) -> bool {
        let Some(top) = self.private.iter().filter(|top| path.starts_with(top)).max() else { return true };
        self.shown.iter().any(|dir| path.starts_with(dir) && dir.starts_with(top))
    }

    /// Queues a word of `source`, if it is a path that exists.
    fn add(&mut self, word: &str, source: &Path, kind: Kind) {
        let machine = self.of.machine;
        let path = if word.starts_with("~/") {
            machine.host.expand(word.as_ref()).unwrap_or_default()
        } else {
            source.parent().unwrap_or(source).join(word)
        };
        if machine.exists(&path) {
            self.queue.push_back(Reference { path, source: source.to_owned(), kind });
        }
    }

    fn add_uses(&mut self, source: &Path, uses: Vec<text::Use>) {
        for one in uses {
            let kind = if one.gives_credential { Kind::GivesCredential } else { Kind::Named };
            for word in text::candidates(&one.text) {
                // Commands start in the project, but instructions and further settings are looked for beside the file.
                let is_beside = has_extension(word.as_ref(), &["md", "toml"]) && source.parent() != Some(&self.home);
                if word.starts_with(['/', '~']) || is_beside {
                    self.add(&word, source, kind);
                }
            }
        }
    }

    fn add_installed(&mut self, path: &Path) {
        if self.of.flags.hides(path) {
            return;
        }
        if self.of.machine.is_dir(path) {
            self.add_links(&self.of.machine.canonical_or_same(path));
        } else if !has_extension(path, &["json", "toml"]) {
            self.add_mentions(path);
        } else if let Some(content) = self.text_of(path) {
            self.add_uses(path, text::uses(path, content.as_bytes(), &[]));
        }
    }

    /// At most [`MAX_ENTRIES`] entries below a directory, the highest first.
    fn entries(&self, top: &Path, max_depth: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut dirs = VecDeque::from([top.to_owned()]);
        while let Some(dir) = dirs.pop_front() {
            let may_descend = dir.components().count() - top.components().count() + 1 < max_depth;
            for entry in self.of.machine.host.list(&dir, MAX_ENTRIES - entries.len()) {
                if DEPENDENCY_DIRS.iter().any(|name| entry.path.ends_with(name)) {
                    continue;
                }
                if entry.kind == FileType::Directory && may_descend && !has_dot_name(&entry.path) {
                    dirs.push_back(entry.path.clone());
                }
                entries.push(entry);
            }
        }
        entries
    }

    fn add_links(&mut self, dir: &Path) {
        for Entry { path, kind } in self.entries(dir, MAX_LINK_DEPTH) {
            if kind == FileType::Symlink {
                self.queue.push_back(Reference { source: path.clone(), path, kind: Kind::Linked });
            }
        }
    }

    /// Queues the imports of instructions, or the files that a script names.
    fn add_mentions(&mut self, source: &Path) {
        let Some(content) = self.text_of(source) else { return };
        let words = text::candidates(&content);
        if has_extension(source, &["md"]) {
            for import in words.iter().filter_map(|word| word.strip_prefix('@')).filter(|path| path.contains('.')) {
                self.add(import.trim_end_matches('.'), source, Kind::Named);
            }
            return;
        }
        let dir = source.parent().unwrap_or(source);
        let extension = source.extension().unwrap_or_default().to_string_lossy();
        for word in &words {
            if word.starts_with(['/', '~']) {
                self.add(word, source, Kind::Mentioned);
            }
            // Such as `$DIR/lib.sh`, `./lib`, or the module `lib.rules`.
            let name =
                if word.starts_with(['$', '/']) { word.split_once('/').map_or("", |(_, rest)| rest) } else { word };
            let module = if name.contains('/') { name.to_owned() } else { name.replace('.', "/") };
            for name in [name.to_owned(), format!("{module}.{extension}")] {
                let path = dir.join(&name);
                if !name.starts_with('/') && self.of.machine.is_file(&path) {
                    self.add(&name, source, if has_dot_name(&path) { Kind::Mentioned } else { Kind::Named });
                }
            }
        }
    }

    fn follow(&mut self, reference: &Reference) {
        let machine = self.of.machine;
        let Ok(resolved) = machine.resolve(&reference.path) else { return };
        let path = &resolved.path;
        let is_system = path.starts_with("/dev") || path.starts_with("/proc");
        if is_system || self.home.starts_with(path) || path == Path::new("/tmp") {
            return;
        }
        if self.of.flags.hides(path) || reference.kind == Kind::Mentioned && !self.is_program(path) {
            return;
        }
        let is_trusted = self.is_trusted(reference, &resolved);
        if !self.is_visible(path) {
            if !is_trusted {
                return self.report(reference, path, "a run may have written that reference");
            }
            let is_store =
                secret_stores(machine).iter().any(|store| path.starts_with(store) || store.starts_with(path));
            if is_store || reference.kind == Kind::GivesCredential || self.is_secret(path) {
                return self.report(reference, path, "it seems to hold a secret");
            }
            if !self.accept(reference, path) {
                return self.report(reference, path, "it is no single script or skill");
            }
            self.shown.push(path.clone());
        } else if !is_trusted || self.sandbox.copies.iter().any(|copy| machine.canonical_or_same(&copy.path) == *path) {
            return;
        }
        // Also for a path that is visible, since the links to it may not be.
        self.sandbox.read_if_present.push(reference.path.clone());
        self.check_package(reference);
        let is_own = path.starts_with(&self.home) && !path.starts_with(self.of.top);
        if is_own && (self.is_program(path) || has_extension(path, &["md"])) && self.examined.insert(path.clone()) {
            self.add_mentions(path);
        }
    }

    /// Whether no run can have chosen where a reference leads, other than within what that run had anyway.
    fn is_trusted(&self, reference: &Reference, resolved: &Resolved) -> bool {
        let machine = self.of.machine;
        let Ok(source) = machine.resolve(&reference.source) else { return false };
        let links = resolved.links.iter().chain(&source.links).map(|(link, _)| link);
        for place in links.chain([&source.path]) {
            for dir in place.ancestors().take_while(|dir| !resolved.path.starts_with(dir)) {
                if self.writable.iter().any(|writable| writable == dir) || self.stores.was_project(dir, machine) {
                    return false;
                }
            }
        }
        true
    }

    fn is_program(&self, path: &Path) -> bool {
        let Some(stat) = self.of.machine.host.stat(path) else { return false };
        // On some file systems every file is executable.
        let is_runnable = || self.text_of(path).map_or(path.extension().is_none(), |text| text.starts_with("#!"));
        stat.kind == FileType::RegularFile
            && (has_extension(path, &SCRIPT_EXTENSIONS) || stat.mode & 0o100 != 0 && is_runnable())
    }

    fn is_secret(&self, path: &Path) -> bool {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let has_secret_name = SECRET_STEMS.contains(&stem.trim_start_matches('.')) && !has_extension(path, &["md"]);
        has_secret_name
            || has_extension(path, &SECRET_EXTENSIONS)
            || self.text_of(path).is_some_and(|text| text::has_credential(&text))
    }

    /// Decides whether a canonical path can be shown. If it is a folder, this hides the secrets in it.
    fn accept(&mut self, reference: &Reference, path: &Path) -> bool {
        let machine = self.of.machine;
        // A cache would cover it.
        if self.sandbox.binds.iter().any(|bind| path.starts_with(machine.canonical_or_same(&bind.target))) {
            return false;
        }
        let below = path.strip_prefix(&self.home).unwrap_or(path);
        if !machine.is_dir(path) {
            let is_linked_command = reference.kind == Kind::Linked && has_extension(path, &["toml", "rules"]);
            return self.is_program(path) || has_extension(path, &["md"]) || is_linked_command && !is_dotfile(below);
        }
        let is_part = below.is_relative() && below.components().count() > 1 && !is_dotfile(below);
        if reference.kind != Kind::Linked || !is_part && !machine.is_file(&path.join("SKILL.md")) {
            return false;
        }
        let entries = self.entries(path, usize::MAX);
        if entries.len() == MAX_ENTRIES || self.writable.iter().any(|dir| dir.starts_with(path)) {
            return false;
        }
        for entry in entries {
            if entry.kind == FileType::Symlink || self.shown.iter().any(|shown| shown.starts_with(&entry.path)) {
                continue;
            }
            if has_dot_name(&entry.path) && !entry.path.ends_with(".claude-plugin") {
                self.sandbox.hide.push(entry.path);
            } else if self.is_secret(&entry.path) {
                self.report(reference, path, &format!("{} seems to hold a secret", entry.path.display()));
                return false;
            }
        }
        self.add_links(path);
        true
    }

    /// A package may be a whole project of the user's, so it is not shown. An environment has only what was installed.
    fn check_package(&mut self, reference: &Reference) {
        let machine = self.of.machine;
        let Some(Resolved { path, .. }) = machine.resolve_parents(&reference.path) else { return };
        if reference.kind != Kind::Named || has_extension(&path, &["sh", "bash", "md"]) {
            return;
        }
        for dir in path.ancestors().skip(1).take(3) {
            if self.is_visible(dir) || self.home.starts_with(dir) {
                return;
            }
            if machine.is_file(&dir.join("pyvenv.cfg")) {
                for part in ["pyvenv.cfg", "bin", "lib"].map(|name| dir.join(name)) {
                    if machine.canonical(&part).as_ref() == Some(&part) {
                        self.sandbox.read_if_present.push(part);
                    }
                }
                return;
            }
            if PACKAGE_FILES.iter().any(|name| machine.is_file(&dir.join(name))) {
                return self.report(reference, dir, "it is a whole package");
            }
        }
    }

    fn report(&mut self, reference: &Reference, path: &Path, reason: &str) {
        self.missing.entry(path.to_owned()).or_insert(format!(
            "{} refers to {}, which the command does not see, because {reason}: --read {} would show it",
            reference.source.display(),
            path.display(),
            shell_word(path)
        ));
    }
}
