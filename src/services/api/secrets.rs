//! [`SecretRules`]: the secrets that a command can use but not read. These types never hold a value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SecretRules {
    /// By the name of the secret. A host has its port unless that is 443.
    pub hosts: BTreeMap<String, Vec<String>>,
    /// Those hosts that take only reads, new pull requests and the pushes of `push`.
    pub forges: Vec<String>,
    /// The starts of SSH URLs, each with the host that git asks over HTTPS instead.
    pub ssh_prefixes: BTreeMap<String, String>,
    pub push: Option<AllowedPush>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AllowedPush {
    pub host: String,
    /// The path, without `.git` and without slashes at its ends.
    pub repository: String,
    pub branches: Vec<String>,
}

impl SecretRules {
    pub const STAND_IN_PREFIX: &str = "nexus-stand-in-";
    /// Redacting a shorter value would damage texts that have it by chance.
    pub const MIN_VALUE_BYTES: usize = 8;

    pub fn is_forge_token(name: &str) -> bool {
        let starts = ["GIT_", "GH_", "GITHUB_", "GITLAB_", "GL_", "GITEA_", "FORGEJO_", "BITBUCKET_"];
        starts.iter().any(|start| name.starts_with(start))
    }

    pub fn is_name(text: &str) -> bool {
        // As in 2FA_SECRET. Another word that starts with a digit is more likely a value.
        let is_conventional = text.contains('_') && !text.contains(char::is_lowercase);
        (is_conventional || text.starts_with(|first: char| !first.is_ascii_digit()))
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    }

    /// What a command has in place of a value. It is the same in every run, since programs store it and ask the user
    /// about a new key. The zeros satisfy those that demand 32 characters.
    pub fn stand_in(name: &str) -> String {
        format!("{}{name}-0000000000000000", Self::STAND_IN_PREFIX)
    }
}
