//! Tests of when triggers fire. The volume has no runner, so their jobs stay in the queue.

use std::io::Write;

use nexus_harness::tool::wait_until;
use nexus_services::api::triggers::{
    CronSpec, FileEvent, Missed, TriggerOptions, TriggerRequest, TriggerResponse, When,
};
use nexus_services::api::{Request, Response};

use super::clock::{HOUR_SEC, ManualClock, START_SEC, TIMEOUT, with_clock};
use super::jobs::job_in;
use super::{Fixture, raw};
use crate::OpenOptions;

const YEAR_SEC: i64 = 365 * 24 * HOUR_SEC;

impl Fixture {
    fn ask_triggers(&self, request: TriggerRequest) -> TriggerResponse {
        match self.ask(Request::Triggers { ask: Box::new(request) }) {
            Response::Triggers(reply) => *reply,
            other => panic!("{other:?}"),
        }
    }

    fn watch_closes(&self, name: &str, dir: &str, options: TriggerOptions) {
        let when = When::Files { on: vec![FileEvent::Closed], path: dir.into() };
        self.ask_triggers(TriggerRequest::AddWith { name: name.into(), when, spec: job_in(dir), options });
    }

    fn add_hourly_trigger(&self) {
        let when = When::Cron(CronSpec { cron: "@hourly".into(), timezone: "UTC".into(), missed: Missed::RunOnce });
        self.ask_triggers(TriggerRequest::Add { name: "hourly".into(), when, spec: job_in("/") });
    }

    /// The values of a variable in the jobs of a trigger, sorted.
    fn job_values(&self, trigger: &str, variable: &str) -> Vec<String> {
        let jobs = self.jobs().into_iter().filter(|job| job.trigger.as_deref() == Some(trigger));
        let mut values: Vec<_> = jobs.map(|job| job.variables[variable].0.display().to_string()).collect();
        values.sort();
        values
    }

    /// Waits until a trigger has fired for the sorted `names`, and checks that it has for no others.
    #[track_caller]
    fn assert_fired(&self, trigger: &str, names: &[&str]) {
        wait_until("the trigger fires", TIMEOUT, || Ok(self.job_values(trigger, "event.name").len() >= names.len()))
            .unwrap();
        assert_eq!(self.job_values(trigger, "event.name"), names);
    }

    /// Makes a change, and waits until the log has the close of `path` that follows from it.
    fn await_close(&self, path: &str, change: impl FnOnce()) {
        let closes = || self.events("close").iter().filter(|event| event.path == Some(raw(path))).count();
        let before = closes();
        change();
        wait_until("the close is logged", TIMEOUT, || Ok(closes() > before)).unwrap();
    }

    fn append_and_close(&self, path: &str) {
        self.await_close(path, || {
            let mut file = OpenOptions::new().create(true).append(true).open(&self.files(), path).unwrap();
            file.write_all(b"line\n").unwrap();
        });
    }

    fn while_scheduler_is_unloaded(&self, change: impl FnOnce()) {
        self.ask(Request::Unload { name: "scheduler".into() });
        change();
        self.ask(Request::Load { name: "scheduler".into() });
    }
}

#[test]
fn a_trigger_waits_for_finished_files_and_finds_those_of_a_moved_directory() {
    with_clock(|fixture, clock| {
        let files = fixture.files();
        files.create_dir_all("/inbox/slow/first").unwrap();
        files.create_dir_all("/outside/batch/deep").unwrap();
        for name in ["old", "deep/older", "skip.tmp"] {
            files.write(format!("/outside/batch/{name}"), "").unwrap();
        }
        let exclude = vec!["*.tmp".to_owned(), "slow".to_owned()];
        fixture.watch_closes("prompt", "/inbox", TriggerOptions { exclude, ..TriggerOptions::default() });
        fixture.watch_closes("patient", "/inbox/slow", TriggerOptions { settle_sec: 60, ..TriggerOptions::default() });

        for name in [".copy.Ab12Cd", ".hidden", "part.tmp", "slow/grows", "slow/goes", "slow/first/moves"] {
            fixture.append_and_close(&format!("/inbox/{name}"));
        }
        files.rename("/inbox/slow/first", "/inbox/slow/second").unwrap();
        fixture.await_close("/inbox/copy", || files.rename("/inbox/.copy.Ab12Cd", "/inbox/copy").unwrap());
        fixture.append_and_close("/inbox/slow/grows");
        files.remove_file("/inbox/slow/goes").unwrap();
        files.rename("/outside/batch", "/inbox/batch").unwrap();
        files.rename("/inbox/batch", "/inbox/renamed").unwrap();
        fixture.append_and_close("/inbox/renamed/later");

        // A pass that has read only some of these events must not see the later time.
        fixture.while_scheduler_is_unloaded(|| clock.advance_sec(5));
        fixture.assert_fired("prompt", &[".hidden", "copy", "later", "old", "older"]);
        fixture.assert_fired("patient", &[]);
        clock.advance_sec(60);
        fixture.assert_fired("patient", &["grows", "moves"]);
        let paths = fixture.job_values("patient", "event.path");
        assert!(paths.iter().any(|path| path.ends_with("slow/second/moves")), "{paths:?}");

        files.rename("/inbox/renamed", "/inbox/again").unwrap();
        clock.advance_sec(5);
        fixture.append_and_close("/inbox/end");
        fixture.assert_fired("prompt", &[".hidden", "copy", "end", "later", "old", "older"]);
    });
}

/// Checks that the hourly trigger comes to wait for the first hour after [`START_SEC`], and fires then.
fn assert_schedule_goes_on(fixture: &Fixture, clock: &ManualClock) {
    wait_until("the schedule is set back", TIMEOUT, || {
        Ok(match fixture.ask_triggers(TriggerRequest::List) {
            TriggerResponse::Triggers(all) => all[0].status.next_sec == Some(START_SEC + HOUR_SEC),
            other => panic!("{other:?}"),
        })
    })
    .unwrap();
    clock.advance_sec(HOUR_SEC);
    wait_until("the schedule runs", TIMEOUT, || Ok(!fixture.jobs().is_empty())).unwrap();
    assert_eq!(fixture.job_values("hourly", "event.time"), ["2020-01-01T01:00:00+00:00"]);
}

#[test]
fn a_schedule_goes_on_after_the_clock_is_set_back() {
    with_clock(|fixture, clock| {
        clock.advance_sec(YEAR_SEC);
        fixture.add_hourly_trigger();
        clock.advance_sec(-YEAR_SEC);
        assert_schedule_goes_on(fixture, clock);
    });
}

#[test]
fn a_schedule_goes_on_after_a_start_with_an_earlier_time() {
    with_clock(|fixture, clock| {
        clock.advance_sec(YEAR_SEC);
        fixture.add_hourly_trigger();
        fixture.while_scheduler_is_unloaded(|| clock.advance_sec(-YEAR_SEC));
        assert_schedule_goes_on(fixture, clock);
    });
}
