//! [`Output`]: the files of one source, within its size limit, and its entry in the lock file.

use std::path::PathBuf;

use serde::Serialize;

use super::manifest::Source;
use crate::api::context::{LockedFile, LockedSource};
use crate::api::{Bundle, RawPath};
use crate::db::to_json;
use crate::error::{Error, Result};
use crate::tasks::bundles::sha256;

pub(crate) struct Output {
    pub files: Bundle,
    pub locked: LockedSource,
    /// How many more bytes fit. Markers do not count.
    pub room: usize,
    max_bytes: usize,
}

impl Output {
    pub(super) fn new(source: &Source) -> Output {
        let (name, kind) = (source.name().to_owned(), source.spec.kind.name().to_owned());
        let locked = LockedSource { name, kind, ..LockedSource::default() };
        Output { files: Bundle::default(), locked, room: source.max_bytes, max_bytes: source.max_bytes }
    }

    pub(super) fn failed(source: &Source, error: &Error) -> Output {
        let mut output = Output::new(source);
        // The details would name this node's database.
        let is_store = matches!(error, Error::Store(_));
        output.locked.error = Some(if is_store { "the record store failed".to_owned() } else { error.to_string() });
        output
    }

    /// The source's name with an extension.
    pub(super) fn path(&self, extension: &str) -> PathBuf {
        format!("{}.{extension}", self.locked.name).into()
    }

    /// Adds a file. If it does not fit, text is cut and gets a marker, and anything else is left out. Either way,
    /// `content` need have only one byte too many.
    pub(super) fn add(&mut self, path: PathBuf, executable: bool, mut content: Vec<u8>) {
        if content.len() <= self.room {
            self.room -= content.len();
            return self.push(path, executable, content, false);
        }
        let marker = format!("[truncated: the source has a limit of {} bytes]\n", self.max_bytes);
        content.truncate(std::mem::take(&mut self.room));
        if !content.contains(&0) {
            // A character that the cut has split.
            let last = content.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
            content.truncate(content.len() - last);
            content.extend(content.last().is_some_and(|byte| *byte != b'\n').then_some(b'\n'));
            content.extend(marker.as_bytes());
            self.push(path, executable, content, true);
        }
        self.locked.truncated = true;
        self.push(self.path("truncated"), false, marker.into(), false);
    }

    /// Adds a JSON object per line, of as many records as fit. If that is not all, the last line says so.
    /// `is_backwards` puts the first record last, and that line first.
    pub(super) fn add_records(&mut self, records: &[impl Serialize], is_backwards: bool) -> Result<()> {
        let mut lines = Vec::new();
        for record in records {
            let line = to_json(record)? + "\n";
            let Some(room) = self.room.checked_sub(line.len()) else {
                self.locked.truncated = true;
                lines.push("{\"truncated\":true}\n".to_owned());
                break;
            };
            self.room = room;
            lines.push(line);
        }
        if is_backwards {
            lines.reverse();
        }
        self.push(self.path("jsonl"), false, lines.concat().into(), self.locked.truncated);
        Ok(())
    }

    fn push(&mut self, path: PathBuf, executable: bool, content: Vec<u8>, truncated: bool) {
        let (bytes, sha256) = (content.len() as u64, sha256(&content));
        self.files.add(&path, executable, content);
        self.locked.files.push(LockedFile { path: RawPath(path), bytes, sha256, truncated });
    }
}
