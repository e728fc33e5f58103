//! The history of calls and results that the checker verifies.

use std::fmt;

/// The end time of an indeterminate call, whose outcome is unknown.
pub const NEVER: u64 = u64::MAX;

/// An object that calls operate on. Each key is checked separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Key {
    /// A file that is read and written as a whole.
    Register(u32),
    /// Two names, between which files move.
    Names(u32),
    /// A file that is appended to.
    Log(u32),
}

/// A call and its result. Files are identified by inode number, which is `None` if it was not observed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    /// Wrote a register.
    Write(u64),
    /// Read a register.
    Read(u64),
    /// Created a file exclusively. `won` is `false` for EEXIST.
    Make { slot: usize, file: Option<u64>, won: bool },
    /// Renamed a new file over the name.
    Put { slot: usize, file: u64 },
    /// Renamed the file away. `won` is `false` for ENOENT.
    Take { slot: usize, file: Option<u64>, won: bool },
    /// Unlinked the name. `won` is `false` for ENOENT.
    Unlink { slot: usize, won: bool },
    /// Looked the name up.
    Look { slot: usize, file: Option<u64> },
    /// Renamed one name to the other with `RENAME_NOREPLACE`.
    Move { from: usize, answer: Moved },
    /// Appended a number.
    Append(u64),
    /// Read all appended numbers.
    ReadLog(Vec<u64>),
}

impl Call {
    /// Whether the call changed the state.
    pub fn changes(&self) -> bool {
        match self {
            Call::Write(_) | Call::Append(_) | Call::Put { .. } => true,
            Call::Make { won, .. } | Call::Take { won, .. } | Call::Unlink { won, .. } => *won,
            Call::Move { answer, .. } => *answer == Moved::Done,
            Call::Read(_) | Call::ReadLog(_) | Call::Look { .. } => false,
        }
    }
}

/// The result of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moved {
    /// Success.
    Done,
    /// ENOENT.
    NoSource,
    /// EEXIST.
    TargetThere,
}

/// One call in the history. Times are nanoseconds since the start of the run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client that made the call.
    pub client: usize,
    /// The key that it operated on.
    pub key: Key,
    /// The call. If it is indeterminate ([`NEVER`]), this is its effect had it succeeded.
    pub call: Call,
    /// When it was invoked.
    pub start: u64,
    /// When it returned.
    pub end: u64,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |ns: u64| ns as f64 / 1e6;
        write!(f, "client {:2}  {:10.3} .. ", self.client, ms(self.start))?;
        match self.end {
            NEVER => write!(f, "       ?  ")?,
            end => write!(f, "{:10.3}", ms(end))?,
        }
        match &self.call {
            Call::ReadLog(seen) => write!(f, "  ReadLog of {}: {:?}", seen.len(), seen),
            call => write!(f, "  {call:?}"),
        }
    }
}
