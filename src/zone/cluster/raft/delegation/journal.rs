//! The intent journal: lets changes acknowledged under a delegation survive the process until they commit.
//!
//! The journal is written but never synced: a change that must survive a power cut is committed before its fsync
//! returns. After a power cut, sequence numbers and checksums show what is intact, so that replay never skips a
//! command.
//!
//! Two files, `answered.0` and `answered.1`, alternate. One holds the round in flight, and the other the commands
//! acknowledged since. Each record has this layout, with little-endian integers:
//!
//! | Bytes | Field |
//! |---|---|
//! | 4 | CRC-32C of the rest of the record |
//! | 4 | length of the command |
//! | 8 | session of the process |
//! | 8 | round; the commands of one round are proposed together |
//! | 8 | sequence number within the round, from 0 |
//! | 8 | number of commands in the previous round |
//! | | encoded command |
//!
//! Each round overwrites its file from the start, so the round ends at the first record that does not continue it.
//!
//! For example, round 3 has four commands and round 4 has one, whose record says that four came before it. If a power
//! cut leaves only two commands of round 3, those two are replayed. Round 4 is not, because it would follow a gap.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Command, Error, Result};

const NAMES: [&str; 2] = ["answered.0", "answered.1"];
const HEADER_BYTES: usize = 40;

/// One round of commands that an earlier process acknowledged.
#[derive(Debug)]
pub(crate) struct JournalRound {
    /// That process's session.
    pub session: u64,
    /// The round number.
    pub round: u64,
    /// The number of commands in the previous round.
    pub before: u64,
    /// The commands, in the order in which they were acknowledged.
    pub commands: Vec<Command>,
}

impl JournalRound {
    /// Finds the round that follows `round` in `session`. `done` is how many commands of `round` were replayed, if
    /// known. If a power cut lost some of them, no later round may be replayed.
    pub(super) fn next(
        left: &[JournalRound],
        (session, round): (u64, u64),
        done: Option<u64>,
    ) -> Option<&JournalRound> {
        let next = left.iter().find(|entry| entry.session == session && entry.round == round + 1);
        next.filter(|next| done.is_none_or(|done| done == next.before))
    }
}

/// The writing side of the intent journal.
pub(crate) struct Journal {
    dir: PathBuf,
    files: [File; 2],
    session: u64,
    round: u64,
    count: u64,
    before: u64,
    at: u64,
}

fn failed(dir: &Path) -> impl Fn(std::io::Error) -> Error {
    move |error| Error::from_io(format_args!("access the intent journal in {}", dir.display()), &error)
}

impl Journal {
    /// Opens the journal in `dir` for the process with this session.
    pub(crate) fn open(dir: &Path, session: u64) -> Result<Journal> {
        let open = |name| {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(false).mode(0o600).open(dir.join(name)).map_err(failed(dir))
        };
        let [first, second] = NAMES;
        let files = [open(first)?, open(second)?];
        Ok(Journal { dir: dir.to_owned(), files, session, round: 0, count: 0, before: 0, at: 0 })
    }

    fn file(&self) -> &File {
        let [even, odd] = &self.files;
        if self.round.is_multiple_of(2) { even } else { odd }
    }

    /// Starts the next round.
    pub(crate) fn begin(&mut self, round: u64) {
        self.round = round;
        self.before = self.count;
        self.count = 0;
        self.at = 0;
    }

    /// Appends an encoded command to the current round.
    pub(crate) fn add(&mut self, command: &[u8]) -> Result<()> {
        let len = u32::try_from(command.len()).map_err(|_| Error::Invalid)?;
        let mut record = Vec::with_capacity(HEADER_BYTES + command.len());
        record.extend([0; 4]);
        record.extend(len.to_le_bytes());
        for number in [self.session, self.round, self.count, self.before] {
            record.extend(number.to_le_bytes());
        }
        record.extend(command);
        let crc = record.get(4..).map_or(0, crc32c::crc32c);
        record.splice(..4, crc.to_le_bytes());
        self.file().write_all_at(&record, self.at).map_err(failed(&self.dir))?;
        // The position advances only after a whole record, so the next one overwrites a write that has failed.
        self.count += 1;
        self.at += record.len() as u64;
        Ok(())
    }

    /// Empties the journal, once all its commands are committed.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.files.iter().try_for_each(|file| file.set_len(0)).map_err(failed(&self.dir))
    }

    /// Reads the rounds that an earlier process left in `dir`, oldest first.
    pub(crate) fn read_rounds(dir: &Path) -> Result<Vec<JournalRound>> {
        let mut found = Vec::new();
        for name in NAMES {
            match std::fs::read(dir.join(name)) {
                Ok(bytes) => found.extend(round(&bytes)?),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed(dir)(error)),
            }
        }
        found.cold_sort_by_key(|entry| (entry.session, entry.round));
        Ok(found)
    }
}

/// Parses the round at the start of a file.
fn round(mut bytes: &[u8]) -> Result<Option<JournalRound>> {
    let mut found: Option<JournalRound> = None;
    while let Some(([session, round, count, before], command, rest)) = record(bytes) {
        let entry = found.get_or_insert(JournalRound { session, round, before, commands: Vec::new() });
        // An intact record that does not continue the round is left over from an earlier use of the file.
        if (session, round, count) != (entry.session, entry.round, entry.commands.len() as u64) {
            break;
        }
        entry.commands.push(Command::decode(command)?);
        bytes = rest;
    }
    Ok(found)
}

type Record<'a> = ([u64; 4], &'a [u8], &'a [u8]);

/// Parses the first record, if it is intact. Returns its four numbers, its command and the remaining bytes.
fn record(bytes: &[u8]) -> Option<Record<'_>> {
    let (crc, rest) = bytes.split_first_chunk()?;
    let (len, _) = rest.split_first_chunk()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    let (covered, after) = rest.split_at_checked(HEADER_BYTES - 4 + len)?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (numbers, command) = covered.get(4..)?.split_at_checked(HEADER_BYTES - 8)?;
    let mut numbers = numbers.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    Some(([numbers.next()?, numbers.next()?, numbers.next()?, numbers.next()?], command, after))
}

#[cfg(test)]
mod tests {
    use nexus_kernel::Ino;

    use super::*;

    fn command(number: u64) -> Command {
        Command::Reap { inos: vec![Ino(number); number as usize % 5], budget: 1 }
    }

    fn left(dir: &Path) -> Vec<(u64, u64, Vec<Command>)> {
        let left = Journal::read_rounds(dir).unwrap();
        left.into_iter().map(|entry| (entry.session, entry.round, entry.commands)).collect()
    }

    #[test]
    fn recovers_the_intact_prefix_of_the_last_two_rounds() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(left(dir.path()), []);
        let mut journal = Journal::open(dir.path(), 7).unwrap();
        for (round, count) in [(1, 9), (2, 3), (3, 4), (4, 1)] {
            journal.begin(round);
            (0..count).for_each(|number| journal.add(&command(number).encode().unwrap()).unwrap());
        }
        assert_eq!(
            Journal::read_rounds(dir.path()).unwrap().iter().map(|entry| entry.before).collect::<Vec<_>>(),
            [3, 4]
        );
        let commands = |count| (0..count).map(command).collect::<Vec<_>>();
        assert_eq!(left(dir.path()), [(7, 3, commands(4)), (7, 4, commands(1))]);
        let entry = Journal::read_rounds(dir.path()).unwrap();
        let next = |after, done| JournalRound::next(&entry, after, done).map(|entry| entry.round);
        assert_eq!((next((7, 2), None), next((7, 3), Some(4)), next((7, 4), Some(1))), (Some(3), Some(4), None));
        assert_eq!((next((7, 3), Some(2)), next((6, 3), None), next((7, 1), None)), (None, None, None));
        // A new process overwrites the file. The old records after its own are ignored.
        let mut again = Journal::open(dir.path(), 8).unwrap();
        again.begin(1);
        again.add(&command(2).encode().unwrap()).unwrap();
        assert_eq!(left(dir.path()), [(7, 4, commands(1)), (8, 1, vec![command(2)])]);
        // A truncated or corrupt record ends the round.
        let path = dir.path().join("answered.1");
        let whole = std::fs::read(&path).unwrap();
        let one = HEADER_BYTES + command(2).encode().unwrap().len();
        for cut in 0..one + 3 {
            std::fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(left(dir.path()).len(), if cut < one { 1 } else { 2 }, "{cut}");
        }
        again.clear().unwrap();
        assert_eq!(left(dir.path()), []);
    }
}
