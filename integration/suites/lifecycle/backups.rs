//! Every listed backup, mounted with `--from`, must be a state that the oracle had (I27).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, Role};
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::Tool;
use serde_json::Value;

use super::oracle::{Entry, list, read_uncached};
use crate::clouds::emulator::Emulator;

/// How far a backup's time may be from the true one. That allows for slow uploads, but not for the tests' wrong clocks.
const SLACK_S: u64 = 120;

/// All of a tree. Equal entries of successive states share their memory.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct State(BTreeMap<PathBuf, Rc<Entry>>);

/// A line of `restore --list`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    pub number: u64,
    pub time: String,
}

/// Which backups are mounted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    New,
    /// Also those that were right earlier, since collections and takeovers may have harmed them.
    All,
}

/// A state of the oracle, and when it began.
struct Recorded {
    state: State,
    since_s: u64,
}

/// A backup that has been mounted.
struct Verified {
    /// An index into [`Backups::states`].
    state: usize,
    /// A time before it was made.
    made_after_s: u64,
}

/// The oracle's states, and a machine that has nothing but the store's address and credentials.
pub struct Backups {
    reader: Mount,
    _scratch: Scratch,
    url: String,
    endpoint: String,
    /// How long a backup must stay after the next one.
    keep_s: u64,
    states: Vec<Recorded>,
    verified: BTreeMap<u64, Verified>,
    /// When the backups were last listed for a check.
    listed_s: u64,
    /// Backups with lower numbers are older than the first recorded state.
    first_number: u64,
    /// Only backups whose numbers are multiples of this are mounted by their number.
    stride: u64,
}

impl State {
    pub fn read(root: &Path) -> Check<State> {
        let mut entries = BTreeMap::new();
        let mut directories = vec![PathBuf::new()];
        while let Some(directory) = directories.pop() {
            for (name, kind) in list(&root.join(&directory))? {
                let path = directory.join(name);
                if kind.is_dir() {
                    directories.push(path.clone());
                }
                let entry = read_uncached(&root.join(&path), Some(kind)).during(path.display())?;
                entries.insert(path, Rc::new(entry));
            }
        }
        Ok(State(entries))
    }

    /// Describes each path at which this state is not as `expected`.
    pub fn differences(&self, expected: &State) -> Vec<String> {
        let mut found = Vec::new();
        for path in self.0.keys().chain(expected.0.keys().filter(|path| !self.0.contains_key(*path))) {
            let [own, other] = [self, expected].map(|state| state.0.get(path).map_or(&Entry::Missing, Rc::as_ref));
            if own != other {
                found.push(format!("{} has {own}, and the oracle {other}", path.display()));
            }
        }
        found
    }
}

impl Backups {
    pub fn new(lab: &Lab, server: &Emulator, url: String, keep_s: u64) -> Check<Backups> {
        let scratch = Scratch::new(&lab.scratch, "reader")?;
        let endpoint = server.endpoint();
        let reader = lab.mount_on(&scratch.path().join("unused"), &scratch)?.with_role(Role::Client);
        let reader = server.with_credentials(reader).with_arguments(&["--from", &url, "--endpoint", &endpoint]);
        Ok(Backups {
            reader,
            _scratch: scratch,
            url,
            endpoint,
            keep_s,
            states: Vec::new(),
            verified: BTreeMap::new(),
            listed_s: now_s(),
            first_number: 0,
            stride: 1,
        })
    }

    /// Makes [`Backups::check`] mount only one in `stride` backups.
    pub fn sample(&mut self, stride: u64) {
        self.stride = stride;
    }

    /// Leaves out all present backups but the newest, such as those that a takeover keeps for a week.
    pub fn start_at_newest(&mut self) -> Check {
        self.first_number = self.list()?.pop().map_or(0, |newest| newest.number);
        Ok(())
    }

    /// Adds the oracle's current state to those that a backup may have.
    pub fn record(&mut self, oracle: &Path) -> Check {
        let mut state = State::read(oracle)?;
        if let Some(last) = self.states.last() {
            for (path, entry) in &mut state.0 {
                if let Some(earlier) = last.state.0.get(path)
                    && earlier == entry
                {
                    *entry = earlier.clone();
                }
            }
        }
        self.states.push(Recorded { state, since_s: now_s() });
        Ok(())
    }

    pub fn list(&self) -> Check<Vec<Listed>> {
        let list = self.reader.program().args(["restore", &self.url, "--endpoint", &self.endpoint, "--list", "--json"]);
        let output: Value = status::parse(&list.ok()?)?;
        let mut listed = Vec::new();
        for backup in output.get("backups").and_then(Value::as_array).into_iter().flatten() {
            let number = backup.get("number").and_then(Value::as_u64);
            let (Some(number), Some(time)) = (number, backup.get("time").and_then(Value::as_str)) else {
                fail!("{output}")
            };
            listed.push(Listed { number, time: time.to_owned() });
        }
        ensure!(!listed.is_empty() && listed.is_sorted_by(|a, b| a.number < b.number), "{output}");
        listed.retain(|backup| backup.number >= self.first_number);
        Ok(listed)
    }

    /// Mounts a backup, or else the newest, and reads all of it.
    pub fn read(&mut self, number: Option<u64>) -> Check<State> {
        let at = number.map(|number| format!("--at={number}"));
        self.reader.add_arguments(at.as_deref().as_slice());
        let state = self.reader.start().and_then(|()| State::read(self.reader.point()));
        self.reader.remove_arguments(at.as_deref().as_slice());
        if self.reader.is_running()? {
            self.reader.stop()?;
        }
        state.during(self.reader.log_tail())
    }

    /// Fails unless the newest backup has the oracle's current state.
    pub fn check_newest(&mut self, oracle: &Path) -> Check {
        let state = loop {
            let newest = self.list()?.pop();
            match self.read(None) {
                // It has expired while it was being read.
                Err(_) if !self.list()?.iter().any(|listed| Some(listed) == newest.as_ref()) => {}
                state => break state?,
            }
        };
        let differences = state.differences(&State::read(oracle)?);
        ensure!(differences.is_empty(), "in the newest backup, {differences:?}");
        Ok(())
    }

    /// Checks the listed backups, and that none has expired early.
    pub fn check(&mut self, scope: Scope) -> Check {
        let began_s = now_s();
        let listed = self.list()?;
        for (number, verified) in &self.verified {
            let age_s = now_s() - verified.made_after_s;
            // The product counts whole seconds too.
            let may_expire = age_s + 2 >= self.keep_s;
            ensure!(
                may_expire || listed.iter().any(|backup| backup.number == *number),
                "backup {number} is gone after {age_s} s"
            );
        }
        let mut mounted = 0;
        for backup in &listed {
            if !backup.number.is_multiple_of(self.stride) {
                continue;
            }
            if scope == Scope::New && self.verified.contains_key(&backup.number) {
                continue;
            }
            match self.read(Some(backup.number)) {
                Err(_) if !self.list()?.contains(backup) => println!("        {backup:?} has expired meanwhile"),
                state => state.and_then(|state| self.judge(backup, &state)).during(format!("{backup:?}"))?,
            }
            mounted += 1;
        }
        self.listed_s = began_s;
        println!("        {mounted} of {} listed backups were mounted", listed.len());
        Ok(())
    }

    fn judge(&mut self, backup: &Listed, state: &State) -> Check {
        if let Some(earlier) = self.verified.get(&backup.number).and_then(|verified| self.states.get(verified.state)) {
            ensure!(earlier.state == *state, "it has changed: {:?}", state.differences(&earlier.state));
            return Ok(());
        }
        let Some(index) = self.states.iter().position(|recorded| recorded.state == *state) else {
            let nearest = self.states.iter().map(|recorded| state.differences(&recorded.state)).min_by_key(Vec::len);
            fail!("the oracle never had its state. Compared with the nearest: {nearest:?}")
        };
        let time_s: u64 = Tool::new("date").args(["+%s", "-d", &backup.time]).ok()?.trim().parse()?;
        let earliest_s = self.states.get(index).map_or(0, |recorded| recorded.since_s).max(self.listed_s);
        ensure!(
            (earliest_s - SLACK_S..now_s() + SLACK_S).contains(&time_s),
            "its time is {time_s}, but it was made between {earliest_s} and {}",
            now_s()
        );
        self.verified.insert(backup.number, Verified { state: index, made_after_s: self.listed_s });
        Ok(())
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}
