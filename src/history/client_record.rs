//! [`Record`]: how far a client's delegated changes to a branch have come.
//!
//! The record is text among the branch's notes. The first line has three numbers of a fixed width, and is overwritten around
//! each change: the sequence numbers of the last change that was begun and of the last that was made, and the last inode
//! number in use. The other lines have the principal, the reserved inode numbers, and the reason of a failure. Only a
//! failure is synced, since a client notices a power loss by itself.

use std::fs::{self, File};
use std::io;
use std::path::Path;

#[derive(Default)]
pub(crate) struct Record {
    pub begun: u64,
    pub applied: u64,
    pub last_ino: u64,
    pub principal: String,
    /// In ascending order.
    pub inos: Vec<u64>,
    pub failure: Option<String>,
}

impl Record {
    pub fn progress_line(&self) -> String {
        format!("{:020} {:020} {:020}\n", self.begun, self.applied, self.last_ino)
    }

    pub fn text(&self) -> String {
        let inos: Vec<_> = self.inos.iter().map(u64::to_string).collect();
        let failure = self.failure.as_deref().unwrap_or_default();
        format!("{}{}\n{}\n{failure}", self.progress_line(), self.principal, inos.join(" "))
    }

    fn parse(text: &str) -> Option<Record> {
        let mut lines = text.splitn(4, '\n');
        let numbers = |line: &str| line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>();
        let [begun, applied, last_ino] = numbers(lines.next()?)?.try_into().ok()?;
        let principal = lines.next()?.to_owned();
        let inos = numbers(lines.next()?)?;
        let failure = Some(lines.next()?.to_owned()).filter(|failure| !failure.is_empty());
        Some(Record { begun, applied, last_ino, principal, inos, failure })
    }

    /// Reads a record. One that is damaged counts as a failure.
    pub fn load(path: &Path) -> Option<Record> {
        let damaged = || Record {
            principal: "a client".to_owned(),
            failure: Some("the record of its progress is damaged".to_owned()),
            ..Record::default()
        };
        match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.ok().and_then(|text| Record::parse(&text)).unwrap_or_else(damaged)),
        }
    }
}

/// What all sessions of one client share.
#[derive(Default)]
pub(crate) struct State {
    pub record: Option<Record>,
    /// The record's file, once this process has written it.
    pub file: Option<File>,
}
