//! Tests of the audit log's retention.

use nexus_harness::tool::wait_until;
use nexus_services::api::{Event, LogFilter, Request, Response};

use super::Fixture;
use super::clock::{HOUR_SEC, TIMEOUT, with_clock};

impl Fixture {
    pub(super) fn events(&self, op: &str) -> Vec<Event> {
        let filter = LogFilter { ops: vec![op.to_owned()], ..LogFilter::default() };
        match self.ask(Request::ReadLog { filter, after: None, wait_ms: 0 }) {
            Response::Events(page) => page.events,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn verify_log(&self) {
        let reply = self.ask(Request::VerifyLog);
        assert!(matches!(&reply, Response::Verified(found) if found.problems.is_empty()), "{reply:?}");
    }
}

#[test]
fn events_are_removed_after_their_retention() {
    with_clock(|fixture, clock| {
        let is_logged = |name: &str| fixture.events("admin").iter().any(|event| event.detail.contains(name));
        fixture.ask(Request::ConfigureLog { retention_sec: Some(3 * 3600), spool_events: None });
        fixture.add_user("older");
        clock.advance_sec(2 * HOUR_SEC);
        fixture.add_user("newer");
        assert!(is_logged("older"));
        clock.advance_sec(2 * HOUR_SEC);
        wait_until("the older event is removed", TIMEOUT, || Ok(!is_logged("older"))).unwrap();
        assert!(is_logged("newer"));
    });
}

#[test]
fn retention_gives_the_space_of_old_events_back() {
    with_clock(|fixture, clock| {
        let path = crate::data_dir::Layout::of(fixture.volume.path()).records();
        fixture.ask(Request::LogEnd);
        for number in 0..3000 {
            fixture.files().create_dir(format!("/{number:0200}")).unwrap();
        }
        fixture.ask(Request::LogEnd);
        let bytes = || {
            ["", "-wal"].map(|end| std::fs::metadata(format!("{}{end}", path.display())).map_or(0, |file| file.len()))
        };
        let before: u64 = bytes().iter().sum();
        clock.advance_sec(3600);
        fixture.ask(Request::ConfigureLog { retention_sec: Some(60), spool_events: None });
        let after: u64 = bytes().iter().sum();
        // PostgreSQL has no file here.
        assert!(before == 0 || after < before / 2, "{before} bytes before, and {after} after");
    });
}
