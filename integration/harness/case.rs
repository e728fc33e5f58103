//! Test cases, what they require of the machine, and a sequential runner that counts their results.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use crate::failure::{Check, Stop, ensure};
use crate::lab::Lab;

type Step = Box<dyn Fn(&Lab) -> Check + Send>;

/// One test of a suite.
pub struct Case {
    /// The name by which the case is reported and selected.
    pub name: String,
    /// Whether no other case may run at the same time.
    pub is_alone: bool,
    /// Whether the matrix runs it only with `--full`.
    pub is_long: bool,
    requirements: Vec<Step>,
    body: Step,
}

impl Case {
    /// Creates a case that runs `body`.
    pub fn new(name: impl Into<String>, body: impl Fn(&Lab) -> Check + Send + 'static) -> Case {
        Case { name: name.into(), is_alone: false, is_long: false, requirements: Vec::new(), body: Box::new(body) }
    }

    /// Keeps other cases from running at the same time. Use it for a case that measures time, or that changes
    /// machine-wide state such as the page cache. Mounts are not such state: each case has its own namespace.
    pub fn alone(mut self) -> Case {
        self.is_alone = true;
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
