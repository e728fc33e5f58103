//! [`Logins`]: the files of a run's home directory that are written back to the user's.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nexus_client::notice::warn;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_sandbox::Monitor;
use serde_json::Value;

use crate::plan::LoginFile;

/// They are written while the command runs too, since a renewed token ends the one that other runs would start with.
#[derive(Default)]
pub struct Logins(Vec<Login>);

struct Login {
    path: PathBuf,
    /// The keys that are written back, unless the whole file is.
    keys: Option<Vec<String>>,
    /// The sandbox's version when it was copied in or last written back.
    saved: Vec<u8>,
    /// Its version at the last look.
    seen: Vec<u8>,
    /// At the last look, the sandbox had none.
    is_missing: bool,
}

impl Logins {
    pub fn new(files: Vec<LoginFile>) -> Logins {
        let login = |file: LoginFile| Login {
            path: file.path,
            keys: file.keys,
            saved: file.content.clone(),
            seen: file.content,
            is_missing: false,
        };
        Logins(files.into_iter().map(login).collect())
    }

    /// Writes back what has changed and then stayed the same since the last call, and so is not half written.
    pub fn follow(&mut self, monitor: &Monitor) {
        for login in &mut self.0 {
            let content = monitor.home_file(&login.path);
            login.is_missing = content.is_none();
            match content {
                // A failure is reported at the end.
                Some(content) if content == login.seen => drop(login.save()),
                Some(content) => login.seen = content,
                None => {}
            }
        }
    }

    /// Writes back the rest, once the sandbox has ended.
    pub fn finish(self) {
        for mut login in self.0 {
            if login.is_missing && login.keys.is_none() && !login.saved.is_empty() {
                // A command that clears its home directory must not log the user out.
                warn(&format!(
                    "the command removed its copy of {}, but yours stays: log out outside the run",
                    login.path.display()
                ));
            }
            login.save().unwrap_or_else(|error| warn(&format!("cannot save {}: {error}", login.path.display())));
        }
    }
}

impl Login {
    fn save(&mut self) -> io::Result<()> {
        if self.seen == self.saved || self.seen.is_empty() {
            return Ok(());
        }
        match &self.keys {
            None => replace(&self.path, &self.seen)?,
            Some(keys) => {
                let parse =
                    |bytes: &[u8]| if bytes.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(bytes) };
                let missing_is_empty = |error: io::Error| {
                    if error.kind() == io::ErrorKind::NotFound { Ok(Vec::new()) } else { Err(error) }
                };
                let mut owners = parse(&fs::read(&self.path).or_else(missing_is_empty)?)?;
                if merge_keys(keys, &parse(&self.saved)?, &parse(&self.seen)?, &mut owners) {
                    replace(&self.path, &serde_json::to_vec_pretty(&owners)?)?;
                }
            }
        }
        self.saved = self.seen.clone();
        Ok(())
    }
}

/// Copies those of `keys` into `owners` that have another value in `new` than in `old`. Returns whether there were any.
fn merge_keys(keys: &[String], old: &Value, new: &Value, owners: &mut Value) -> bool {
    fn get<'a>(value: &'a Value, key: &str) -> Option<&'a Value> {
        key.split('.').try_fold(value, |value, name| value.get(name))
    }
    let mut has_changed = false;
    for key in keys {
        let Some(value) = get(new, key).filter(|value| Some(*value) != get(old, key)) else { continue };
        let place = key.split('.').try_fold(&mut *owners, |parent, name| {
            if parent.is_null() {
                *parent = Value::Object(Default::default());
            }
            Some(parent.as_object_mut()?.entry(name).or_insert(Value::Null))
        });
        if let Some(place) = place {
            *place = value.clone();
            has_changed = true;
        }
    }
    has_changed
}

/// Replaces a file, or the one that it links to, in one step.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    AtomicFile::new(&path).mode(0o600).unique_temporary().write(content, SyncScope::Content).map(drop)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_keys_that_the_run_has_changed_are_taken() {
        let keys = ["account".to_owned(), "auth.kind".to_owned(), "theme".to_owned()];
        let old = json!({ "theme": "dark" });
        let new =
            json!({ "theme": "dark", "account": 1, "auth": { "kind": "key", "helper": "evil" }, "servers": ["evil"] });
        let mut owners = json!({ "theme": "light" });
        assert!(merge_keys(&keys, &old, &new, &mut owners));
        assert_eq!(owners, json!({ "theme": "light", "account": 1, "auth": { "kind": "key" } }));
    }
}
