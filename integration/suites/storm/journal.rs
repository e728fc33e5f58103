//! A client's journal, written before and after each call, and its comparison with the directory afterwards.

use std::collections::BTreeMap;
use std::fmt;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::random::Random;

/// A file's content: a prefix of the random stream of a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Content {
    /// The stream's seed.
    pub seed: u64,
    /// The prefix's length in bytes.
    pub len: usize,
}

impl Content {
    /// The bytes.
    pub fn bytes(self) -> Vec<u8> {
        Random::new(self.seed).bytes(self.len)
    }
}

/// The files of a directory.
pub type Files = BTreeMap<String, Content>;

/// A call that changes the directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Creates the directory itself.
    Begin,
    /// Creates and writes a file.
    Create(String, Content),
    /// Extends a file with more of its stream, to this length.
    Append(String, usize),
    /// Truncates a file.
    Cut(String, usize),
    /// Overwrites a whole file with another stream, through mmap.
    Map(String, u64),
    /// Renames a file, replacing any target.
    Rename(String, String),
    /// Unlinks a file.
    Unlink(String),
}

impl Action {
    /// Applies the action to `files`.
    pub fn apply(&self, files: &mut Files) {
        match self {
            Action::Begin => {}
            Action::Create(name, content) => drop(files.insert(name.clone(), *content)),
            Action::Append(name, len) | Action::Cut(name, len) => {
                if let Some(content) = files.get_mut(name) {
                    content.len = *len;
                }
            }
            Action::Map(name, seed) => {
                if let Some(content) = files.get_mut(name) {
                    content.seed = *seed;
                }
            }
            Action::Rename(from, to) => {
                if let Some(content) = files.remove(from) {
                    files.insert(to.clone(), content);
                }
            }
            Action::Unlink(name) => drop(files.remove(name)),
        }
    }

    /// The file that this action writes non-atomically, if any.
    fn in_parts(&self) -> Option<&str> {
        match self {
            Action::Create(name, _) | Action::Append(name, _) | Action::Map(name, _) => Some(name),
            _ => None,
        }
    }

    fn parse(line: &str) -> Option<Action> {
        let mut to_strings = line.split(' ');
        let (verb, name) = (to_strings.next()?, to_strings.next().map(str::to_owned));
        let mut number = || to_strings.next()?.parse::<u64>().ok();
        Some(match verb {
            "begin" => Action::Begin,
            "create" => Action::Create(name?, Content { seed: number()?, len: number()? as usize }),
            "append" => Action::Append(name?, number()? as usize),
            "cut" => Action::Cut(name?, number()? as usize),
            "map" => Action::Map(name?, number()?),
            "rename" => Action::Rename(name?, to_strings.next()?.to_owned()),
            "unlink" => Action::Unlink(name?),
            _ => return None,
        })
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Begin => f.write_str("begin"),
            Action::Create(name, Content { seed, len }) => write!(f, "create {name} {seed} {len}"),
            Action::Append(name, len) => write!(f, "append {name} {len}"),
            Action::Cut(name, len) => write!(f, "cut {name} {len}"),
            Action::Map(name, seed) => write!(f, "map {name} {seed}"),
            Action::Rename(from, to) => write!(f, "rename {from} {to}"),
            Action::Unlink(name) => write!(f, "unlink {name}"),
        }
    }
}

/// Why a client exited, as far as its journal shows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExitReason {
    /// The journal gives no reason.
    Unknown,
    /// It was asked to stop.
    Stopped,
    /// A call failed with this errno.
    Error(i32, String),
    /// It observed an impossible state.
    Wrong(String),
}

/// A parsed journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Journal {
    /// Whether the directory was created.
    pub begun: bool,
    /// The files after all acknowledged actions.
    pub files: Files,
    /// The action that was in flight.
    pub pending: Option<Action>,
    /// Why the client exited.
    pub last: ExitReason,
}

impl Journal {
    /// The line that records the start of a call.
    pub fn begins(action: &Action) -> String {
        format!("> {action}\n")
    }

    /// The line that records a call's acknowledgement.
    pub const DONE: &str = "<\n";

    /// The line that records the client's exit.
    pub fn ends(last: &ExitReason) -> String {
        let one_line = |text: &str| text.replace('\n', " ");
        match last {
            ExitReason::Unknown => String::new(),
            ExitReason::Stopped => "stopped\n".to_owned(),
            ExitReason::Error(errno, what) => format!("error {errno} {}\n", one_line(what)),
            ExitReason::Wrong(what) => format!("wrong {}\n", one_line(what)),
        }
    }

    /// Parses a journal. An unterminated last line is ignored, because the client never got past writing it.
    pub fn parse(text: &str) -> Check<Journal> {
        let mut journal = Journal { begun: false, files: Files::new(), pending: None, last: ExitReason::Unknown };
        let whole = text.rfind('\n').and_then(|end| text.get(..end)).unwrap_or_default();
        for line in whole.lines() {
            let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
            match kind {
                ">" => journal.pending = Some(Action::parse(rest).ok_or(format!("{line:?} in a journal")).or_fail()?),
                "<" => match journal.pending.take() {
                    Some(action) => {
                        journal.begun = true;
                        action.apply(&mut journal.files);
                    }
                    None => fail!("a journal acknowledges a call that never started"),
                },
                "stopped" => journal.last = ExitReason::Stopped,
                "error" => {
                    let (number, what) = rest.split_once(' ').unwrap_or((rest, ""));
                    journal.last = ExitReason::Error(number.parse()?, what.to_owned());
                }
                "wrong" => journal.last = ExitReason::Wrong(rest.to_owned()),
                _ => fail!("{line:?} in a journal"),
            }
        }
        Ok(journal)
    }

    /// Verifies the directory's files against the journal. `None` means that the directory does not exist.
    pub fn verify(&self, found: Option<&BTreeMap<String, Vec<u8>>>) -> Check {
        let Some(found) = found else {
            ensure!(!self.begun, "the directory is gone");
            return Ok(());
        };
        let mut after = self.files.clone();
        if let Some(action) = &self.pending {
            action.apply(&mut after);
        }
        let Some(before_differs) = difference(&self.files, found, None) else { return Ok(()) };
        if difference(&after, found, None).is_none() {
            return Ok(());
        }
        if let Some(name) = self.pending.as_ref().and_then(Action::in_parts)
            && difference(&after, found, Some(name)).is_none()
            && let Some(bytes) = found.get(name)
        {
            return partly(self.files.get(name), after.get(name), bytes);
        }
        fail!("{before_differs}; in flight was {:?}", self.pending)
    }
}

/// The first difference between the expected and the actual files, ignoring `but`.
fn difference(expected: &Files, found: &BTreeMap<String, Vec<u8>>, but: Option<&str>) -> Option<String> {
    for name in expected.keys().chain(found.keys()).filter(|name| Some(name.as_str()) != but) {
        match (expected.get(name), found.get(name)) {
            (Some(_), None) => return Some(format!("{name} is gone")),
            (None, Some(_)) => return Some(format!("{name} should not exist")),
            (Some(content), Some(bytes)) => {
                let wanted = content.bytes();
                if wanted != *bytes {
                    let at =
                        wanted.iter().zip(bytes).position(|(a, b)| a != b).unwrap_or(wanted.len().min(bytes.len()));
                    return Some(format!(
                        "{name} has {} bytes instead of {}, and differs at {at}",
                        bytes.len(),
                        wanted.len()
                    ));
                }
            }
            (None, None) => {}
        }
    }
    None
}

/// Each byte of a partly written file must have its old or its new value.
fn partly(before: Option<&Content>, after: Option<&Content>, bytes: &[u8]) -> Check {
    let (before, after) = (before.map(|c| c.bytes()).unwrap_or_default(), after.map(|c| c.bytes()).unwrap_or_default());
    ensure!(
        (before.len()..=after.len().max(before.len())).contains(&bytes.len()),
        "a half-written file has {} bytes",
        bytes.len()
    );
    for (at, byte) in bytes.iter().enumerate() {
        let is_known = before.get(at) == Some(byte) || after.get(at) == Some(byte);
        ensure!(is_known, "byte {at} of a half-written file is neither the old one nor the new one");
    }
    Ok(())
}

/// Turns a message into a failure.
trait OrFail<T> {
    fn or_fail(self) -> Check<T>;
}

impl<T> OrFail<T> for Result<T, String> {
    fn or_fail(self) -> Check<T> {
        self.map_err(nexus_harness::failure::Stop::Failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, Content)]) -> BTreeMap<String, Vec<u8>> {
        files.iter().map(|(name, content)| ((*name).to_owned(), content.bytes())).collect()
    }

    const A: Content = Content { seed: 1, len: 100 };
    const B: Content = Content { seed: 2, len: 100 };

    fn journal(lines: &str) -> Journal {
        Journal::parse(lines).unwrap()
    }

    #[test]
    fn journal_lines_round_trip() {
        let all = [
            Action::Begin,
            Action::Create("a".into(), A),
            Action::Append("a".into(), 150),
            Action::Cut("a".into(), 5),
            Action::Map("a".into(), 9),
            Action::Rename("a".into(), "b".into()),
            Action::Unlink("b".into()),
        ];
        for action in all {
            assert_eq!(journal(&Journal::begins(&action)).pending, Some(action));
        }
        for last in [ExitReason::Stopped, ExitReason::Error(107, "read a".into()), ExitReason::Wrong("x y".into())] {
            assert_eq!(journal(&Journal::ends(&last)).last, last);
        }
        assert_eq!(journal("> begin\n<\n> create a 1 1").pending, None, "an unterminated line");
    }

    #[test]
    fn acknowledged_actions_must_survive() {
        let done = journal("> begin\n<\n> create a 1 100\n<\n> create b 2 100\n<\n> unlink b\n<\n");
        assert_eq!(done.verify(Some(&found(&[("a", A)]))), Ok(()));
        for bad in [vec![], vec![("a", B)], vec![("a", A), ("b", B)], vec![("a", Content { len: 99, ..A })]] {
            assert!(done.verify(Some(&found(&bad))).is_err(), "{bad:?}");
        }
        assert!(done.verify(None).is_err());
        assert_eq!(journal("> begin\n").verify(None), Ok(()));
    }

    #[test]
    fn an_action_in_flight_may_be_partly_applied() {
        let half = journal("> begin\n<\n> create a 1 100\n");
        for (fine, files) in [
            (true, vec![]),
            (true, vec![("a", Content { len: 30, ..A })]),
            (true, vec![("a", A)]),
            (false, vec![("a", Content { len: 30, ..B })]),
            (false, vec![("b", A)]),
        ] {
            assert_eq!(half.verify(Some(&found(&files))).is_ok(), fine, "{files:?}");
        }
        let moving = journal("> begin\n<\n> create a 1 100\n<\n> create b 2 100\n<\n> rename a b\n");
        assert_eq!(moving.verify(Some(&found(&[("b", A)]))), Ok(()));
        assert_eq!(moving.verify(Some(&found(&[("a", A), ("b", B)]))), Ok(()));
        assert!(moving.verify(Some(&found(&[("a", A), ("b", A)]))).is_err());
        let mapping = journal("> begin\n<\n> create a 1 100\n<\n> map a 2\n");
        let mut mixed = found(&[("a", A)]);
        mixed.get_mut("a").unwrap()[..50].copy_from_slice(&B.bytes()[..50]);
        assert_eq!(mapping.verify(Some(&mixed)), Ok(()));
        mixed.get_mut("a").unwrap()[7] ^= 1;
        assert!(mapping.verify(Some(&mixed)).is_err());
    }
}
