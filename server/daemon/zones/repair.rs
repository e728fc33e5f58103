//! Executes `zone lost` and `zone repair`.

use std::path::PathBuf;

use nexus::zones::{Cause, JoinedZone, SavedFiles, Verdict, ZoneMemberId};
use nexus_control::{LostFileStatus, LostFiles, RawPath, RepairReport, Reply};
use nexus_errors::CodedResult;

use super::{Zones, audit};

/// A page of lost files ends at about this many bytes of JSON, well below the limit of a reply.
const PAGE_BYTES: usize = 2 << 20;
/// The JSON around each path.
const ENTRY_BYTES: usize = 64;
/// How many paths a message of `zone repair` names.
const NAMED_PATHS: usize = 10;

/// Lists a zone's lost files, without the first `skip`.
pub(super) fn lost_files(zones: &Zones, joined: &JoinedZone, skip: u64) -> CodedResult<Reply> {
    let lost = zones.volume.zone_manager().repair().lost(joined)?;
    let mut page = LostFiles { snapshot_bytes: lost.snapshot_bytes, absent: lost.absent, ..LostFiles::default() };
    let mut page_bytes = 0;
    for file in lost.files.into_iter().skip(usize::try_from(skip).unwrap_or(usize::MAX)) {
        page_bytes += file.path.as_os_str().len() + ENTRY_BYTES;
        if page_bytes > PAGE_BYTES && !page.files.is_empty() {
            page.has_more = true;
            break;
        }
        let cause = match file.cause {
            Cause::Lost => "lost",
            Cause::Unreachable => "unreachable",
            Cause::Withheld => "withheld",
        };
        page.files.push(LostFileStatus { path: RawPath(file.path), bytes: file.bytes, cause: cause.to_owned() });
    }
    Ok(Reply::LostFiles { page })
}

/// One run of `zone repair`.
pub(super) struct Repair<'a> {
    pub zones: &'a Zones,
    pub joined: &'a JoinedZone,
    /// Whether to repair, and not only to say what is wrong.
    pub is_confirmed: bool,
    /// The caller's uid, for the audit log.
    pub user: u32,
}

impl Repair<'_> {
    /// Withheld files come first, because a member that takes another's state has to read its own side.
    pub(super) fn run(&self) -> CodedResult<Reply> {
        let mut report = RepairReport::default();
        self.allow_withheld(&mut report)?;
        self.accept_unconfirmed(&mut report)?;
        match self.reconcile_states(&mut report) {
            Ok(()) => {}
            Err(error) if report.done.is_empty() && report.problems.is_empty() => return Err(error),
            Err(error) => report.problems.push(error.to_string()),
        }
        let lost = self.zones.volume.zone_manager().repair().lost(self.joined)?;
        if !lost.files.is_empty() || lost.snapshot_bytes > 0 {
            report.problems.push(format!(
                "some content is not served by any member: `nexus-fuse zone lost {}` lists it",
                self.joined.name()
            ));
        }
        Ok(Reply::ZoneRepair { report })
    }

    fn allow_withheld(&self, report: &mut RepairReport) -> CodedResult<()> {
        let repair = self.zones.volume.zone_manager().repair();
        let Some(withheld) = repair.withheld(self.joined)? else { return Ok(()) };
        let count = withheld.files.len();
        if self.is_confirmed {
            self.record(&format!("has {count} withheld files granted"))?;
            repair.allow(self.joined, &withheld)?;
            report.done.push(format!("the other members can now read {count} more files"));
        } else {
            report.problems.push(format!(
                "this node has the content of {count} files ({}), but no proof that it shared them. With --yes, the other \
                 members can read them. Check the list (`nexus-fuse zone lost {}`) first if you do not trust all members: \
                 one could have made up a file that shows data which you once had outside the zone",
                some_of(&withheld.files),
                self.joined.name()
            ));
        }
        if !withheld.private_files.is_empty() {
            report.problems.push(format!(
                "{} files ({}) have the same stored bytes as files outside the zone, and are not made readable. To share \
                 one, replace it on this node with a copy made by `cp --reflink=never`",
                withheld.private_files.len(),
                some_of(&withheld.private_files)
            ));
        }
        Ok(())
    }

    fn accept_unconfirmed(&self, report: &mut RepairReport) -> CodedResult<()> {
        let repair = self.zones.volume.zone_manager().repair();
        let bytes = repair.unconfirmed_bytes(self.joined);
        if bytes == 0 {
            return Ok(());
        }
        if self.is_confirmed {
            self.record(&format!("has {bytes} unconfirmed bytes accepted"))?;
            repair.accept_unconfirmed(self.joined);
            report.done.push(format!("{bytes} bytes with unconfirmed zeros are now served as this node has them"));
        } else {
            report.problems.push(format!(
                "this node's copy of {bytes} bytes has zeros, which a release before 0.3.0 may have sent in place of \
                 content. Their writer cannot confirm them. If its volume still exists, copy the files that `nexus-fuse \
                 zone lost {}` lists from there. With --yes, the zeros are served as they are",
                self.joined.name()
            ));
        }
        Ok(())
    }

    fn reconcile_states(&self, report: &mut RepairReport) -> CodedResult<()> {
        let repair = self.zones.volume.zone_manager().repair();
        let mut verdict = repair.compare_states(self.joined)?;
        if let Verdict::ThisNodeDiffers { source } = verdict
            && self.is_confirmed
        {
            let saved = self.take_state(source)?;
            report.done.push(format!("this node now has the state of {}", self.title(source)));
            describe_saved(saved, report);
            verdict = repair.compare_states(self.joined)?;
        }
        let name = self.joined.name();
        match verdict {
            Verdict::Agreed => {}
            Verdict::OthersDiffer(members) => {
                let titles: Vec<String> = members.into_iter().map(|id| self.title(id)).collect();
                report.problems.push(format!(
                    "the state of {} differs from that of most members: run `nexus-fuse zone repair {name}` there",
                    titles.join(" and of ")
                ));
            }
            Verdict::ThisNodeDiffers { source } => report.problems.push(format!(
                "this node's state differs from that of {}. With --yes, this node saves its versions of the files that \
                 differ, and takes that member's state",
                self.title(source)
            )),
        }
        Ok(())
    }

    fn take_state(&self, source: ZoneMemberId) -> CodedResult<SavedFiles> {
        self.zones.volume.zone_manager().offline().check_no_unsent_changes(self.joined)?;
        let take = || {
            // A change made here after the files are saved might exist on neither side. The lock keeps the zone unmounted.
            let _exclusive = self.zones.refreshing.lock();
            self.zones.take_down(self.joined.index())?;
            self.record(&format!("takes the state of {}", self.title(source)))?;
            Ok(self.zones.volume.zone_manager().repair().take_state(self.joined, source)?)
        };
        let saved = take();
        self.zones.refresh();
        saved
    }

    fn record(&self, what: &str) -> CodedResult<()> {
        let line = format!("user {}: zone {} ({}) {what}", self.user, self.joined.name(), self.joined.id());
        audit::record(self.zones.volume.path(), &line)
    }

    fn title(&self, id: ZoneMemberId) -> String {
        let members = self.joined.zone().group().status().membership.members;
        format!("member {} ({id})", members.get(&id).map_or("", |about| &about.name))
    }
}

fn describe_saved(saved: SavedFiles, report: &mut RepairReport) {
    if saved.count > 0 {
        report.done.push(format!(
            "this node's versions of {} files that differed are in {}: copy what you need into the zone, then delete it",
            saved.count,
            saved.directory.display()
        ));
        report.saved = Some(RawPath(saved.directory));
    }
    if !saved.unreadable.is_empty() {
        report.problems.push(format!(
            "this node's versions of {} files that differed ({}) could not be read, and are gone",
            saved.unreadable.len(),
            some_of(&saved.unreadable)
        ));
    }
}

/// Names the first few paths.
fn some_of(paths: &[PathBuf]) -> String {
    let mut names: Vec<String> = paths.iter().take(NAMED_PATHS).map(|path| path.display().to_string()).collect();
    if paths.len() > NAMED_PATHS {
        names.push("...".to_owned());
    }
    names.join(", ")
}
