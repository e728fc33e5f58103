//! [`Record`]: how far a client's delegated changes to a branch have come.
//!
//! The record is text among the branch's notes. The first line has three numbers of a fixed width, and is overwritten around
//! each change: the sequence numbers of the last change that was begun and of the last that was made, and the last inode
//! number in use. The other lines have the principal, the reserved inode numbers, and the reason and kind of a failure.
//! Only a failure is synced, since a client notices a power loss by itself.

use std::fs::File;
use std::io;
use std::path::Path;

use nexus_kernel::util::state_file;

/// 0.2.0 stores no kind, and marks a fenced client with this reason.
const RELEASED_FENCED: &str = "it was out of reach when somebody else opened the branch for writing";

/// Why no further change of a client is made.
#[derive(PartialEq, Debug)]
pub(crate) enum Failure {
    /// Somebody else has changed the branch. The client may have had nothing left to send.
    Fenced,
    /// Changes are lost, for this reason.
    Lost(String),
}

impl Failure {
    /// The text for people.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Failure::Fenced => "it was out of reach when somebody else changed the branch",
            Failure::Lost(reason) => reason,
        }
    }

    fn text(&self) -> String {
        let kind = match self {
            Failure::Fenced => "fenced",
            Failure::Lost(_) => "lost",
        };
        format!("{}\n{kind}", self.reason())
    }

    fn parse(text: &str) -> Option<Failure> {
        match text.rsplit_once('\n') {
            Some((_, "fenced")) => Some(Failure::Fenced),
            Some((reason, _)) => Some(Failure::Lost(reason.to_owned())),
            None if text.is_empty() => None,
            None if text == RELEASED_FENCED => Some(Failure::Fenced),
            None => Some(Failure::Lost(text.to_owned())),
        }
    }
}

#[derive(Default)]
pub(crate) struct Record {
    pub begun: u64,
    pub applied: u64,
    pub last_ino: u64,
    pub principal: String,
    /// In ascending order.
    pub inos: Vec<u64>,
    pub failure: Option<Failure>,
}

impl Record {
    pub(crate) fn progress_line(&self) -> String {
        format!("{:020} {:020} {:020}\n", self.begun, self.applied, self.last_ino)
    }

    pub(crate) fn text(&self) -> String {
        let inos: Vec<_> = self.inos.iter().map(u64::to_string).collect();
        let failure = self.failure.as_ref().map(Failure::text).unwrap_or_default();
        format!("{}{}\n{}\n{failure}", self.progress_line(), self.principal, inos.join(" "))
    }

    fn parse(text: &str) -> Option<Record> {
        let mut lines = text.splitn(4, '\n');
        let numbers = |line: &str| line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>();
        let [begun, applied, last_ino] = numbers(lines.next()?)?.try_into().ok()?;
        let principal = lines.next()?.to_owned();
        let inos = numbers(lines.next()?)?;
        let failure = Failure::parse(lines.next()?);
        Some(Record { begun, applied, last_ino, principal, inos, failure })
    }

    /// Reads a record. One that is damaged counts as a failure.
    pub(super) fn load(path: &Path) -> Option<Record> {
        let damaged = |error: io::Error| Record {
            principal: "a client".to_owned(),
            failure: Some(Failure::Lost(format!("the record of its progress is damaged: {error}"))),
            ..Record::default()
        };
        state_file::read_text(path, Record::parse).unwrap_or_else(|error| Some(damaged(error)))
    }
}

/// What all sessions of one client share.
#[derive(Default)]
pub(crate) struct State {
    pub record: Option<Record>,
    /// The record's file, once this process has written it.
    pub file: Option<File>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "00000000000000000007 00000000000000000006 00000000000000000040\nuser:bob\n40 41\n";

    fn lost(reason: &str) -> Option<Failure> {
        Some(Failure::Lost(reason.to_owned()))
    }

    #[test]
    fn records_with_and_without_a_kind_are_read() {
        for (end, failure) in [
            ("", None),
            ("it was out of reach when somebody else opened the branch for writing", Some(Failure::Fenced)),
            ("no space", lost("no space")),
            ("in other words\nfenced", Some(Failure::Fenced)),
            ("no space\nlost", lost("no space")),
            ("no space\nan-unknown-kind", lost("no space")),
        ] {
            assert_eq!(Record::parse(&format!("{START}{end}")).unwrap().failure, failure, "{end}");
        }
    }

    #[test]
    fn the_kind_of_a_failure_does_not_depend_on_its_reason() {
        for failure in [None, Some(Failure::Fenced), lost(""), lost("a\nfenced"), lost(RELEASED_FENCED)] {
            let record = Record { failure, ..Record::default() };
            assert_eq!(Record::parse(&record.text()).unwrap().failure, record.failure);
        }
    }
}
