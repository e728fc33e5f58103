//! [`AnswerFile`]: a copied file of which a few keys, such as "this folder is trusted", last for the project.
//!
//! They never reach the user's own file: trusting a folder inside a sandbox says nothing about a session outside.

use std::io;
use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::document;
use super::store::{self, Store};
use crate::machine::Machine;
use crate::preset::PROJECT;

pub(crate) struct AnswerFile {
    pub path: PathBuf,
    questions: Vec<Question>,
    /// The run's file at the last look, and at first what it starts with.
    pub content: Vec<u8>,
    /// Whether this run has changed an answer.
    pub is_answered: bool,
}

struct Question {
    key: Vec<String>,
    /// The file that keeps the answer.
    record: PathBuf,
    answer: Answer,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    value: Option<Value>,
    /// What the user's own file had at the time. Once that changes, it wins.
    owners: Option<Value>,
}

impl AnswerFile {
    /// Takes the user's file, leaves out the entries of other projects, and adds the kept answers. `dirs` are the paths
    /// under which an agent may list the project. Returns `None` if the file cannot be parsed.
    pub(crate) fn plan(
        path: &Path,
        keys: &[String],
        dirs: &[PathBuf],
        store: &Store,
        machine: &Machine,
    ) -> Option<AnswerFile> {
        let mut content = machine.host.read(path).unwrap_or_default();
        let original = document::parse(path, &content)?;
        let mut shown = original.clone();
        let keys: Vec<_> = keys.iter().map(|key| document::split(key)).collect();
        // An agent that starts in a part of a repository takes the entry of its top.
        let mut above = dirs.first()?.ancestors().take_while(|dir| Some(*dir) != machine.home.as_deref());
        let top = above.find(|dir| machine.exists(&dir.join(".git")));
        let is_own = |entry: &Path| Some(entry) == top || dirs.iter().any(|dir| entry.starts_with(dir));
        for key in &keys {
            if let Some(position) = key.iter().position(|name| name == PROJECT)
                && let Some(table) = document::table_mut(&mut shown, key.split_at(position).0)
            {
                table.retain(|name, _| is_own(name.as_ref()));
            }
        }
        let mut questions: Vec<Question> = Vec::new();
        for pattern in &keys {
            // An answer for a folder also counts for the projects in it.
            for dir in dirs.iter().flat_map(|dir| dir.ancestors()) {
                let key: Vec<_> = pattern.iter().map(|name| name.replace(PROJECT, &dir.to_string_lossy())).collect();
                if questions.iter().any(|question| question.key == key) {
                    continue;
                }
                let name = format!("{}\n{}", path.display(), key.join("\n"));
                let record = store.dir.join("answers").join(PrivateFolder::key(name.as_ref()));
                let owners = document::get(&original, &key).cloned();
                let answer = match machine.host.read(&record).map(|json| serde_json::from_slice::<Answer>(&json)) {
                    Some(Ok(kept)) if kept.owners == owners => kept,
                    _ => Answer { value: owners.clone(), owners },
                };
                if let Some(value) = &answer.value {
                    document::set(&mut shown, &key, value.clone());
                }
                questions.push(Question { key, record, answer });
            }
        }
        if shown != original {
            content = document::encode(path, &shown)?;
        }
        Some(AnswerFile { path: path.to_owned(), questions, content, is_answered: false })
    }

    /// Keeps the answers that have changed in the run's file.
    pub(crate) fn follow(&mut self, content: Vec<u8>) -> io::Result<()> {
        if content == self.content {
            return Ok(());
        }
        self.content = content;
        let Some(now) = document::parse(&self.path, &self.content) else { return Ok(()) };
        for Question { key, record, answer } in &mut self.questions {
            // A table or a list could carry further settings.
            if let Some(value @ (Value::Bool(_) | Value::Number(_) | Value::String(_))) = document::get(&now, key)
                && answer.value.as_ref() != Some(value)
            {
                answer.value = Some(value.clone());
                self.is_answered = true;
                store::replace(record, &serde_json::to_vec(answer)?)?;
            }
        }
        Ok(())
    }
}
