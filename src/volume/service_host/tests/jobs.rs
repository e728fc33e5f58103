//! Tests of the backoff and the retention of jobs.

use std::sync::Arc;

use nexus_harness::tool::wait_until;
use nexus_services::api::jobs::{JobInfo, JobRequest, JobResponse, JobSpec, JobState, Priority, SettingsChange};
use nexus_services::api::{CommandSpec, Exit, Launch, Request, Response, RightsSpec};
use nexus_services::{Runner, View, Watcher};

use super::clock::{HOUR_SEC, TIMEOUT, with_clock};
use super::runs::writing;
use super::{Fixture, raw};

/// Ends every command with this status, without starting it.
struct ExitWith(u8);

impl Runner for ExitWith {
    fn run(&self, _: &Launch, _: &View, _: &mut dyn Watcher) -> Exit {
        Exit::Status(self.0)
    }
}

/// A job that may change `dir`, and is retried once, after an hour.
pub(super) fn job_in(dir: &str) -> Box<JobSpec> {
    Box::new(JobSpec {
        command: CommandSpec { argv: vec![raw("true")], ..CommandSpec::default() },
        rights: RightsSpec { scope: writing(dir), ..RightsSpec::default() },
        context: None,
        priority: Priority::Normal,
        timeout_sec: 60,
        retries: 1,
        backoff_sec: 3600,
    })
}

impl Fixture {
    fn ask_scheduler(&self, request: JobRequest) -> JobResponse {
        match self.ask(Request::Jobs { ask: Box::new(request) }) {
            Response::Jobs(reply) => *reply,
            other => panic!("{other:?}"),
        }
    }

    /// All jobs, newest first, each with its latest attempt.
    pub(super) fn jobs(&self) -> Vec<JobInfo> {
        match self.ask_scheduler(JobRequest::List { state: None, before: None, limit: 200 }) {
            JobResponse::Jobs(jobs) => jobs,
            other => panic!("{other:?}"),
        }
    }

    /// Submits a job whose command exits with `status`, and returns its state after the first attempt.
    fn run_job(&self, status: u8) -> JobState {
        self.volume.service_manager().set_runner(Some(Arc::new(ExitWith(status))));
        self.ask_scheduler(JobRequest::Submit { spec: job_in("/"), key: None });
        wait_until("the attempt ends", TIMEOUT, || {
            Ok(self.jobs()[0].attempts.iter().any(|attempt| attempt.outcome.is_some()))
        })
        .unwrap();
        self.jobs()[0].state
    }
}

#[test]
fn a_failed_job_is_retried_after_its_backoff() {
    with_clock(|fixture, clock| {
        assert_eq!(fixture.run_job(1), JobState::Queued);
        clock.advance_sec(HOUR_SEC - 1);
        // A later job gets through, so the scheduler has looked at the queue.
        assert_eq!(fixture.run_job(0), JobState::Succeeded);
        assert_eq!(fixture.jobs()[1].state, JobState::Queued);
        // The jitter is up to a tenth.
        clock.advance_sec(HOUR_SEC / 10 + 1);
        wait_until("the retry succeeds", TIMEOUT, || Ok(fixture.jobs()[1].state == JobState::Succeeded)).unwrap();
    });
}

#[test]
fn jobs_are_removed_after_their_retention() {
    with_clock(|fixture, clock| {
        let change = SettingsChange { retention_sec: Some(3 * 3600), ..SettingsChange::default() };
        fixture.ask_scheduler(JobRequest::Configure { change });
        for _ in 0..2 {
            assert_eq!(fixture.run_job(0), JobState::Succeeded);
            clock.advance_sec(2 * HOUR_SEC);
        }
        wait_until("the older job is removed", TIMEOUT, || Ok(fixture.jobs().len() < 2)).unwrap();
        assert_eq!(fixture.jobs()[0].id, 2);
        clock.advance_sec(2 * HOUR_SEC);
        wait_until("both jobs are removed", TIMEOUT, || Ok(fixture.jobs().is_empty())).unwrap();
    });
}

#[test]
fn jobs_that_nothing_takes_are_reported_after_a_lease() {
    with_clock(|fixture, clock| {
        let is_reported = || {
            let troubles = fixture.volume.service_manager().troubles();
            troubles.iter().any(|trouble| trouble.kind == nexus_services::TroubleKind::JobsWaiting)
        };
        fixture.ask_scheduler(JobRequest::Submit { spec: job_in("/"), key: None });
        assert!(!is_reported());
        clock.advance_sec(31);
        assert!(is_reported());
        fixture.ask_scheduler(JobRequest::Take { worker: "box".into(), wait_ms: 0 });
        assert!(!is_reported());
    });
}
