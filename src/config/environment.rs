//! [`Environment`]: the current user, and that user's default config and data directories.

use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

/// The user and the XDG directories, which determine the default paths.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Environment {
    /// Whether the user is root.
    pub root: bool,
    /// The user's home directory.
    pub home: Option<PathBuf>,
    /// `XDG_CONFIG_HOME`, if absolute.
    pub config_home: Option<PathBuf>,
    /// `XDG_STATE_HOME`, if absolute.
    pub state_home: Option<PathBuf>,
}

impl Environment {
    /// The environment of this process.
    pub fn of_process() -> Environment {
        let dir = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        Environment {
            root: rustix::process::geteuid().is_root(),
            // Falls back to the user database if HOME is not set, as when an ordinary user runs mount(8).
            home: std::env::home_dir().filter(|path| path.is_absolute()),
            config_home: dir("XDG_CONFIG_HOME"),
            state_home: dir("XDG_STATE_HOME"),
        }
    }

    /// The path of the default configuration file, which need not exist.
    pub fn config_file(&self) -> Option<PathBuf> {
        if self.root {
            return Some(PathBuf::from("/etc/nexus/config.toml"));
        }
        let dir = self.config_home.clone().or_else(|| self.home.as_ref().map(|home| home.join(".config")))?;
        Some(dir.join("nexus/config.toml"))
    }

    /// The directory that holds named volumes.
    pub fn volumes(&self) -> Result<PathBuf> {
        if self.root {
            return Ok(PathBuf::from("/var/lib/nexus"));
        }
        self.state_home
            .clone()
            .or_else(|| self.home.as_ref().map(|home| home.join(".local/state")))
            .map(|dir| dir.join("nexus"))
            .ok_or_else(|| Error::Setting {
                place: "HOME".to_owned(),
                problem: "is not set, so there is no default data directory: name one with --data".to_owned(),
            })
    }

    /// The data directory of a volume that is given by name or by path. Anything with a slash is a path.
    pub fn volume(&self, name: &Path) -> Result<PathBuf> {
        let bytes = name.as_os_str().as_encoded_bytes();
        if bytes.contains(&b'/') {
            return std::path::absolute(name).map_err(|error| Error::io(format!("resolve {}", name.display()), error));
        }
        if bytes.is_empty() || bytes.starts_with(b".") {
            return Err(Error::Setting {
                place: format!("volume {:?}", name.display().to_string()),
                problem: "a volume name must not be empty or begin with a dot (a path must contain a slash)".to_owned(),
            });
        }
        Ok(self.volumes()?.join(name))
    }
}
