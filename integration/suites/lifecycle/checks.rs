//! What a member may show under each fault, and what a healthy zone is.
//!
//! Without a fault, every member must show exactly what the oracle has. A fault excuses only what the reference says it
//! does, and never bytes that the oracle has not had. That member's `status` must explain an excused error.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_harness::cluster::Node;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::tool::wait_until;

use super::members::{self, Members};
use super::oracle::Oracle;
use super::work::temporary;

/// How long `status` may take to report a fault.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of differences that a failure lists.
const LISTED: usize = 5;

/// The fault that a zone is under. The numbers are members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The member is suspended or down, so it is not asked.
    Absent(usize),
    /// The member reaches no other. It may show earlier versions, and its calls may fail.
    CutOff(usize),
    /// The member is catching up. Its calls may fail.
    Behind(usize),
    /// The member's disk is full. Its calls may fail.
    DiskFull(usize),
    /// Every copy of some bytes of this file is damaged, so reading it may fail.
    Damaged(PathBuf),
    /// The zone's store is down, so reads may fail, except of the file that has been written since.
    BucketDown { written: PathBuf },
}

/// How members may differ from the oracle at present.
#[derive(Default)]
pub struct Allowance {
    pub fault: Option<Fault>,
    /// Changes at or below this path need not have arrived: they were made offline, or the writer has stopped.
    pub unsent: Option<PathBuf>,
    /// A save of this file has failed. It may take effect all the same, and may have left its temporary file.
    pub failed_save: Option<PathBuf>,
}

impl Fault {
    /// Whether a call of this member on this path may fail.
    pub fn excuses_error(&self, member: usize, path: &Path) -> bool {
        match self {
            Fault::Absent(_) => false,
            Fault::CutOff(affected) | Fault::Behind(affected) | Fault::DiskFull(affected) => *affected == member,
            Fault::Damaged(damaged) => damaged == path,
            Fault::BucketDown { written } => written != path,
        }
    }

    /// The kinds of conditions that explain it.
    fn kinds(&self) -> &'static [&'static str] {
        match self {
            Fault::Absent(_) => &["member_unreachable"],
            Fault::CutOff(_) => &["zone_no_quorum", "zone_offline"],
            Fault::Behind(_) => &["member_lagging"],
            Fault::DiskFull(_) => &["disk_full", "member_disk_full"],
            Fault::Damaged(_) => &["content_missing", "zone_content_lost"],
            Fault::BucketDown { .. } => &["store_unreachable"],
        }
    }

    /// Fails unless the member's `status` names this fault.
    pub fn is_reported_by(&self, member: &Node) -> Check {
        let mut conditions = Vec::new();
        wait_until(&format!("status reports one of {:?}", self.kinds()), REPORT_TIMEOUT, || {
            conditions = members::conditions(member)?;
            Ok(conditions.iter().any(|condition| self.kinds().contains(&condition.kind.as_str())))
        })
        .during(format!("status has {conditions:?}"))
    }
}

/// Compares all members with the oracle, at the same time.
pub fn compare_all(members: &Members, oracle: &Oracle, allowance: &Allowance) -> Check {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in members.with_files() {
            if allowance.fault != Some(Fault::Absent(number)) {
                let member = members.at(number)?;
                let check = move || compare(number, member, oracle, allowance).during(format!("member {number}"));
                threads.push(scope.spawn(check));
            }
        }
        for thread in threads {
            let Ok(result) = thread.join() else { fail!("a comparison has panicked") };
            result?;
        }
        Ok(())
    })
}

fn compare(number: usize, member: &Node, oracle: &Oracle, allowance: &Allowance) -> Check {
    let Allowance { fault, unsent, failed_save } = allowance;
    let is_cut_off = *fault == Some(Fault::CutOff(number));
    let mut wrong = Vec::new();
    let mut needs_report = None;
    oracle.compare(&member.zone, |difference| {
        let path = &difference.path;
        match &difference.found {
            _ if failed_save.as_ref().is_some_and(|saved| temporary(saved) == *path) => {}
            Ok(entry) => {
                let is_pending = unsent.iter().chain(failed_save).any(|pending| path.starts_with(pending));
                if !(is_pending || is_cut_off) || !oracle.has_had(path, entry)? {
                    wrong.push(difference.to_string());
                } else if !is_pending {
                    needs_report = Some(difference.to_string());
                }
            }
            Err(_) if fault.as_ref().is_some_and(|fault| fault.excuses_error(number, path)) => {
                needs_report = Some(difference.to_string());
                // On the affected member, each further error could take a timeout.
                if !matches!(fault, Some(Fault::Damaged(_))) {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Err(_) => wrong.push(difference.to_string()),
        }
        Ok(if wrong.len() < LISTED { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    ensure!(wrong.is_empty(), "{}. Its status has {:?}", wrong.join(". "), members::conditions(member));
    match (fault, needs_report) {
        (Some(fault), Some(difference)) => fault.is_reported_by(member).during(difference),
        _ => Ok(()),
    }
}

/// Waits until all members have the same digest, and none reports an error or a warning. No command helps them.
pub fn await_health(members: &Members) -> Check {
    let numbers = members.with_files();
    let timeout = members.setup.timeout();
    members.await_sync()?;
    let mut obstacle = String::new();
    wait_until("the zone is healthy", timeout, || {
        let mut digests = Vec::new();
        for number in &numbers {
            let mut conditions = members::conditions(members.at(*number)?)?;
            conditions.retain(|condition| match condition.kind.as_str() {
                // A single member cannot have two copies.
                "zone_under_replicated" => numbers.len() > 1,
                "zone_not_backed_up" => members.setup.keeper().is_none_or(|keeper| numbers.contains(&keeper)),
                // The work replaces other members' files at random, also those that have arrived after an absence.
                "zone_late_text_kept" => false,
                // A repair writes a new object, so the backups from before it stay damaged until they expire.
                "backup_content_lost" => !members.flipped_blobs.iter().any(|name| condition.message.contains(name)),
                _ => true,
            });
            if let Some(condition) = conditions.first() {
                obstacle = format!("member {number} reports {}: {}", condition.kind, condition.message);
                return Ok(false);
            }
            digests.push(members.at(*number)?.digest()?);
        }
        obstacle = format!("the digests are {digests:?}");
        Ok(digests.iter().all(|digest| Some(digest) == digests.first()))
    })
    .during(obstacle)
}
