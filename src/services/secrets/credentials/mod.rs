//! Removes the credentials from a settings file, key by key, and keeps the rest as it is.
//!
//! A setting goes if its key names a credential or its value holds one. A URL loses only its login. A value that only
//! refers to a variable, such as `${NPM_TOKEN}`, is no credential. Comments are filtered too, since old tokens end up
//! there.

mod lines;
mod recognise;
pub mod redaction;
#[cfg(test)]
mod tests;
mod xml;

pub use self::recognise::{has_token, is_secret_setting, is_text};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Syntax {
    Git,
    /// A key and a value on each line, which a backslash continues.
    Flat,
    /// YAML, and Python's INI files: a value goes on in the lines that are indented further.
    Indented,
    Toml,
    Xml,
}

impl Syntax {
    pub fn of(file_name: &str) -> Syntax {
        let name = file_name.to_ascii_lowercase();
        match name.rsplit('.').next().unwrap_or_default() {
            _ if name == "nuget.config" => Syntax::Xml,
            "config" | "worktree" | "gitconfig" | "gitmodules" | "lfsconfig" => Syntax::Git,
            "yml" | "yaml" | "conf" | "cfg" | "ini" | "pypirc" | "condarc" | "mambarc" | "gemrc" => Syntax::Indented,
            "toml" => Syntax::Toml,
            "xml" => Syntax::Xml,
            _ => Syntax::Flat,
        }
    }
}

/// What a filter removes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unwanted {
    Credentials,
    /// The settings that choose an HTTP proxy.
    Proxies,
}

/// Returns `None` if there is nothing to remove. The name `config` stands for git's syntax.
pub fn without_credentials(file_name: &str, text: &str) -> Option<String> {
    without(Unwanted::Credentials, Syntax::of(file_name), text)
}

/// Returns `None` if there is nothing to remove.
pub fn without(unwanted: Unwanted, syntax: Syntax, text: &str) -> Option<String> {
    let kept = if syntax == Syntax::Xml { xml::filter(unwanted, text) } else { lines::filter(unwanted, syntax, text) };
    (kept != text).then_some(kept)
}

impl Unwanted {
    fn matches(self, key: &str, value: &str) -> bool {
        match self {
            Unwanted::Credentials => recognise::is_credential(key, value),
            Unwanted::Proxies => recognise::is_proxy_key(key),
        }
    }

    /// What may stay of a text whose key, if it has one, is wanted.
    fn clean(self, text: &str) -> Option<String> {
        if self == Unwanted::Proxies {
            return Some(text.to_owned());
        }
        let text = recognise::without_logins(text);
        (!recognise::holds_credential(&text)).then_some(text)
    }
}
