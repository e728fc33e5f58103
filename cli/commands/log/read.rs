//! Reads the log page by page, to print or summarise it.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use nexus_client::find::Volume;
use nexus_control::calls::{self, Call};
use nexus_errors::{CodedError, CodedResult};
use nexus_services::api::{Event, EventPage, LogFilter, MemberQuery};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::line;
use super::summary::Tally;
use crate::exit::CommandResult;
use crate::output::{Format, warn};
use crate::services::ask_about_members;

/// How long one request waits for an event, and so how long a closed pipe can go unnoticed.
const WAIT_MS: u64 = 2000;

/// A position in the filtered log of a volume.
pub(crate) struct Reader {
    pub volume: Volume,
    pub filter: LogFilter,
    /// The cursor. `None` is before the oldest event.
    pub after: Option<u64>,
    /// The only generation of the filter's agent that is wanted, if any.
    pub generation: Option<u64>,
}

impl Reader {
    /// Moves to the end of the log, and says on standard error that later events will be seen.
    pub(super) fn skip_to_end(&mut self) -> CodedResult<()> {
        let end = self.advance(calls::log_end())?.next;
        warn(&format!("following the log after event {end}"));
        Ok(())
    }

    /// Prints the events up to the end of the log, or with `follow`, until the output is closed.
    pub(super) fn print(&mut self, follow: bool, format: Format) -> CommandResult {
        let mut out = std::io::stdout().lock();
        loop {
            let after = self.after;
            let with_cursor = |problem: CodedError| match after {
                Some(after) if follow => problem.reword(|error| format!("{error}; resume with --after {after}")),
                _ => problem,
            };
            let page = self.next(if follow { WAIT_MS } else { 0 }).map_err(with_cursor)?;
            let members = self.members(&page, after).map_err(with_cursor)?;
            let line_of = |event: &Event| line::event(event, members.get(&event.seq).map(String::as_str), format);
            let missed = (page.missed > 0).then(|| line::missed(after.unwrap_or(0), page.missed, format));
            let lines = missed.into_iter().chain(page.events.iter().map(line_of));
            let text: String = lines.map(|line| line + "\n").collect();
            match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                Err(error) => return Err(CodedError::from(error).context("cannot write the events")),
                Ok(()) if !(page.more || follow) || is_closed(&out) => return Ok(ExitCode::SUCCESS),
                Ok(()) => {}
            }
        }
    }

    /// Prints a summary of the events up to the end of the log.
    pub(super) fn summarise(&mut self, format: Format) -> CommandResult {
        let mut tally = Tally::default();
        loop {
            let page = self.next(0)?;
            tally.add(&page);
            if !page.more {
                let summary = tally.finish();
                return format.print(&summary.lines(), &summary);
            }
        }
    }

    /// The members that have made the changes in the page that follows `after`, by event.
    fn members(&self, page: &EventPage, after: Option<u64>) -> CodedResult<BTreeMap<u64, String>> {
        if page.events.is_empty() {
            return Ok(BTreeMap::new());
        }
        let events = page.events.iter().map(|event| event.seq).collect();
        ask_about_members(&self.volume, &MemberQuery::Events { events, filter: self.filter.clone(), after })
    }

    fn next(&mut self, wait_ms: u64) -> CodedResult<EventPage> {
        let mut page = self.advance(calls::read_log(self.filter.clone(), self.after, wait_ms))?;
        let is_of_run = |event: &Event| {
            Some(&event.principal) == self.filter.principal.as_ref() && Some(event.generation) == self.generation
        };
        page.events.retain(|event| self.generation.is_none() || is_of_run(event));
        Ok(page)
    }

    fn advance(&mut self, call: Call<EventPage>) -> CodedResult<EventPage> {
        self.volume.call(call).inspect(|page| self.after = Some(page.next))
    }
}

/// Whether a pipe has lost its reader, or a terminal has hung up. Linux reports both unasked.
fn is_closed(out: &impl std::os::fd::AsFd) -> bool {
    poll(&mut [PollFd::new(out, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
}
