//! Finds the commands in an agent's settings, the words in a command, and the credentials in a script.

use std::path::Path;

use crate::home::document::{self, Text};

/// How the names of the keys end whose values an agent runs or loads. Other keys, such as those of permissions, name the
/// very paths that must stay hidden.
const LOADING_KEYS: [&str; 11] =
    ["command", "cmd", "args", "notify", "helper", "file", "path", "cwd", "plugin", "instructions", "prompt"];
const SECRET_NAMES: [&str; 6] = ["token", "secret", "password", "key", "bearer", "passwd"];
const TOKEN_PREFIXES: [&str; 8] = ["sk-", "ghp_", "gho_", "github_pat_", "glpat-", "xoxb-", "xoxp-", "AKIA"];

/// A command or path in the settings.
pub(crate) struct Use {
    pub text: String,
    /// The program's job is to print a credential, which it may contain in any form.
    pub gives_credential: bool,
}

fn is_loading(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name == "read" || LOADING_KEYS.iter().any(|end| name.ends_with(end))
}

/// What a settings file runs or loads, except under the keys in `ignored`.
pub(super) fn uses(path: &Path, content: &[u8], ignored: &[String]) -> Vec<Use> {
    let texts = match document::parse(path, content) {
        Some(mut whole) => {
            for key in ignored {
                document::remove(&mut whole, &document::split(key));
            }
            document::texts(&whole)
        }
        None => texts_by_line(&String::from_utf8_lossy(content)),
    };
    let mut uses = Vec::new();
    for Text { key, value } in texts {
        let has_name =
            |ends: &[&str]| key.iter().any(|name| ends.iter().any(|end| name.to_ascii_lowercase().ends_with(end)));
        // A variable such as PATH is no reference.
        if key.last().is_some_and(|name| is_loading(name)) && !key.iter().any(|name| name == "env" || name == "deny") {
            uses.push(Use { text: value, gives_credential: has_name(&["helper", "auth"]) });
        }
    }
    uses
}

/// For YAML, and JSON with comments. A line without a key continues the one before.
fn texts_by_line(content: &str) -> Vec<Text> {
    let mut texts = Vec::new();
    let mut key = Vec::new();
    for line in content.lines().map(str::trim).filter(|line| !line.starts_with('#') && !line.starts_with("//")) {
        if let Some((names, _)) = line.rsplit_once(':') {
            key = words(names).filter(|name| is_loading(name)).map(str::to_owned).collect();
        }
        texts.push(Text { key: key.clone(), value: line.to_owned() });
    }
    texts
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "\"'`;|&<>()[]{},=:".contains(c)).filter(|word| !word.is_empty())
}

/// All that may be a path in a command or script, with `~` for the home directory.
pub(super) fn candidates(text: &str) -> Vec<String> {
    let mut text = text.to_owned();
    for home in ["\"${HOME}\"", "\"$HOME\"", "${HOME}", "$HOME"] {
        text = text.replace(home, "~");
    }
    // A path with spaces is a whole value, or is quoted, or has them escaped.
    let quoted = text.split(['"', '\'']).filter(|part| part.contains(' ') && part.starts_with(['/', '~']));
    let mut all: Vec<_> = quoted.map(str::to_owned).collect();
    all.extend(words(&text.replace("\\ ", "\0")).map(|word| word.replace('\0', " ")));
    all.sort();
    all.dedup();
    all
}

/// Whether a text has a literal credential. Guard hooks and status lines are full of words such as "secret" and "token",
/// so a name alone does not count.
pub(super) fn has_credential(text: &str) -> bool {
    text.lines().any(|line| {
        let is_private_key = line.trim_start().starts_with("-----BEGIN") && line.contains("PRIVATE KEY");
        let has_password = |url: &str| {
            let user = url.split_once('@').map_or("", |(user, _)| user);
            user.contains(':') && !user.contains(['/', '$', '{', '[', '<', ' '])
        };
        let is_token = |word: &str| word.len() >= 20 && TOKEN_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        is_private_key
            || line.split("://").skip(1).any(has_password)
            || words(line).any(is_token)
            || assigns_secret(line)
    })
}

fn assigns_secret(line: &str) -> bool {
    if !line.contains(['=', ':']) {
        return false;
    }
    let parts: Vec<_> =
        line.split([' ', '\t', '"', '\'', '=', ':', ',', ';']).filter(|part| !part.is_empty()).collect();
    parts.iter().zip(parts.iter().skip(1)).any(|(name, value)| {
        let is_literal = value.len() >= 7 && value.chars().all(|c| c.is_ascii_alphanumeric() || "-_+/.".contains(c));
        // Other words are variables or prose.
        let is_random = value.contains(|c: char| c.is_ascii_digit()) || value.contains('-') && line.contains('=');
        is_literal && is_random && SECRET_NAMES.iter().any(|end| name.to_ascii_lowercase().ends_with(end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_may_speak_of_secrets_but_not_have_one() {
        for line in ["TOKEN=$(jq .used)", "SECRET='sk-[a-z]{20}'", "grep 'BEGIN PRIVATE KEY'", "key = os.environ"] {
            assert!(!has_credential(line), "{line}");
        }
        for line in ["export API_KEY=dummy-value", "curl -H 'Authorization: Bearer abc12345'", "https://me:pw@host/"] {
            assert!(has_credential(line), "{line}");
        }
    }
}
