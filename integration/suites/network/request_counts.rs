//! How many billable requests a workload causes, and that `status` counts them all.

use std::fs;

use super::fixture::{Fixture, expect, write};
use super::requests::Requests;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::status;

/// The number and size of the small files, and the most requests allowed to store them and to read them in order.
const FILES: usize = 10_000;
const FILE_BYTES: usize = 4096;
const MAX_PUTS: u64 = 20;
const MAX_GETS: u64 = 40;

/// Small files share requests, every request is counted, and cached reads cost none.
pub fn bill(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let dir = fixture.path("small");
    fs::create_dir(&dir)?;
    let name = |number: usize| dir.join(format!("{number:05}"));
    let content = |number: usize| Random::new(lab.seed + number as u64).bytes(FILE_BYTES);
    let start_time = Counts::of(&fixture)?;
    let before = fixture.proxy.requests();
    for number in 0..FILES {
        fs::write(name(number), content(number))?;
    }
    fixture.flush()?;
    let stored = fixture.proxy.requests().since(before);
    ensure!(stored.puts <= MAX_PUTS, "{stored:?} for {FILES} small files, at most {MAX_PUTS} puts expected");
    let large = write(&fixture.path("large"), lab.seed, 40 << 20)?;
    fixture.flush()?;
    start_time.check(&fixture)?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    let start = fixture.proxy.requests();
    for number in 0..FILES {
        ensure!(fs::read(name(number))? == content(number), "file {number} has wrong content");
    }
    let read = fixture.proxy.requests().since(start);
    println!("        {FILES} files of {FILE_BYTES} bytes: stored with {stored:?}, read in order with {read:?}");
    ensure!(read.gets <= MAX_GETS, "{read:?} for {FILES} small files, at most {MAX_GETS} gets expected");
    expect(&fixture.path("large"), &large)?;
    // Content stays cached, also across a restart.
    for _ in 0..2 {
        let gets = fixture.proxy.requests().gets;
        expect(&fixture.path("large"), &large)?;
        ensure!(fixture.proxy.requests().gets == gets, "cached content was fetched again");
        fixture.mount.stop()?;
        fixture.mount.start()?;
    }
    fixture.finish(&[])
}

/// The counts of the proxy and of `status` at one moment. Only differences are comparable, because creating the volume
/// makes a request before `status` counts.
struct Counts {
    passed: Requests,
    reported: Requests,
}

impl Counts {
    fn of(fixture: &Fixture) -> Check<Counts> {
        let reported = Requests {
            puts: status::store_counter(&fixture.mount, "puts")?,
            gets: status::store_counter(&fixture.mount, "gets")?,
            lists: status::store_counter(&fixture.mount, "lists")?,
            others: status::store_counter(&fixture.mount, "heads")? + status::store_counter(&fixture.mount, "deletes")?,
        };
        Ok(Counts { passed: fixture.proxy.requests(), reported })
    }

    /// Fails unless `status` has counted every request that the proxy saw since `self`.
    fn check(&self, fixture: &Fixture) -> Check {
        let now = Counts::of(fixture)?;
        let (passed, reported) = (now.passed.since(self.passed), now.reported.since(self.reported));
        ensure!(passed == reported, "status reports {reported:?}, but the proxy saw {passed:?}");
        Ok(())
    }
}
