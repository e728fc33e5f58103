//! Reads a store file, and the model and tuple files that it names.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use encoding_rs::UTF_8;

use super::format::{Store, TupleEntry};
use super::{csv, expansion};
use crate::error::{Error, Result, printable};
use crate::limits::{MAX_FILE_BYTES, MAX_STORE_TUPLES, MAX_YAML_EXPANSION, MAX_YAML_NESTING};
use crate::model::{Model, NO_MODULES};
use crate::tuple::Tuple;

/// A text file without a byte order mark, in which every line ends in `\n`.
pub(super) struct TextFile {
    path: PathBuf,
    text: String,
}

impl TextFile {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut file = Self { path: path.to_owned(), text: String::new() };
        if file.extension() == "mod" {
            return Err(file.error(NO_MODULES));
        }
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|opened| opened.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
        if read.map_err(|error| file.error(format!("cannot read the file: {error}")))? as u64 > MAX_FILE_BYTES {
            return Err(file.error(format!("the file is larger than {} MiB", MAX_FILE_BYTES >> 20)));
        }
        // Windows tools write UTF-16 with a byte order mark.
        let (text, encoding, has_errors) = UTF_8.decode(&bytes);
        if has_errors {
            let line =
                1 + text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER).filter(|c| *c == '\n').count();
            return Err(file.error(format!("line {line} is not valid {}: save the file as UTF-8", encoding.name())));
        }
        file.text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
        if !file.text.is_empty() && !file.text.ends_with('\n') {
            file.text.push('\n');
        }
        Ok(file)
    }

    pub(super) fn error(&self, message: impl ToString) -> Error {
        Error::File { path: self.path.clone(), message: printable(message) }
    }

    pub(super) fn store(&self) -> Result<Store> {
        self.yaml()
    }

    /// Parses the model of this store file.
    pub(super) fn model(&self, store: &Store) -> Result<Model> {
        match (&store.model, &store.model_file) {
            (Some(text), None) => Model::parse(text).map_err(|error| self.inline_model_error(error)),
            (None, Some(name)) => {
                let file = self.sibling(name)?;
                Model::parse(&file.text).map_err(|error| file.error(error))
            }
            _ => Err(self.error("a store file needs either \"model\" or \"model_file\"")),
        }
    }

    /// Reads and validates the tuples of this store file or of one of its tests. `key` locates the inline ones.
    pub(super) fn tuples(
        &self,
        model: &Model,
        key: &str,
        inline: Option<Vec<TupleEntry>>,
        files: impl IntoIterator<Item = PathBuf>,
    ) -> Result<Vec<Tuple>> {
        let (mut tuples, mut conditions) = (Vec::new(), HashMap::new());
        let mut add = |file: &Self, place: String, tuple: Tuple| {
            model.validate_tuple(&tuple).map_err(|error| file.error(format!("{place}: {error}")))?;
            let identity = (tuple.object.clone(), tuple.relation.clone(), tuple.user.clone());
            if conditions.insert(identity, tuple.condition.clone()).is_some_and(|earlier| earlier != tuple.condition) {
                return Err(file.error(format!("{place}: tuple {tuple} was already given with another condition")));
            }
            if tuples.len() >= MAX_STORE_TUPLES {
                return Err(file.error(format!("{place}: there are more than {MAX_STORE_TUPLES} tuples")));
            }
            tuples.push(tuple);
            Ok(())
        };
        for name in files {
            let file = self.sibling(&name)?;
            file.tuple_file()?.into_iter().try_for_each(|(place, tuple)| add(&file, place, tuple))?;
        }
        numbered(key, inline).into_iter().try_for_each(|(place, tuple)| add(self, place, tuple))?;
        Ok(tuples)
    }

    /// Parses this file as a list of tuples, and returns each with a description of its place.
    fn tuple_file(&self) -> Result<Vec<(String, Tuple)>> {
        match self.extension().as_str() {
            "yaml" | "yml" => Ok(numbered("tuples", self.yaml()?)),
            "json" => Ok(numbered("tuples", serde_json::from_str(&self.text).map_err(|error| self.error(error))?)),
            "jsonl" => {
                let entries = serde_json::Deserializer::from_str(&self.text).into_iter::<TupleEntry>();
                let entries = entries.collect::<serde_json::Result<_>>().map_err(|error| self.error(error))?;
                Ok(numbered("tuples", Some(entries)))
            }
            "csv" => {
                let rows = csv::parse(&self.text).map_err(|cause| self.error(cause))?;
                Ok(rows.into_iter().map(|(line, tuple)| (format!("line {line}"), tuple)).collect())
            }
            _ => Err(self.error("the name of a tuple file must end in .yaml, .yml, .json, .jsonl or .csv")),
        }
    }

    fn yaml<T: serde::de::DeserializeOwned>(&self) -> Result<T> {
        // The YAML parser takes quadratic time in the nesting before it applies a limit of its own.
        let mut depth = 0_usize;
        let is_too_deep = |line: &str| {
            line.bytes().any(|byte| {
                depth += usize::from(matches!(byte, b'[' | b'{'));
                depth = depth.saturating_sub(usize::from(matches!(byte, b']' | b'}')));
                depth > MAX_YAML_NESTING
            })
        };
        if let Some(index) = self.text.lines().position(is_too_deep) {
            return Err(
                self.error(format!("line {}: brackets are nested more than {MAX_YAML_NESTING} deep", index + 1))
            );
        }
        if expansion::is_excessive(&self.text) {
            return Err(self.error(format!("its aliases make it more than {MAX_YAML_EXPANSION} times as large")));
        }
        serde_norway::from_str(&self.text).map_err(|error| {
            let line = error.location().and_then(|location| self.text.lines().nth(location.line().checked_sub(1)?));
            let has_tab = line.is_some_and(|line| line.trim_start_matches(' ').starts_with('\t'));
            self.error(format!("{error}{}", if has_tab { ": indent YAML with spaces, not tabs" } else { "" }))
        })
    }

    /// Makes the position of an error in a `model: |` block relative to the file.
    fn inline_model_error(&self, error: Error) -> Error {
        let is_block = |line: &str| line.strip_prefix("model:").is_some_and(|rest| rest.trim_start().starts_with('|'));
        let (Some(key), Error::Model { line, column, message }) = (self.text.lines().position(is_block), error.clone())
        else {
            return self.error(format!("in the value of \"model\": {error}"));
        };
        let first = self.text.lines().skip(key + 1).find(|line| !line.trim().is_empty()).unwrap_or_default();
        let indentation = first.len() - first.trim_start_matches(' ').len();
        self.error(Error::Model { line: key + 1 + line, column: indentation + column, message })
    }

    /// Reads a file whose name is relative to this one.
    fn sibling(&self, name: &Path) -> Result<Self> {
        Self::read(&self.path.with_file_name("").join(name))
    }

    fn extension(&self) -> String {
        self.path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
    }
}

fn numbered(key: &str, entries: Option<Vec<TupleEntry>>) -> Vec<(String, Tuple)> {
    entries.into_iter().flatten().enumerate().map(|(index, entry)| (format!("{key}[{index}]"), entry.into())).collect()
}
