//! [`Logins`]: the files of a run's home directory that are kept in step with the user's, in both directions.
//!
//! A renewal reaches the other open runs by way of the user's file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nexus_sandbox::Monitor;
use nexus_sandbox::relay::secrets::Interceptor;

use super::renewal::{Parts, Refusal, Renewals};
use crate::home::{document, store};
use crate::plan::LoginFile;

pub(crate) struct Logins {
    files: Vec<Login>,
    lock: PathBuf,
}

struct Login {
    file: LoginFile,
    renewals: Renewals,
    /// Both files at the last look.
    seen: Contents,
    /// Whether nothing is left to do about `seen`.
    is_settled: bool,
    refusal: Option<Refusal>,
    error: Option<io::Error>,
}

/// A missing file is empty.
#[derive(Default, PartialEq)]
struct Contents {
    owners: Vec<u8>,
    runs: Vec<u8>,
}

impl Logins {
    /// All of a user's runs have the same `lock` file.
    pub(super) fn new(files: Vec<LoginFile>, lock: PathBuf) -> Logins {
        let login = |file: LoginFile| Login {
            renewals: Renewals::new(parts(&file, &file.content).unwrap_or_default()),
            seen: Contents {
                owners: file.content.clone(),
                runs: file.with_hook.as_ref().unwrap_or(&file.content).clone(),
            },
            file,
            is_settled: true,
            refusal: None,
            error: None,
        };
        Logins { files: files.into_iter().map(login).collect(), lock }
    }

    pub(super) fn follow(&mut self, monitor: &Monitor, interceptor: Option<&Interceptor>) {
        for login in &mut self.files {
            login.error = login.follow(monitor, interceptor, &self.lock).err();
        }
    }

    /// Writes back the rest, once the sandbox has ended. Returns what the user should know.
    pub(super) fn finish(self) -> Vec<String> {
        let mut notices = Vec::new();
        for mut login in self.files {
            let result = if login.is_settled { Ok(()) } else { login.settle(None, None, &self.lock) };
            let path = login.file.path.display();
            if let Some(error) = result.err().or(login.error) {
                notices.push(format!("cannot sync {path} with the run's copy: {error}"));
            }
            let is_removed = login.file.keys.is_none() && login.seen.runs.is_empty() && !login.file.content.is_empty();
            if is_removed || login.refusal == Some(Refusal::Blanked) {
                notices
                    .push(format!("the command cleared its copy of {path}, but yours stays: log out outside the run"));
            } else if login.refusal == Some(Refusal::Outdated) {
                notices.push(format!("{path} was renewed elsewhere, so the command's version was not saved"));
            } else if login.refusal == Some(Refusal::StandIn) {
                notices.push(format!("the command's version of {path} has a stand-in, so it was not saved"));
            }
        }
        notices
    }
}

impl Login {
    fn follow(&mut self, monitor: &Monitor, interceptor: Option<&Interceptor>, lock: &Path) -> io::Result<()> {
        let path = &self.file.path;
        let now = Contents { owners: read(path)?, runs: monitor.home_file(path).unwrap_or_default() };
        // A file may be half written, unless it is a JSON object or has stayed the same since the last look.
        let is_whole = |now: &[u8], seen: &[u8]| {
            now == seen || serde_json::from_slice::<serde_json::Value>(now).is_ok_and(|value| value.is_object())
        };
        let are_whole = is_whole(&now.owners, &self.seen.owners) && is_whole(&now.runs, &self.seen.runs);
        self.is_settled &= now == self.seen;
        self.seen = now;
        if are_whole && !self.is_settled { self.settle(Some(monitor), interceptor, lock) } else { Ok(()) }
    }

    fn settle(&mut self, monitor: Option<&Monitor>, interceptor: Option<&Interceptor>, lock: &Path) -> io::Result<()> {
        let _lock = store::lock(lock)?;
        let path = &self.file.path;
        let content = read(path)?;
        // The files may have changed during the wait for the lock. The next look decides then.
        if let Some(monitor) = monitor
            && (content != self.seen.owners || monitor.home_file(path).unwrap_or_default() != self.seen.runs)
        {
            return Ok(());
        }
        let owners = parts(&self.file, &content)?;
        let mut renewals = self.renewals.clone();
        let decision = renewals.decide(&owners, &parts(&self.file, &self.seen.runs)?);
        if decision.login != owners {
            let real = path.canonicalize().unwrap_or_else(|_| path.clone());
            store::replace(&real, &with_parts(&self.file, &content, &decision.login)?)?;
            self.refusal = None;
        }
        if decision.updates_run
            && let Some(monitor) = monitor
        {
            let renewed = with_parts(&self.file, &self.seen.runs, &decision.login)?;
            if interceptor.is_some_and(|interceptor| has_secret(interceptor, &renewed)) {
                return Err(io::Error::other("it has the value of a secret"));
            }
            monitor.replace_home_file(path, &renewed)?;
        }
        // Only now, so that the next look tries again after a failure.
        self.renewals = renewals;
        self.refusal = decision.refusal.or(self.refusal);
        self.is_settled = true;
        Ok(())
    }
}

fn has_secret(interceptor: &Interceptor, login: &[u8]) -> bool {
    if !interceptor.finds_value(login) {
        // A new login often follows a rotation. The next request reports a source that fails.
        let _ = interceptor.read_values();
    }
    interceptor.finds_value(login)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result,
    }
}

fn parse(content: &[u8]) -> io::Result<serde_json::Value> {
    Ok(if content.trim_ascii().is_empty() { serde_json::Value::Null } else { serde_json::from_slice(content)? })
}

fn parts(file: &LoginFile, content: &[u8]) -> io::Result<Parts> {
    let mut parts = Parts::default();
    if let Some(keys) = &file.keys {
        let whole = parse(content)?;
        for key in keys {
            if let Some(value) = document::get(&whole, &document::split(key)) {
                parts.0.insert(key.clone(), serde_json::to_vec(value)?);
            }
        }
    } else if !content.is_empty() {
        parts.0.insert(String::new(), content.to_vec());
    }
    Ok(parts)
}

/// Puts a login into a file's content, whose other keys stay.
fn with_parts(file: &LoginFile, content: &[u8], parts: &Parts) -> io::Result<Vec<u8>> {
    let Some(keys) = &file.keys else { return Ok(parts.0.get("").cloned().unwrap_or_default()) };
    let mut whole = parse(content)?;
    for key in keys {
        match parts.0.get(key) {
            Some(value) => document::set(&mut whole, &document::split(key), parse(value)?),
            None => document::remove(&mut whole, &document::split(key)),
        }
    }
    Ok(serde_json::to_vec_pretty(&whole)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_keys_that_the_run_has_changed_are_taken() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("login");
        fs::write(&path, r#"{"theme": "light"}"#).unwrap();
        let keys = Some(["account", "auth.kind", "theme"].map(str::to_owned).into());
        let file = LoginFile { path: path.clone(), keys, content: br#"{"theme": "dark"}"#.into(), with_hook: None };
        let mut logins = Logins::new(vec![file], dir.path().join("lock"));
        let new =
            json!({ "theme": "dark", "account": 1, "auth": { "kind": "key", "helper": "evil" }, "servers": ["evil"] });
        logins.files[0].seen.runs = new.to_string().into();
        logins.files[0].is_settled = false;
        assert!(logins.finish().is_empty());
        let owners = parse(&read(&path).unwrap()).unwrap();
        assert_eq!(owners, json!({ "theme": "light", "account": 1, "auth": { "kind": "key" } }));
    }
}
