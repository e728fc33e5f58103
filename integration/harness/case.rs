//! Test cases, their tags, what they require of the machine, and a sequential runner that counts their results.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use crate::failure::{Check, Stop, ensure};
use crate::lab::Lab;

type Step = Box<dyn Fn(&Lab) -> Check + Send>;

/// The first run of `scripts/test` that includes a case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    /// Without a flag.
    Basic,
    /// With `--all`.
    Further,
    /// With `--full`.
    Full,
}

/// The number of an invariant in ARCHITECTURE.md.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Invariant(pub u32);

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "I{}", self.0)
    }
}

/// How much of the machine a case needs. `.config/nextest.toml` has the numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Weight {
    Idle,
    Normal,
    Heavy,
    Alone,
}

/// One test of a suite.
pub struct Case {
    /// The name by which the case is reported and selected.
    pub name: String,
    /// The invariants that the case checks under a fault.
    pub invariants: Vec<Invariant>,
    /// Overrides the tier that follows from `invariants`.
    is_basic: Option<bool>,
    is_long: bool,
    weight: Weight,
    is_slow: bool,
    is_early: bool,
    requirements: Vec<Step>,
    body: Step,
}

impl Case {
    /// Creates a case that runs `body`.
    pub fn new(name: impl Into<String>, body: impl Fn(&Lab) -> Check + Send + 'static) -> Case {
        Case {
            name: name.into(),
            invariants: Vec::new(),
            is_basic: None,
            is_long: false,
            weight: Weight::Normal,
            is_slow: false,
            is_early: false,
            requirements: Vec::new(),
            body: Box::new(body),
        }
    }

    /// Marks the case as a fault case of `invariant`. That puts it in the basic tier, unless it is tagged
    /// [`Case::long`] or [`Case::not_basic`].
    pub fn proves(mut self, invariant: Invariant) -> Case {
        self.invariants.push(invariant);
        self
    }

    /// Puts the case in the basic tier, unless it is long.
    pub fn basic(mut self) -> Case {
        self.is_basic = Some(true);
        self
    }

    /// Leaves a fault case to `--all`. Use it if the case needs a server such as PostgreSQL, which the basic tier does
    /// not install.
    pub fn not_basic(mut self) -> Case {
        self.is_basic = Some(false);
        self
    }

    /// Leaves the case to `--full`.
    pub fn long(mut self) -> Case {
        self.is_long = true;
        self
    }

    /// Leaves the case to `--full` if `is_long` is set.
    pub fn long_if(self, is_long: bool) -> Case {
        if is_long { self.long() } else { self }
    }

    /// Lets more cases run at the same time. Use it for a case that spends nearly all its time waiting for a timeout.
    pub fn idle(mut self) -> Case {
        self.weight = Weight::Idle;
        self
    }

    /// Lets fewer cases run at the same time. Use it for a case with several daemons, elections or a heavy load.
    /// A case that is idle or runs alone stays so, which lets a group apply this tag to all its cases.
    pub fn heavy(mut self) -> Case {
        if self.weight == Weight::Normal {
            self.weight = Weight::Heavy;
        }
        self
    }

    /// Applies [`Case::heavy`] if `is_heavy` is set.
    pub fn heavy_if(self, is_heavy: bool) -> Case {
        if is_heavy { self.heavy() } else { self }
    }

    /// Keeps other cases from running at the same time. Use it for a case that measures time, or that changes
    /// machine-wide state such as the page cache. Mounts are not such state: each case has its own namespace.
    pub fn alone(mut self) -> Case {
        self.weight = Weight::Alone;
        self
    }

    /// Raises nextest's time limit from minutes to hours. The case must have a limit of its own.
    pub fn slow(mut self) -> Case {
        self.is_slow = true;
        self
    }

    /// Starts the case before most others. Use it for one of the longest, which would otherwise be left running by
    /// itself in the end.
    pub fn early(mut self) -> Case {
        self.is_early = true;
        self
    }

    /// Returns the tier that follows from the tags. The matrix may still leave a variant of the case to `--full`.
    pub fn tier(&self) -> Tier {
        if self.is_long {
            Tier::Full
        } else if self.is_basic.unwrap_or(!self.invariants.is_empty()) {
            Tier::Basic
        } else {
            Tier::Further
        }
    }

    /// Returns the name with the tags before it, as in `alone::I1::the leader is killed`. nextest can select and
    /// schedule tests only by their names.
    pub fn tagged_name(&self) -> String {
        let weight = match self.weight {
            Weight::Idle => "idle::",
            Weight::Normal => "",
            Weight::Heavy => "heavy::",
            Weight::Alone => "alone::",
        };
        let slow = if self.is_slow { "slow::" } else { "" };
        let early = if self.is_early { "early::" } else { "" };
        let invariants: String = self.invariants.iter().map(|invariant| format!("{invariant}::")).collect();
        format!("{weight}{slow}{early}{invariants}{}", self.name)
    }

    /// Skips the case if `requirement` returns an error. It is called when tests are listed, so it must be quick and
    /// have no side effects.
    pub fn requires(mut self, requirement: impl Fn(&Lab) -> Check + Send + 'static) -> Case {
        self.requirements.push(Box::new(requirement));
        self
    }

    /// Returns why the case cannot run on this machine, if it cannot.
    pub fn skip_reason(&self, lab: &Lab) -> Option<String> {
        let transport = lab.transport.and_then(|transport| transport.needed().err());
        let unmet = transport.or_else(|| self.requirements.iter().find_map(|requirement| requirement(lab).err()));
        unmet.map(|stop| stop.reason().to_owned())
    }

    /// Runs the case. A panic counts as a failure.
    pub fn run(&self, lab: &Lab) -> Check {
        if let Some(reason) = self.skip_reason(lab) {
            return Err(Stop::Skipped(reason));
        }
        catch_unwind(AssertUnwindSafe(|| (self.body)(lab)))
            .unwrap_or_else(|panic| Err(Stop::Failed(format!("panic: {}", panic_text(&*panic)))))
    }
}

/// The results of a suite.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct Tally {
    /// Cases that passed.
    pub passed: usize,
    /// Cases that failed.
    pub failed: usize,
    /// Cases that could not run on this machine.
    pub skipped: usize,
}

impl Tally {
    /// The summary line.
    pub fn line(&self, suite: &str) -> String {
        format!("{suite}: {} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }

    /// Counts one more result.
    pub fn count(&mut self, result: &Check) {
        match result {
            Ok(()) => self.passed += 1,
            Err(Stop::Failed(_)) => self.failed += 1,
            Err(Stop::Skipped(_)) => self.skipped += 1,
        }
    }

    /// Fails if anything failed, or if nothing passed.
    pub fn check(&self) -> Check {
        ensure!(self.failed == 0 && self.passed > 0, "{}", self.line("result"));
        Ok(())
    }
}

/// Runs the cases whose names contain a string of `filter`, or all if it is empty, and prints each result.
pub fn run(lab: &Lab, cases: &[Case], filter: &[String]) -> Tally {
    let mut tally = Tally::default();
    let is_wanted = |case: &&Case| filter.is_empty() || filter.iter().any(|part| case.name.contains(part.as_str()));
    for case in cases.iter().filter(is_wanted) {
        let start = Instant::now();
        let result = case.run(lab);
        let seconds = start.elapsed().as_secs_f32();
        match &result {
            Ok(()) => println!("ok      {} ({seconds:.1} s)", case.name),
            Err(Stop::Failed(reason)) => println!("FAILED  {} ({seconds:.1} s): {reason}", case.name),
            Err(Stop::Skipped(reason)) => println!("skipped {}: {reason}", case.name),
        }
        tally.count(&result);
    }
    tally
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    match (panic.downcast_ref::<&str>(), panic.downcast_ref::<String>()) {
        (Some(text), _) => (*text).to_owned(),
        (_, Some(text)) => text.clone(),
        _ => "no message".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn case() -> Case {
        Case::new("it works", |_| Ok(()))
    }

    #[test]
    fn a_fault_case_is_basic_unless_another_tag_says_otherwise() {
        assert_eq!(case().tier(), Tier::Further);
        assert_eq!(case().basic().tier(), Tier::Basic);
        assert_eq!(case().proves(Invariant(1)).tier(), Tier::Basic);
        assert_eq!(case().not_basic().proves(Invariant(1)).tier(), Tier::Further);
        assert_eq!(case().long().proves(Invariant(1)).basic().tier(), Tier::Full);
    }

    #[test]
    fn each_tag_is_a_segment_of_the_name() {
        assert_eq!(case().tagged_name(), "it works");
        let tagged = case().proves(Invariant(2)).proves(Invariant(13)).early().slow().heavy();
        assert_eq!(tagged.tagged_name(), "heavy::slow::early::I2::I13::it works");
    }

    #[test]
    fn a_heavy_group_keeps_its_idle_cases_and_those_that_run_alone() {
        assert_eq!(case().idle().heavy().tagged_name(), "idle::it works");
        assert_eq!(case().alone().heavy().tagged_name(), "alone::it works");
    }
}
