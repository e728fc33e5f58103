//! The allow-list of git's settings, with the values that each may have.

use std::path::{Component, Path};

use nexus_history::rules::git::refs::is_plain_name;
use nexus_hostfs::parts::{Root, split};
use nexus_services::holding::git_config::COMMAND_KEYS;

use super::Review;
use crate::change::{Change, Edit};
use crate::config::{Config, Key};

/// The keys that go with a deleted or renamed branch.
const OF_BRANCH: [&str; 5] = ["remote", "merge", "rebase", "description", "vscode-merge-base"];

/// With more changed keys in one file, all stay held. Each is written and synced by itself.
const MAX_KEYS: usize = 500;

fn is_boolean(value: &str) -> bool {
    matches!(value, "true" | "false")
}

fn is_ref(value: &str) -> bool {
    value.starts_with("refs/") && is_plain_name(value.replacen('*', "a", 1).as_bytes())
}

/// Whether it has only letters, digits and these other characters, and cannot be taken for an option.
fn is_word(value: &str, others: &str) -> bool {
    value.starts_with(|c: char| c.is_ascii_alphanumeric())
        && value.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

/// Whether git reaches a URL by itself or through ssh, without a helper of another name.
fn is_network_url(url: &str) -> bool {
    let rest = ["https://", "http://", "ssh://git@", "git@"].iter().find_map(|start| url.strip_prefix(start));
    let has_path = !url.starts_with("git@") || url.split('/').next().is_some_and(|host| host.contains(':'));
    has_path && rest.is_some_and(|rest| is_word(rest, "-._~/:+") && !rest.contains("::") && !rest.contains(":-"))
}

/// Whether a held setting may be in effect in a later run.
pub(crate) fn is_inert(key: &Key) -> bool {
    let runs_program =
        COMMAND_KEYS.contains(&&*key.name) || ["uploadpack", "receivepack", "vcs", "update"].contains(&&*key.name);
    match &*key.section {
        "branch" | "remote" | "submodule" | "user" | "extensions" | "pull" | "push" | "index" | "commit" | "rebase" => {
            !runs_program
        }
        "core" => [
            "repositoryformatversion",
            "filemode",
            "bare",
            "logallrefupdates",
            "worktree",
            "autocrlf",
            "sparsecheckout",
            "sparsecheckoutcone",
        ]
        .contains(&&*key.name),
        _ => false,
    }
}

impl Review<'_> {
    pub(super) fn is_safe_setting(&self, change: &Change) -> bool {
        let Edit::Setting { key, base, new } = &change.edit else { return false };
        let git_dir = split(change.path()).0;
        if self.by_path.get(change.path()).is_none_or(|all| all.len() > MAX_KEYS) || !self.is_git_dir(git_dir) {
            return false;
        }
        let value = match &new[..] {
            [] => return key.section == "branch" && key.subsection.is_some() && OF_BRANCH.contains(&&*key.name),
            [Some(value)] => value.as_str(),
            _ => return false,
        };
        // A worktree's own settings would override those of the owner's repository.
        let is_new = self.new_git_dirs.contains(git_dir) && change.path().ends_with(b"/config");
        match (&*key.section, key.subsection.is_some(), &*key.name) {
            ("branch", true, "remote" | "merge") => self.is_safe_upstream(change.path(), key, is_new),
            ("branch", true, "description" | "vscode-merge-base") => true,
            ("branch", true, "rebase") | ("submodule", true, "active") | ("index", false, "sparse") => {
                is_boolean(value)
            }
            ("core", false, "sparsecheckout" | "sparsecheckoutcone") => is_boolean(value),
            ("core", false, "repositoryformatversion") => value == "1" || is_new && value == "0",
            ("extensions", false, "worktreeconfig") => value == "true",
            ("lfs", false, "repositoryformatversion") => value == "0",
            ("submodule", true, "url") => base.is_empty() && self.is_safe_url(value),
            // In an existing repository, a remote could receive the owner's next push.
            _ if !is_new => false,
            ("core", false, "filemode" | "logallrefupdates" | "symlinks" | "ignorecase")
            | ("remote", true, "promisor") => is_boolean(value),
            ("core", false, "bare") => value == "false",
            ("core", false, "worktree") => self.is_checked_work_tree(git_dir, value),
            ("extensions", false, "objectformat" | "refstorage") => is_word(value, ""),
            ("remote", true, "url") => self.is_safe_url(value),
            ("remote", true, "fetch") => value.trim_start_matches('+').split(':').all(is_ref),
            ("remote", true, "tagopt") => matches!(value, "--tags" | "--no-tags"),
            ("remote", true, "partialclonefilter") => is_word(value, ":="),
            ("submodule", false, "active") => value == ".",
            ("user", false, "name" | "email") => !value.contains(char::is_control),
            _ => false,
        }
    }

    /// The two keys of an upstream are safe only together: half of it would name another branch.
    fn is_safe_upstream(&self, config: &[u8], of_branch: &Key, is_new: bool) -> bool {
        self.within(config).iter().all(|change| match &change.edit {
            Edit::Setting { key, new, .. }
                if key.section == of_branch.section && key.subsection == of_branch.subsection =>
            {
                match (&*key.name, &new[..]) {
                    ("remote", [Some(name)]) => name == "." || self.has_remote(config, name, is_new),
                    // Only the commits of branches are examined.
                    ("merge", [Some(name)]) => name.starts_with("refs/heads/") && is_ref(name),
                    (name, _) => !matches!(name, "remote" | "merge"),
                }
            }
            _ => true,
        })
    }

    /// Whether a remote has a URL, or is about to get one. Git takes any other name for a path.
    fn has_remote(&self, config: &[u8], name: &str, is_new: bool) -> bool {
        let key = Key { section: "remote".to_owned(), subsection: Some(name.to_owned()), name: "url".to_owned() };
        if is_new {
            return is_word(name, "-_.")
                && self.within(config).iter().any(|change| change.key() == Some(&key) && self.is_safe_setting(change));
        }
        self.real_content(config)
            .and_then(|text| Config::parse(&text))
            .is_some_and(|config| !config.values(&key).is_empty())
    }

    /// A push to a local path runs the hooks there, so that must be out of every run's reach.
    fn is_safe_url(&self, url: &str) -> bool {
        let origin = &self.project.origin;
        let typed = Path::new(url.strip_prefix("file://").unwrap_or(url));
        if !typed.is_absolute() || url.contains('%') || origin.client.is_some() {
            return is_network_url(url);
        }
        // Git stores `clone ../lib` as PROJECT/../lib.
        let mut path = origin.directory.0.clone();
        let mut parts = typed.strip_prefix(&origin.directory.0).unwrap_or(typed).components().peekable();
        while parts.next_if_eq(&Component::ParentDir).is_some() {
            path.pop();
        }
        path.extend(parts);
        if path == origin.directory.0 {
            return true;
        }
        let is_reachable = origin.untrusted.iter().chain([&origin.top]).any(|dir| path.starts_with(&dir.0));
        !is_reachable && path.components().all(|part| part != Component::ParentDir) && Root::open(&path).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_network_urls_are_safe() {
        for url in ["https://example.com/a/b.git", "git@example.com:a/b", "ssh://git@example.com:22/a"] {
            assert!(is_network_url(url), "{url}");
        }
        for url in [
            "ext::sh -c x",
            "ssh://-oProxyCommand=x/a",
            "git@-x:a",
            "git@a:-x",
            "git@a/b:c",
            "git@a::b",
            "https://a:b@c/",
            "../a",
            "https://a/\n",
        ] {
            assert!(!is_network_url(url), "{url}");
        }
    }
}
