//! [`Environment`]: the variables of the process, without empty ones and without pasted whitespace.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::text::unpadded;

/// A snapshot of environment variables. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default)]
pub(crate) struct Environment {
    variables: BTreeMap<String, String>,
    home: Option<PathBuf>,
}

impl Environment {
    /// The environment of this process.
    pub(crate) fn of_process() -> Environment {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Environment::new(variables, std::env::home_dir())
    }

    pub(super) fn new(variables: impl Iterator<Item = (String, String)>, home: Option<PathBuf>) -> Environment {
        let variables = variables.map(|(name, value)| (name, unpadded(&value).to_owned()));
        Environment { variables: variables.filter(|(_, value)| !value.is_empty()).collect(), home }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// The value of the first of these variables that is set.
    pub(super) fn first(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }

    /// The variables with this prefix that are settings of the client library.
    pub(super) fn settings<K: std::str::FromStr>(&self, prefix: &str) -> Vec<(K, &str)> {
        let named = self.variables.iter().filter(|(name, _)| name.starts_with(prefix));
        named.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str()))).collect()
    }

    /// A path with a leading `~/` replaced by the home directory.
    pub(super) fn path(&self, text: &str) -> PathBuf {
        match (text.strip_prefix("~/"), &self.home) {
            (Some(rest), Some(home)) => home.join(rest),
            _ => text.into(),
        }
    }
}
