//! [`Limits`]: an agent's [`Scope`] with its paths resolved to files, so that it follows renames.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_kernel::FileId;
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use crate::api::{Action, Containment, Holding, RuleRole, Scope};
use crate::encoding::{StoredLimits, UnknownRule};
use crate::error::{Error, Result, invalid, refused};
use crate::host::MountMap;
use crate::namespaces::{Rules, Viewpoint, escape};
use crate::tree::{FileKey, Tree};

/// The most paths, and the most patterns, in one scope.
const MAX_ENTRIES: usize = 256;

/// What an agent may use.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "StoredLimits", into = "StoredLimits")]
pub(crate) struct Limits {
    /// What the user asked for, which is only shown.
    pub given: Scope,
    /// The patterns as the user gave them. Each has the index of its rule.
    pub given_patterns: Vec<String>,
    pub anchors: Vec<Anchor>,
    pub rules: Vec<Rule>,
    pub protects_git: bool,
    pub containment: Vec<Containment>,
    pub holding: Holding,
    pub unknown: Vec<UnknownRule>,
}

/// A directory, or a name in it. Other files are anchored by name, because editors replace their inodes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Anchor {
    pub dir: FileKey,
    pub name: Option<Vec<u8>>,
    pub is_writable: bool,
}

/// A pattern that hides files or makes them read-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Rule {
    /// The directory that the pattern starts from. Without one, it matches at any depth.
    pub base: Option<FileKey>,
    pub pattern: String,
    pub hides: bool,
    /// The pattern or flag that a [`Survey`](super::Survey) has derived it from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    #[serde(default, skip_serializing_if = "RuleRole::is_firm")]
    pub role: RuleRole,
}

impl Limits {
    /// Resolves a scope as the caller sees it. For a sub-agent, it must not exceed the rights of the `parent` agent.
    pub(crate) fn new(
        given: &Scope,
        caller: &Viewpoint,
        parent: Option<&Viewpoint>,
        mounts: &MountMap,
    ) -> Result<Limits> {
        let Scope { read, write, hide, read_only, protects_git, containment, holding, unknown } = given.clone();
        if read.len() + write.len() > MAX_ENTRIES || hide.len() + read_only.len() + containment.len() > MAX_ENTRIES {
            return Err(refused!(LimitExceeded, "an agent has at most {MAX_ENTRIES} paths and {MAX_ENTRIES} patterns"));
        }
        let (mut anchors, mut dirs, mut all, tree) = (Vec::new(), Vec::new(), Vec::new(), caller.tree());
        let paths = write.iter().map(|path| (path, true)).chain(read.iter().map(|path| (path, false)));
        for (path, is_writable) in paths {
            let path = mounts.to_volume(&path.0)?;
            let file = caller.resolve(&path, mounts)?;
            let action = if is_writable { Action::Write } else { Action::Read };
            if let Some(parent) = parent.filter(|parent| !parent.rights(file.node).is_ok_and(|has| has.allows(action)))
            {
                let (parent, path) = (parent.principal(), mounts.text(&path));
                return Err(Error::Denied(format!("{parent} cannot {action} {path}, so its sub-agents cannot")));
            }
            let (dir, name) = match path.parent().filter(|_| !file.inode.is_dir()) {
                Some(dir) => (tree.resolve(dir)?.node, path.file_name().map(|name| name.as_bytes().to_vec())),
                None => (file.node, None),
            };
            all.push((path.clone(), is_writable));
            dirs.extend(name.is_none().then_some((path, dir)));
            anchors.push(Anchor { dir: tree.key(dir)?, name, is_writable });
        }
        let patterns = hide.iter().map(|text| (text, true)).chain(read_only.iter().map(|text| (text, false)));
        let mut rules =
            patterns.map(|(text, hides)| Rule::new(text, hides, &dirs, tree, mounts)).collect::<Result<Vec<_>>>()?;
        // An anchor alone would not keep the agent from moving a directory above it aside, and making another.
        let writable = || all.iter().filter(|(_, is_writable)| *is_writable).map(|(path, _)| path);
        for (path, _) in all.iter().filter(|(path, _)| !writable().any(|inner| inner.starts_with(path))) {
            if writable().any(|outer| path.starts_with(outer)) {
                let rule = Rule::below_scope(path, false, &dirs, tree)?;
                rules.push(Rule { pattern: escape(Path::new(&rule.pattern)), ..rule });
            }
        }
        let given_patterns = [hide, read_only].concat();
        if holding.roles.len() > MAX_ENTRIES {
            return Err(refused!(LimitExceeded, "an agent has at most {MAX_ENTRIES} patterns"));
        }
        for (rule, text) in rules.iter_mut().zip(&given_patterns) {
            rule.role = holding.role(text);
        }
        for (text, role) in holding.roles.iter().filter(|(_, role)| !role.restricts()) {
            rules.push(Rule { role: *role, origin: Some(text.clone()), ..Rule::new(text, true, &dirs, tree, mounts)? });
        }
        if holding.needs_overlay() {
            rules.push(Rule::new(Holding::TEMPORARY_NAME, false, &dirs, tree, mounts)?);
        }
        let limits = Limits {
            given: given.clone(),
            given_patterns,
            anchors,
            rules,
            protects_git,
            containment,
            holding: *holding,
            unknown,
        };
        Rules::of(&[&limits])?;
        Ok(limits)
    }

    /// Completes the limits of a run or command with those that its agent was registered with. Without paths, it has
    /// the agent's. It repeats `--protect-git`, so that a survey finds what git's configuration names by now.
    pub(crate) fn within(mut self, registered: Option<&Limits>) -> Limits {
        let Some(registered) = registered else { return self };
        if self.anchors.is_empty() {
            self.anchors = registered.anchors.clone();
        }
        self.protects_git |= registered.protects_git;
        self.holding.git &= !registered.protects_git;
        self
    }

    /// Fails if there are rules that this build cannot enforce.
    pub(crate) fn check_known(&self) -> Result<()> {
        match self.unknown.first() {
            Some(rule) => Err(rule.error.clone()),
            None => Ok(()),
        }
    }

    pub(super) fn keys_mut(&mut self) -> impl Iterator<Item = &mut FileKey> {
        self.anchors
            .iter_mut()
            .map(|anchor| &mut anchor.dir)
            .chain(self.rules.iter_mut().flat_map(|rule| &mut rule.base))
    }
}

impl Rule {
    /// The origin of the rules for what git's configuration names.
    pub(super) const OF_GIT: &str = "--protect-git";

    pub(super) fn new(
        text: &str,
        hides: bool,
        dirs: &[(PathBuf, FileId)],
        tree: &Tree,
        mounts: &MountMap,
    ) -> Result<Rule> {
        match text.starts_with('/') {
            true => Rule::below_scope(&mounts.to_volume(Path::new(text))?, hides, dirs, tree),
            false => Ok(Rule { base: None, pattern: text.to_owned(), hides, origin: None, role: RuleRole::Firm }),
        }
    }

    /// A pattern from the volume's root starts at the outermost directory of the scope that contains it. It then follows
    /// that directory as the scope does.
    fn below_scope(path: &Path, hides: bool, dirs: &[(PathBuf, FileId)], tree: &Tree) -> Result<Rule> {
        let root = (PathBuf::from("/"), FileId::ROOT);
        let around = dirs.iter().filter(|(dir, _)| path.starts_with(dir) && path != dir);
        let (dir, id) = around.min_by_key(|(dir, _)| dir.as_os_str().len()).unwrap_or(&root);
        let pattern = path.strip_prefix(dir).ok().and_then(Path::to_str);
        let pattern =
            pattern.ok_or_else(|| invalid!("{} cannot be part of a pattern: it is not UTF-8", printable(path)))?;
        Ok(Rule { base: Some(tree.key(*id)?), pattern: pattern.to_owned(), hides, origin: None, role: RuleRole::Firm })
    }
}
