//! [`Turns`]: changes of the same key, or of keys of which one is below the other, are made in the order in which they
//! come, so that an upload never brings back an old name or older content. All others go on side by side.

use std::collections::BTreeMap;
use std::time::Duration;

use nexus_kernel::interrupt::is_given_up;
use nexus_kernel::{Error, Result};
use parking_lot::{Condvar, Mutex};

use super::tree::is_within;

/// How often whoever waits looks whether its caller was killed.
const LOOK: Duration = Duration::from_millis(100);

/// What a turn is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// An object is stored.
    Store,
    /// One is deleted.
    Delete,
    /// Keys get other names.
    Rename,
}

type Line = BTreeMap<u64, (Work, Vec<String>)>;

/// Who is at work or waits, by the order of coming.
#[derive(Default)]
pub struct Turns {
    line: Mutex<Line>,
    ended: Condvar,
}

/// A place among them, until it is dropped.
pub struct Turn<'a>(&'a Turns, u64);

impl Turns {
    /// Waits until it is the turn of the keys that `keys` tells, which a rename may change meanwhile.
    pub fn take<const N: usize>(
        &self,
        work: Work,
        keys: impl Fn() -> Result<[String; N]>,
    ) -> Result<(Turn<'_>, [String; N])> {
        loop {
            let wanted = keys()?;
            let mut line = self.line.lock();
            let turn = Turn(self, line.last_key_value().map_or(0, |(last, _)| last + 1));
            line.insert(turn.1, (work, wanted.to_vec()));
            drop(line);
            let meets = |other: &String| wanted.iter().any(|key| is_within(key, other) || is_within(other, key));
            self.wait_while(|line| line.range(..turn.1).any(|(_, (_, keys))| keys.iter().any(meets)))?;
            if keys()? == wanted {
                return Ok((turn, wanted));
            }
        }
    }

    /// Waits while a key is being deleted or renamed; answers whether it was.
    pub fn wait_for_name(&self, key: &str) -> Result<bool> {
        let changes =
            |(work, keys): &(Work, Vec<String>)| *work != Work::Store && keys.iter().any(|other| is_within(key, other));
        self.wait_while(|line| line.values().any(changes))
    }

    /// Whether somebody waits to delete a key.
    pub fn is_to_go(&self, key: &str) -> bool {
        self.line.lock().values().any(|(work, keys)| *work == Work::Delete && *keys == [key])
    }

    fn wait_while(&self, is_blocked: impl Fn(&Line) -> bool) -> Result<bool> {
        let (mut line, mut waited) = (self.line.lock(), false);
        while is_blocked(&line) {
            if waited && is_given_up() {
                return Err(Error::Interrupted);
            }
            self.ended.wait_for(&mut line, LOOK);
            waited = true;
        }
        Ok(waited)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.line.lock().remove(&self.1);
        self.0.ended.notify_all();
    }
}
