//! A zone and its oracle, which take each step together and are compared after it.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::time::Instant;

use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;

use super::checks::{self, Allowance, Fault};
use super::members::{self, COUNT, Members, Setup};
use super::oracle::Oracle;
use super::work::{self, Work};

/// The zone under test.
pub struct Zone {
    pub members: Members,
    pub oracle: Oracle,
    pub allowance: Allowance,
    /// The members on which the comparisons have read outdated files.
    were_cut_off: Vec<usize>,
    steps: u32,
}

impl Zone {
    /// Starts the machines, lets `life` take its steps, and checks the data directories.
    pub fn live(lab: &Lab, setup: Setup, life: impl FnOnce(&mut Zone) -> Check) -> Check {
        let members = Members::start(lab, setup)?;
        let mut zone = Zone {
            members,
            oracle: Oracle::new(&lab.scratch)?,
            allowance: Allowance::default(),
            were_cut_off: Vec::new(),
            steps: 0,
        };
        let result = life(&mut zone).and_then(|()| zone.members.cluster.shut_down());
        if result.is_err() {
            println!("    the end of each daemon's log:\n{}", zone.members.cluster.log_tail());
        }
        result
    }

    /// Prints a step, takes it, and compares all members with the oracle.
    pub fn step(&mut self, what: impl Display, act: impl FnOnce(&mut Zone) -> Check) -> Check {
        self.steps += 1;
        let title = format!("step {}, {what}", self.steps);
        // The line comes first, so that the log also names a step that hangs.
        println!("    {title}");
        let start = Instant::now();
        act(self).during(&title)?;
        let acted = start.elapsed();
        checks::compare_all(&self.members, &self.oracle, &self.allowance).during(format!("after {title}"))?;
        println!("        took {acted:.1?}, and the comparison {:.1?}", start.elapsed() - acted);
        Ok(())
    }

    /// A step of file work, which must succeed.
    pub fn work(&mut self, member: usize, work: &Work) -> Check {
        self.step(format!("member {member}: {work:?}"), |zone| zone.apply(member, work))
    }

    /// Applies file work to a member and to the oracle, as a part of a step.
    pub fn apply(&mut self, member: usize, work: &Work) -> Check {
        work.apply(&self.members.at(member)?.zone)?;
        if self.were_cut_off.contains(&member) {
            members::take_displaced(self.members.at(member)?)?;
        }
        self.apply_to_oracle(work)
    }

    pub fn apply_to_oracle(&mut self, work: &Work) -> Check {
        if self.allowance.fault.is_some() {
            self.oracle.remember()?;
        }
        work.apply(self.oracle.root()).during("in the oracle")
    }

    /// Applies `work`, which saves the file at `path`, on a member whose calls may fail. [`Zone::recover`] repeats a
    /// save that has failed, as its user would, so the oracle does not depend on the outcome.
    pub fn try_to_save(&mut self, member: usize, path: &Path, work: &Work) -> Check {
        let machine = self.members.at(member)?;
        match (work.apply(&machine.zone), &self.allowance.fault) {
            (Err(error), Some(fault)) if fault.excuses_error(member, path) => {
                println!("        the save has failed: {error}");
                // On a slow link, a member of an eventual zone may be offline for too short a time to ask `status`.
                let log = machine.mount.log()?;
                let since_start = log.rsplit(" is opening ").next().unwrap_or_default();
                if !(matches!(fault, Fault::Behind(_)) && since_start.contains("offline; changes go to a local branch"))
                {
                    fault.is_reported_by(machine).during(error)?;
                }
                self.allowance.failed_save = Some(path.to_owned());
            }
            (result, _) => result?,
        }
        self.apply_to_oracle(work)
    }

    /// A step after which the zone must become healthy by itself, and no fault excuses anything.
    pub fn recover(&mut self, what: impl Display, act: impl FnOnce(&mut Zone) -> Check) -> Check {
        self.step(what, |zone| {
            act(zone)?;
            if zone.allowance.failed_save.is_some() {
                zone.members.await_sync()?;
                for number in zone.members.with_files() {
                    members::take_rejected(zone.members.at(number)?)?;
                }
            }
            zone.allowance.fault = None;
            zone.allowance.unsent = None;
            checks::await_health(&zone.members)
        })?;
        if let Some(path) = self.allowance.failed_save.take() {
            self.step("the failed save is repeated", |zone| {
                let bytes = fs::read(zone.oracle.root().join(&path))?;
                Ok(work::save(&zone.members.at(0)?.zone.join(&path), &bytes)?)
            })?;
        }
        self.oracle.forget();
        Ok(())
    }

    /// Begins a fault, as a part of a step.
    pub fn begin(&mut self, fault: Fault) {
        if let Fault::CutOff(member) = fault {
            self.were_cut_off.push(member);
        }
        self.allowance.fault = Some(fault);
    }

    /// Shares the first machine's directory, and lets the others join.
    pub fn share(&mut self) -> Check {
        self.recover("member 0 shares the directory", |zone| zone.members.share())?;
        self.join_all()
    }

    /// Lets the machines join that are not members.
    pub fn join_all(&mut self) -> Check {
        for number in 0..COUNT {
            if !self.members.with_files().contains(&number) {
                self.recover(format!("member {number} joins"), |zone| zone.members.join(number))?;
            }
        }
        Ok(())
    }

    /// Unmounts and mounts all members, which empties the caches of the daemons too.
    pub fn remount(&mut self) -> Check {
        self.recover("all members are mounted again", |zone| {
            (0..COUNT).try_for_each(|number| zone.members.at_mut(number)?.stop())?;
            (0..COUNT).try_for_each(|number| zone.members.at_mut(number)?.start_again())
        })
    }

    pub fn replace(&mut self, member: usize) -> Check {
        // An operator does not discard a machine while copies are still being made.
        checks::await_health(&self.members)?;
        self.recover(format!("member {member} is lost, and removed"), |zone| zone.members.lose(member))?;
        self.join_all()
    }

    pub fn back_up(&mut self) -> Check {
        // In a zone with a store, any member will do.
        let member = self.members.setup.keeper().unwrap_or(COUNT - 1);
        self.step(format!("member {member} backs up"), |zone| {
            zone.members.run(member, &["flush"])?;
            if zone.members.setup.keeper().is_none() {
                zone.members.backups(0)?.check_newest(zone.oracle.root())?;
            }
            Ok(())
        })
    }

    pub fn restore(&mut self) -> Check {
        self.back_up()?;
        self.recover("all machines are lost, and the backup is restored", |zone| zone.members.restore())?;
        self.join_all()
    }
}
