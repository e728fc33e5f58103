//! Finds the parts of the home directory that are stored elsewhere, and covers them there too.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use nexus_services::escape_pattern;
use rustix::fs::FileType;

use super::access::{Access, is_in, name_of};
use super::installations::{Installations, MAX_ENTRIES};
use super::{Tools, Variables};
use crate::rules::covers;

/// What the name of a variable has if it relocates settings or credentials, as `GNUPGHOME` and `KUBECONFIG` do.
const RELOCATING_WORDS: [&str; 11] =
    ["HOME", "CONFIG", "CREDENTIAL", "KEY", "TOKEN", "SECRET", "PASS", "AUTH", "NETRC", "HISTFILE", "XDG_RUNTIME_DIR"];

pub(crate) struct SecondPaths(Vec<SecondPath>);

struct SecondPath {
    /// Canonical.
    path: PathBuf,
    origin: Origin,
}

enum Origin {
    /// The link's own path, in a canonical directory.
    Link(PathBuf),
    Variable(OsString),
}

impl SecondPaths {
    pub(super) fn find(access: &Access<'_>) -> SecondPaths {
        let Access { machine, home, .. } = access;
        let mut found = SecondPaths(Vec::new());
        found.add_links_in(home, 0, access);
        for entry in machine.host.list(home, MAX_ENTRIES) {
            if name_of(&entry.path).starts_with('.') && entry.kind != FileType::RegularFile {
                found.add_links_in(&entry.path, 0, access);
            }
        }
        for dir in
            [".config", ".local/share"].map(|name| access.relocated(&home.join(name))).iter().chain(&access.stores)
        {
            found.add_links_in(dir, 1, access);
        }
        // A run cannot create a link with a hidden name.
        for entry in machine.host.list(&access.project, MAX_ENTRIES) {
            if entry.kind == FileType::Symlink && access.policy.rules.hide.iter().any(|hide| covers(hide, &entry.path))
            {
                found.add(&entry.path, Origin::Link(entry.path.clone()), access);
            }
        }
        for (name, value) in &machine.env {
            let text = name.to_string_lossy().to_uppercase();
            if RELOCATING_WORDS.iter().any(|word| text.contains(word)) && !text.starts_with("PKG_CONFIG") {
                for path in std::env::split_paths(value).filter(|path| path.is_absolute()) {
                    found.add(&path, Origin::Variable(name.clone()), access);
                }
            }
        }
        found
    }

    fn add_links_in(&mut self, dir: &Path, levels: usize, access: &Access<'_>) {
        let Some(dir) = access.follow(dir) else { return };
        if access.is_system(&dir) || access.is_writable(&dir) {
            return;
        }
        for entry in access.machine.host.list(&dir, MAX_ENTRIES) {
            if entry.kind == FileType::Symlink {
                self.add(&entry.path, Origin::Link(entry.path.clone()), access);
            }
            if levels > 0 && matches!(entry.kind, FileType::Symlink | FileType::Directory) {
                self.add_links_in(&entry.path, levels - 1, access);
            }
        }
    }

    fn add(&mut self, typed: &Path, origin: Origin, access: &Access<'_>) {
        if let Some(path) = access.machine.canonical(typed)
            && !access.real_home.starts_with(&path)
        {
            self.0.push(SecondPath { path, origin });
        }
    }

    /// Whether a sandbox may lack a canonical path unless it is shown.
    pub(super) fn is_private(&self, path: &Path, access: &Access<'_>) -> bool {
        is_in(path, &[access.real_home.clone(), "/tmp".into(), "/run".into()])
            || !access.is_system(path) && self.0.iter().any(|second| path.starts_with(&second.path))
    }

    pub(super) fn cover(self, access: &Access<'_>, installations: &Installations, env: &Variables, tools: &mut Tools) {
        let machine = access.machine;
        let top = access.site.top();
        let mut secrets = access.stores.clone();
        // The sandbox finds where else these, and the mounts in them, are mounted.
        tools.covered.push(access.real_home.clone());
        if access.site.is_tracked() {
            tools.covered.push(top.to_owned());
        }
        let user = machine.host.stat(&access.home).map(|stat| stat.uid);
        let mut shown = tools.read_only.clone();
        shown.extend(installations.trees.iter().cloned());
        for SecondPath { path, origin } in self.0 {
            let Some(stat) = machine.host.stat(&path) else { continue };
            // What another user offers to all, such as a program in /opt, is not private.
            let is_public = Some(stat.uid) != user && stat.mode & 0o006 == 0o004;
            let is_secret = matches!(&origin, Origin::Link(link) if is_in(link, &access.stores));
            let is_wanted = match &origin {
                Origin::Link(link) => is_in(link, &shown),
                // Such a variable is given for the sake of one program, and the folder has the files of all.
                Origin::Variable(name) => env.contains_key(name) && !access.is_shared(&path),
            };
            if is_wanted || path.starts_with("/dev") {
                secrets.retain(|secret| *secret != path || matches!(origin, Origin::Link(_)));
            } else if is_secret {
                secrets.push(path);
            } else if !is_public && !path.starts_with(top) && !path.starts_with(&access.real_home) {
                tools.covered.push(path);
            }
        }
        let is_named = |secret: &Path| machine.all_canonical(&access.policy.rules.read).iter().any(|it| it == secret);
        for secret in secrets {
            if is_in(&secret, &tools.read_only) || access.project.starts_with(&secret) || is_named(&secret) {
                continue;
            }
            if secret.starts_with(top) && access.site.remote().is_none() {
                tools.hide_in_view.push(escape_pattern(&secret));
            } else if (installations.contains(&secret) || access.is_system(&secret))
                && machine.host.stat(&secret).map(|stat| stat.uid) == user
                && !access.given.iter().any(|given| given.starts_with(&secret))
            {
                // A cover would yield to the toolchain or the system around it.
                tools.additions.hide.push(secret);
            } else {
                tools.covered.push(secret);
            }
        }
    }
}
