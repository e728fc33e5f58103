//! The grants that `allow --save` keeps for a project, as a profile in the user's configuration.

use std::fs::File;
use std::io::ErrorKind;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use nexus::config::Environment;
use nexus_client::notice::shell_word;
use nexus_control::PrivateFolder;
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use crate::creation::Creation;
use crate::remote_paths::remote_identity;
use crate::rules::toml_file::TomlFile;
use crate::rules::{GIT_RULE, HostRule, Rules, Variable};

/// The keys of a profile that can be granted.
#[derive(Serialize, Deserialize, Debug, Clone, Default, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub struct Grants {
    #[serde(alias = "allow-host")]
    pub allow_host: Vec<HostRule>,
    #[serde(alias = "allow-local")]
    pub allow_local: Vec<NonZeroU16>,
    pub publish: Vec<NonZeroU16>,
    pub lift: Vec<String>,
    // The following keys are written only when used. The paths are canonical.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    #[serde(alias = "plain-builds", skip_serializing_if = "std::ops::Not::not")]
    pub plain_builds: bool,
}

impl Grants {
    /// Each grant as a flag of `run`.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        flags.extend(self.allow_host.iter().map(|host| format!("--allow-host {}", shell_word(&host.0))));
        flags.extend(self.allow_local.iter().map(|port| format!("--allow-local {port}")));
        flags.extend(self.publish.iter().map(|port| format!("--publish {port}")));
        flags.extend(self.lift.iter().map(|rule| format!("--lift {}", shell_word(rule))));
        flags.extend(self.start_flags());
        flags
    }

    /// The flags that a running sandbox cannot get.
    pub fn start_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        flags.extend(self.project.iter().map(|dir| format!("--project {}", shell_word(dir))));
        flags.extend(self.read.iter().map(|path| format!("--read {}", shell_word(path))));
        flags.extend(self.write.iter().map(|path| format!("--write {}", shell_word(path))));
        flags.extend(self.env.iter().map(|name| format!("--env {}", shell_word(name))));
        if self.plain_builds {
            flags.push("--plain-builds".to_owned());
        }
        flags
    }

    pub(crate) fn extend(&mut self, other: Grants) {
        let new = other.without(self);
        self.allow_host.extend(new.allow_host);
        self.allow_local.extend(new.allow_local);
        self.publish.extend(new.publish);
        self.lift.extend(new.lift);
        self.project = new.project.or(self.project.take());
        self.read.extend(new.read);
        self.write.extend(new.write);
        self.env.extend(new.env);
        self.plain_builds |= new.plain_builds;
    }

    /// Has the relative paths of lifted files start at a project on a server.
    pub fn resolve_in(&mut self, project: &Path) {
        for rule in self.lift.iter_mut().filter(|rule| !is_pattern(rule)) {
            *rule = project.join(&rule).components().collect::<PathBuf>().display().to_string();
        }
    }

    fn without(mut self, other: &Grants) -> Grants {
        self.allow_host.retain(|host| !other.allow_host.contains(host));
        self.allow_local.retain(|port| !other.allow_local.contains(port));
        self.publish.retain(|port| !other.publish.contains(port));
        self.lift.retain(|rule| !other.lift.contains(rule));
        self.project.take_if(|dir| other.project.as_ref() == Some(dir));
        self.read.retain(|path| !other.read.contains(path));
        self.write.retain(|path| !other.write.contains(path));
        self.env.retain(|name| !other.env.contains(name));
        self.plain_builds &= !other.plain_builds;
        self
    }

    /// Leaves out what contradicts a run's `flags`, or all its `rules`. A network rule would close an open network.
    pub(crate) fn applicable(mut self, flags: &Rules, rules: &Rules) -> Grants {
        self.lift.retain(|rule| !flags.hide.contains(rule) && !flags.read_only.contains(rule));
        if flags.protect_git {
            self.lift.retain(|rule| rule != GIT_RULE);
        }
        if !rules.containment.takes_further_hosts() && rules.secrets.secret.is_empty() {
            return Grants { allow_host: Vec::new(), allow_local: Vec::new(), publish: Vec::new(), ..self };
        }
        self.allow_local.retain(|port| !rules.containment.publish.contains(port));
        self.publish.retain(|port| !rules.containment.allow_local.contains(port));
        self
    }

    pub(crate) fn add_to(&self, mut rules: Rules) -> Rules {
        // The last value of a variable counts.
        rules.env.splice(..0, self.env.iter().map(|name| Variable { name: name.clone(), value: None }));
        let lift = [rules.lift.as_slice(), &self.lift].concat();
        let open_network = rules.open_network;
        let mut granted = Rules { lift: self.lift.clone(), plain_builds: self.plain_builds, ..Rules::default() };
        granted.containment.allow_host.clone_from(&self.allow_host);
        granted.containment.allow_local.clone_from(&self.allow_local);
        granted.containment.publish.clone_from(&self.publish);
        Rules { lift, open_network, ..granted.over(rules) }
    }
}

/// A sentence with the command that saves a flag.
pub(crate) fn how_to_save(project: &Path, flag: &str) -> String {
    format!("To save that for later runs: `nexus-fuse allow {} {flag} --save`", shell_word(project))
}

/// Whether a value of `--lift` is not the path of a file.
pub(crate) fn is_pattern(rule: &str) -> bool {
    rule == GIT_RULE || rule.contains(['*', '?', '{'])
}

/// The folder of all saved grants. No sandbox shows the configuration around it.
pub(crate) fn folder() -> Option<PathBuf> {
    Some(Environment { root: false, ..Environment::of_process() }.config_file()?.with_file_name("projects"))
}

/// The file of one project, which need not exist.
pub struct GrantFile {
    project: PathBuf,
    folder: PathBuf,
}

impl GrantFile {
    /// `project` is canonical. Without a home directory, there is no file.
    pub fn of(project: &Path) -> Option<GrantFile> {
        Some(GrantFile { project: project.to_owned(), folder: folder()? })
    }

    /// The file of a server's project, whose path starts at the root of the volume.
    pub fn of_server(servers: &str, project: &Path) -> Option<GrantFile> {
        GrantFile::of(&remote_identity(servers, project))
    }

    pub fn path(&self) -> PathBuf {
        self.folder.join(format!("{}.toml", PrivateFolder::key(&self.project)))
    }

    pub fn read(&self) -> CodedResult<Grants> {
        let path = self.path();
        let real = match path.canonicalize() {
            Ok(real) => real,
            // After su(1), the home directory may be another user's.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
                ) =>
            {
                return Ok(Grants::default());
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        if real.parent() != Some(&self.folder.canonicalize()?) {
            return Err(error!(InvalidInput, "{} is a link, whose target a run might change", path.display())
                .hint("replace it with a copy"));
        }
        let grants = TomlFile::read(&path, "profile")?.parse();
        grants.map_err(|error| error.reword(|error| format!("{}, {error}", path.display())))
    }

    pub fn add(&self, grants: &Grants) -> CodedResult<()> {
        self.change(|mut saved| {
            saved.extend(grants.clone());
            if let Some(port) = saved.publish.iter().find(|port| saved.allow_local.contains(port)) {
                return Err(error!(InvalidInput, "port {port} cannot be saved for both --publish and --allow-local")
                    .hint("--forget removes a saved grant"));
            }
            Ok(saved)
        })
    }

    pub fn remove(&self, grants: &Grants) -> CodedResult<()> {
        self.change(|saved| {
            if let Some(flag) = grants.clone().without(&saved).flags().first() {
                return Err(
                    error!(NotFound, "{flag} is not saved for {}", self.project.display()).hint("--list shows what is")
                );
            }
            Ok(saved.without(grants))
        })
    }

    fn change(&self, edit: impl FnOnce(Grants) -> CodedResult<Grants>) -> CodedResult<()> {
        Creation::dir(self.folder.clone()).private().carry_out()?;
        let path = self.path();
        let cannot_write = || format!("cannot write {}", path.display());
        // Two commands at once must not lose each other's grants.
        let lock = File::create(self.folder.join(".lock")).with_context(cannot_write)?;
        lock.lock().with_context(cannot_write)?;
        let grants = edit(self.read()?)?;
        if grants == Grants::default() {
            return std::fs::remove_file(&path).with_context(cannot_write);
        }
        let keys = toml::to_string(&grants).or_code(ErrorCode::InvalidInput)?;
        let text = format!(
            "# For {}\n# `nexus-fuse allow` rewrites this file, and keeps no comments.\n{keys}",
            printable(&self.project)
        );
        AtomicFile::new(&path).mode(0o600).write(text.as_bytes(), SyncScope::Full).map(drop).with_context(cannot_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_saved_grants() {
        let rules = |text: &str| Rules::parse(&TomlFile(text.into()), &[]).unwrap();
        let saved: Grants = TomlFile("publish = [1]\nlift = ['a']".into()).parse().unwrap();
        for (flags, expected) in [
            ("", "--publish 1 --lift a"),
            ("hide = ['a']", "--publish 1"),
            ("no_network = true", "--lift a"),
            ("open_network = true", "--lift a"),
            ("allow_local = [1]", "--lift a"),
        ] {
            let all = rules(flags).over(rules("allow_host = ['a.test']\nhide = ['a']"));
            assert_eq!(saved.clone().applicable(&rules(flags), &all).flags().join(" "), expected, "{flags}");
        }
    }
}
