//! How many billable requests a workload causes, and that `status` counts them all.

use std::fs;

use super::fixture::{Bench, expect, write};
use super::requests::Requests;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::status;

/// The number and size of the small files, and the most requests allowed to store them and to read them in order.
const FILES: usize = 10_000;
const FILE_BYTES: usize = 4096;
const MOST_PUTS: u64 = 20;
const MOST_GETS: u64 = 40;

/// Small files share requests, every request is counted, and cached reads cost none.
pub fn bill(lab: &Lab) -> Check {
    let mut bench = Bench::new(lab)?;
    let folder = bench.path("small");
    fs::create_dir(&folder)?;
    let name = |number: usize| folder.join(format!("{number:05}"));
    let content = |number: usize| Random::new(lab.seed + number as u64).bytes(FILE_BYTES);
    let began = Told::of(&bench)?;
    let before = bench.proxy.requests();
    for number in 0..FILES {
        fs::write(name(number), content(number))?;
    }
    bench.flush()?;
    let stored = bench.proxy.requests().since(before);
    ensure!(stored.puts <= MOST_PUTS, "{stored:?} for {FILES} small files, at most {MOST_PUTS} puts expected");
    let large = write(&bench.path("large"), lab.seed, 40 << 20)?;
    bench.flush()?;
    began.check(&bench)?;
    bench.stop_and_forget()?;
    bench.mount.start()?;
    let start = bench.proxy.requests();
    for number in 0..FILES {
        ensure!(fs::read(name(number))? == content(number), "file {number} has wrong content");
    }
    let read = bench.proxy.requests().since(start);
    println!("        {FILES} files of {FILE_BYTES} bytes: stored with {stored:?}, read in order with {read:?}");
    ensure!(read.gets <= MOST_GETS, "{read:?} for {FILES} small files, at most {MOST_GETS} gets expected");
    expect(&bench.path("large"), &large)?;
    // Content stays cached, also across a restart.
    for _ in 0..2 {
        let gets = bench.proxy.requests().gets;
        expect(&bench.path("large"), &large)?;
        ensure!(bench.proxy.requests().gets == gets, "cached content was fetched again");
        bench.mount.stop()?;
        bench.mount.start()?;
    }
    bench.finish(&[])
}

/// The counts of the proxy and of `status` at one moment. Only differences are comparable, because creating the volume
/// makes a request before `status` counts.
struct Told {
    passed: Requests,
    told: Requests,
}

impl Told {
    fn of(bench: &Bench) -> Check<Told> {
        let told = Requests {
            puts: status::store_counter(&bench.mount, "puts")?,
            gets: status::store_counter(&bench.mount, "gets")?,
            lists: status::store_counter(&bench.mount, "lists")?,
            others: status::store_counter(&bench.mount, "heads")? + status::store_counter(&bench.mount, "deletes")?,
        };
        Ok(Told { passed: bench.proxy.requests(), told })
    }

    /// Fails unless `status` has counted every request that the proxy saw since `self`.
    fn check(&self, bench: &Bench) -> Check {
        let now = Told::of(bench)?;
        let (passed, told) = (now.passed.since(self.passed), now.told.since(self.told));
        ensure!(passed == told, "status reports {told:?}, but the proxy saw {passed:?}");
        Ok(())
    }
}
