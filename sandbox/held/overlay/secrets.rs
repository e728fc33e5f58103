//! [`Secrets`]: decides what a run sees of a file whose name or content marks it as a secret.
//!
//! | The file | The run sees |
//! |---|---|
//! | is only inspected, and has no secret or was written by a run | the file |
//! | is tracked by git | the version in the index, which it could read anyway |
//! | is masked, or has a name such as `.env.qa` | its variables, with stand-ins for their values |
//! | has settings besides its credentials | those settings |
//! | otherwise | nothing |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use nexus_history::rules::Subtree;
use nexus_history::rules::git::commits::Commits;
use nexus_history::rules::git::index::{INDEX, Index};
use nexus_history::rules::path::{ancestors, below, entries_within, file_name, join};
use nexus_hostfs::parts::split;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::vfs::{Handle, OpenFlags};
use nexus_kernel::{Error, FileId, Result};
use nexus_services::api::Redaction;
use nexus_services::holding::PathRules;
use nexus_services::secrets::credentials::{has_token, is_secret_setting, is_text, redaction, without_credentials};
use nexus_services::secrets::dotenv;
use serde_json::Value;

use super::Project;
use crate::blobs::{Blob, Blobs, MAX_PARSED_BYTES};
use crate::change::{Content, Original, Version, raw};
use crate::config::is_config_path;
use crate::path_fs::Stream;
use crate::repository::Repository;

const MAX_VERDICTS: usize = 10_000;
/// The most tracked files that the substitute of a directory has.
const MAX_SUBSTITUTES: usize = 10_000;
const KEY_MARKERS: [&str; 4] =
    ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "PuTTY-User-Key-File-", "AGE-SECRET-KEY-"];
const JSON_MARKERS: [&str; 3] = ["private_key", "client_secret", "refresh_token"];
/// The folders of a program's messages, in which `password` is the key of a label.
const TRANSLATIONS: [&str; 9] =
    ["i18n", "l10n", "lang", "langs", "languages", "locale", "locales", "messages", "translations"];
/// The parts of a name that mark a file as a pattern for the real one.
const EXAMPLES: [&str; 5] = ["example", "sample", "template", "dist", "defaults"];
const MIN_PHRASES: usize = 2;
const MIN_KEY_BYTES: usize = 16;

pub(crate) enum Shown {
    Real,
    Nothing,
    /// By path. The substitute of a directory has several.
    Substitute(BTreeMap<Vec<u8>, Substitute>),
}

pub(crate) struct Substitute {
    pub version: Version,
    pub original: Original,
}

pub(crate) struct Verdict {
    pub shown: Shown,
    /// The path of the index, if a change of that could change the verdict.
    index: Option<Vec<u8>>,
    /// Changes with the file and that index.
    pub stamp: u64,
}

#[derive(Default)]
pub(crate) struct Secrets {
    verdicts: HashMap<Vec<u8>, Arc<Verdict>>,
    /// The untracked files that the run has seen without their credentials.
    filtered: BTreeSet<Vec<u8>>,
    /// The digests of the inspected files that runs have written themselves, such as the keys of a test.
    pub written: BTreeSet<String>,
    /// The inspected files that the run has open for writing.
    pub writing: HashMap<Handle, FileId>,
}

/// What a search of a file's content has found.
#[derive(PartialEq, Debug)]
enum Finding {
    Harmless,
    Secret,
    /// What is left without the credentials.
    Filtered(String),
}

fn has_part(name: &str, wanted: &[&str]) -> bool {
    name.split(['.', '~']).skip(1).any(|part| wanted.contains(&part))
}

fn inspect(path: &[u8], content: &[u8]) -> Finding {
    let path = String::from_utf8_lossy(path).to_lowercase();
    let name = path.rsplit('/').next().unwrap_or_default();
    let has_part = |wanted: &[&str]| has_part(name, wanted);
    let text = String::from_utf8_lossy(content);
    let is_translation = is_translation(&path, &text);
    let contains = |markers: &[&str]| markers.iter().any(|marker| text.contains(marker));
    let is_secret = if contains(&KEY_MARKERS) {
        true
    } else if has_part(&EXAMPLES) || has_part(&["pem", "ppk"]) {
        false
    } else if has_part(&["json"]) {
        // A tokenizer's settings have keys such as "bos_token", so only some names get this test.
        let is_named_so = ["secret", "credential", "token.json", "auth.json"].iter().any(|word| name.contains(word));
        let is_credential = |key: &str, value: &str| {
            (is_named_so || JSON_MARKERS.contains(&key))
                && is_secret_setting(key, value)
                && !(is_translation && is_message(value))
        };
        match serde_json::from_str(text.trim_start_matches('\u{feff}')) {
            _ if has_token(&text) => true,
            Ok(json) => has_string("", &json, &is_credential),
            Err(_) => JSON_MARKERS.iter().any(|key| text.contains(&format!("\"{key}\""))),
        }
    } else if is_translation && has_part(&["yml", "yaml"]) && has_only_messages(&text) {
        has_token(&text)
    } else if has_part(&["key", "p8", "p12", "pfx", "jks", "keystore"]) {
        let is_one_word = text.trim().len() >= MIN_KEY_BYTES && !text.trim().contains(char::is_whitespace);
        // Keynote's presentations are zip files with this extension.
        (is_one_word || str::from_utf8(content).is_err()) && !content.starts_with(b"PK\x03\x04")
    } else if content.len() as u64 >= MAX_PARSED_BYTES || content.contains(&0) {
        true
    } else {
        return without_credentials(name, &text).map_or(Finding::Harmless, Finding::Filtered);
    };
    if is_secret { Finding::Secret } else { Finding::Harmless }
}

/// A run can rename a folder, so the text must read like messages too.
fn is_translation(path: &str, text: &str) -> bool {
    let is_phrase = |part: &&str| {
        part.starts_with(|c: char| c.is_alphabetic() && !c.is_lowercase()) && (part.contains(' ') || !part.is_ascii())
    };
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    path.rsplit('/').skip(1).take(3).any(|dir| TRANSLATIONS.contains(&dir.trim_matches('_')))
        && lines.flat_map(|line| line.split(['"', '\'', ':'])).map(str::trim).filter(is_phrase).count() >= MIN_PHRASES
}

/// Whether a value begins as a label or a sentence does, and consists of words.
fn is_message(value: &str) -> bool {
    let is_code = !value.contains(' ') && value.chars().skip(1).any(|c| c.is_uppercase() || c.is_ascii_digit());
    value.starts_with(|c: char| c.is_alphabetic() && !c.is_lowercase())
        && is_text(value)
        && !is_code
        && !value.contains("://")
}

/// Whether each line of a YAML file is a comment, opens a section, or has a message.
fn has_only_messages(text: &str) -> bool {
    is_text(text)
        && text.lines().map(str::trim).all(|line| match line.split_once(": ") {
            Some((_, value)) => is_message(value.trim().trim_matches(['"', '\''])),
            None => line.is_empty() || line == "---" || line.starts_with('#') || line.ends_with(':'),
        })
}

/// Whether any string of a document passes a test, which gets its key too.
fn has_string(key: &str, value: &Value, test: &dyn Fn(&str, &str) -> bool) -> bool {
    match value {
        Value::String(text) => test(key, text),
        Value::Array(items) => items.iter().any(|item| has_string(key, item, test)),
        Value::Object(fields) => fields.iter().any(|(key, value)| has_string(key, value, test)),
        _ => false,
    }
}

fn read(project: &Project, file: FileId) -> Result<Vec<u8>> {
    Stream::open(&*project.real.fs, file, OpenFlags::READ)?.read_up_to(MAX_PARSED_BYTES)
}

/// The text of a file of `--mask`. It is hidden while its owner's edit leaves it unreadable.
fn masked(project: &Project, path: &[u8], file: &Attr) -> Result<Option<String>> {
    let origin = &project.origin;
    if file.inode.kind != FileKind::Regular || !origin.is_masked(path) {
        return Ok(None);
    }
    if let Some(found) = &origin.redaction
        && file_name(path) == Redaction::FILE.as_bytes()
    {
        return Ok(redaction::apply(&String::from_utf8_lossy(&read(project, file.node)?), found));
    }
    Ok(with_stand_ins(project, &read(project, file.node)?))
}

/// The variables of a file without their values, except those of `--unmask`. Returns `None` if it cannot be parsed.
fn with_stand_ins(project: &Project, content: &[u8]) -> Option<String> {
    let assignments = dotenv::parse(content).ok()?.assignments;
    Some(dotenv::write(&dotenv::mask(assignments, &project.origin.unmasked, &project.origin.secrets)))
}

fn stamp(project: &Project, file: &Inode, index: Option<&[u8]>) -> Result<u64> {
    let index = index.map(|path| project.real.inode(path)).transpose()?.flatten();
    let mut hasher = DefaultHasher::new();
    for inode in index.iter().chain([file]) {
        (inode.size, inode.ctime.sec, inode.ctime.nsec, inode.btime.nsec).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

impl Secrets {
    /// Notes that the run has written a real file, or has had it under a name that is not inspected.
    pub(super) fn note_written(&mut self, project: &Project, file: FileId, name: &[u8]) {
        if let Ok(content) = read(project, file)
            && (dotenv::is_file_name(name) || inspect(name, &content) != Finding::Harmless)
            && let Ok(blob) = Blob::of(&mut &content[..])
        {
            self.written.insert(blob.digest);
            self.verdicts.clear();
        }
    }

    /// The files that the run has seen without their credentials, and that git has begun to track since.
    pub(crate) fn staged_without_secrets(&self, project: &Project) -> Vec<Vec<u8>> {
        let is_staged = |path: &[u8]| {
            let repository = Repository::around(&project.real, &project.origin, split(path).0)?;
            let index = Index::read(&Subtree { files: &project.real, dir: &repository.git_dir }).ok()??;
            Some(index.paths.contains_key(below(path, &repository.work_tree)?))
        };
        self.filtered.iter().filter(|path| !is_config_path(path) && is_staged(path) == Some(true)).cloned().collect()
    }

    pub(super) fn judge(
        &mut self,
        project: &Project,
        blobs: &Blobs,
        rules: &PathRules,
        file: &Attr,
    ) -> Result<Arc<Verdict>> {
        let path = rules.path();
        if !rules.is_secret() && self.writing.values().any(|open| *open == file.node) {
            return Ok(Arc::new(Verdict { shown: Shown::Real, index: None, stamp: 0 }));
        }
        if let Some(known) = self.verdicts.get(&path)
            && known.stamp == stamp(project, &file.inode, known.index.as_deref())?
        {
            return Ok(known.clone());
        }
        let verdict = Arc::new(self.examine(project, blobs, rules, file)?);
        if self.verdicts.len() >= MAX_VERDICTS {
            self.verdicts.clear();
        }
        self.verdicts.insert(path, verdict.clone());
        Ok(verdict)
    }

    fn examine(&mut self, project: &Project, blobs: &Blobs, rules: &PathRules, file: &Attr) -> Result<Verdict> {
        let path = rules.path();
        let mut verdict = Verdict { shown: Shown::Real, index: None, stamp: stamp(project, &file.inode, None)? };
        let mut finding = masked(project, &path, file)?.map_or(Finding::Secret, Finding::Filtered);
        let mut is_example = false;
        if !rules.is_secret() {
            if file.inode.kind != FileKind::Regular {
                return Ok(verdict);
            }
            let content = match read(project, file.node) {
                // The run could rename it, and then change its mode.
                Err(Error::AccessDenied) => return Ok(Verdict { shown: Shown::Nothing, ..verdict }),
                content => content?,
            };
            finding = inspect(below(&path, &project.origin.project()).unwrap_or(&path), &content);
            // No search can tell which values are secret, so all are masked.
            if dotenv::is_file_name(file_name(&path)) && finding != Finding::Secret {
                is_example = has_part(&String::from_utf8_lossy(file_name(&path)).to_lowercase(), &EXAMPLES);
                finding = match with_stand_ins(project, &content) {
                    Some(text) if text.as_bytes() == content => Finding::Harmless,
                    Some(text) => Finding::Filtered(text),
                    None => Finding::Secret,
                };
            }
            if finding == Finding::Harmless || self.written.contains(&Blob::of(&mut &content[..])?.digest) {
                return Ok(verdict);
            }
        }
        let mut substitutes = BTreeMap::new();
        if !is_config_path(&path)
            && let Some(repository) = Repository::around(&project.real, &project.origin, split(&path).0)
            && project.rules_at(&join(&repository.common_dir, b"objects"))?.is_readable()
        {
            let index = join(&repository.git_dir, INDEX);
            // Taken first, so that a change while the index is read is noticed.
            let with_index = stamp(project, &file.inode, Some(&index))?;
            substitutes = staged(project, blobs, &repository, &path, &file.inode)?;
            let is_committed = substitutes.get(&path).is_some_and(|own| own.original == Original::Committed);
            // The owner's edits of a tracked `.env.example` are meant to be published.
            if (is_committed || is_example && !substitutes.is_empty()) && !rules.is_secret() {
                return Ok(verdict);
            }
            if !is_committed {
                verdict.index = Some(index);
                verdict.stamp = with_index;
            }
        }
        if let Finding::Filtered(text) = finding
            && substitutes.is_empty()
        {
            let version = Version::new(Content::File(blobs.add_bytes(text.as_bytes())?), &file.inode);
            self.filtered.insert(path.clone());
            substitutes.insert(path, Substitute { version, original: Original::Secret });
        }
        verdict.shown = if substitutes.is_empty() { Shown::Nothing } else { Shown::Substitute(substitutes) };
        Ok(verdict)
    }
}

/// The versions that git's index has at and below a path.
fn staged(
    project: &Project,
    blobs: &Blobs,
    repository: &Repository,
    top: &[u8],
    like: &Inode,
) -> Result<BTreeMap<Vec<u8>, Substitute>> {
    let files = &project.real;
    let mut found = BTreeMap::new();
    let Ok(Some(index)) = Index::read(&Subtree { files, dir: &repository.git_dir }) else { return Ok(found) };
    let entries: Vec<_> =
        entries_within(&index.paths, below(top, &repository.work_tree).unwrap_or(top)).take(MAX_SUBSTITUTES).collect();
    if entries.is_empty() {
        return Ok(found);
    }
    let common_dir = Subtree { files, dir: &repository.common_dir };
    let Ok(objects) = Commits::open(&common_dir) else { return Ok(found) };
    for (name, versions) in entries {
        let path = join(&repository.work_tree, name);
        let Some(entry) = versions.first() else { continue };
        let Some(Ok(data)) = entry.needed_object().map(|id| objects.blob(&id)) else { continue };
        let Some(inode) = files.inode(&path)?.filter(|inode| !inode.is_dir()) else { continue };
        let content = if inode.kind == FileKind::Symlink {
            Content::Symlink(raw(&data))
        } else {
            Content::File(blobs.add_bytes(&data)?)
        };
        let version = Version::new(content, &inode);
        let is_same = files.version(&path, None).ok().flatten().as_ref() == Some(&version);
        for (dir, _) in ancestors(&path).take_while(|(dir, _)| dir.len() >= top.len()) {
            found.insert(
                dir.to_vec(),
                Substitute { version: Version::new(Content::Directory, like), original: Original::Secret },
            );
        }
        found.insert(
            path,
            Substitute { version, original: if is_same { Original::Committed } else { Original::Secret } },
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_decides_where_a_name_only_suggests_a_secret() {
        let key = concat!("-----BEGIN EC PRIVATE", " KEY-----\n");
        for (name, content, expected) in [
            ("a.pem", key, Finding::Secret),
            ("a.pem", "-----BEGIN CERTIFICATE-----\nMIIB\n", Finding::Harmless),
            ("app.key", "0123456789abcdef0123\n", Finding::Secret),
            ("answers.key", "1 a\n2 c\n", Finding::Harmless),
            ("credentials.json", "{\"client_secret\": \"a\"}", Finding::Secret),
            ("credentials.json", "{\"title\": \"Sign in\"}", Finding::Harmless),
            ("secrets.json", "{\"db\": {\"password\": \"dummy\"}}", Finding::Secret),
            ("de/auth.json", r#"{"password": "Passwort", "client_secret": "Geheimer Wert"}"#, Finding::Harmless),
            (
                "locales/hr/auth.json",
                r#"{"password": "Lozinka", "a": "Prikaži", "b": "Prijavi se"}"#,
                Finding::Harmless,
            ),
            ("locales/en/secrets.yml", "title: Sign in\npassword: At least 8 letters\n", Finding::Harmless),
            ("locales/en/auth.json", r#"{"password": "dummy4711", "a": "Log in", "b": "Log out"}"#, Finding::Secret),
            ("locales/auth.json", r#"{"password": "dummy-words", "a": "Log in", "b": "Log out"}"#, Finding::Secret),
            ("locales/secrets.json", r#"{"password": "Sunshine"}"#, Finding::Secret),
            ("auth.json", r#"{"header": "Bearer dummy4711"}"#, Finding::Secret),
            ("tokenizer.json", "{\"bos_token\": \"start\"}", Finding::Harmless),
            (".env.example", "TOKEN=yours\n", Finding::Harmless),
            (".env.qa", "PORT=1\nTOKEN=dummy\n", Finding::Filtered("PORT=1\n".into())),
        ] {
            assert_eq!(inspect(name.as_bytes(), content.as_bytes()), expected, "{name}");
        }
    }
}
