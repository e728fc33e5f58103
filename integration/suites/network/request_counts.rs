//! How many billable requests a workload causes, and that `status` counts them all.

use std::fs;
use std::os::unix::fs::FileExt;

use super::fixture::{Fixture, expect, write};
use super::requests::Requests;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::status;
use nexus_harness::tool::Tool;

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
    let before = fixture.requests();
    for number in 0..FILES {
        fs::write(name(number), content(number))?;
    }
    fixture.flush()?;
    let stored = fixture.requests().since(before);
    ensure!(stored.puts <= MAX_PUTS, "{stored:?} for {FILES} small files, at most {MAX_PUTS} puts expected");
    let large = write(&fixture.path("large"), lab.seed, 40 << 20)?;
    fixture.flush()?;
    start_time.check(&fixture)?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    let start = fixture.requests();
    for number in 0..FILES {
        ensure!(fs::read(name(number))? == content(number), "file {number} has wrong content");
    }
    let read = fixture.requests().since(start);
    println!("        {FILES} files of {FILE_BYTES} bytes: stored with {stored:?}, read in order with {read:?}");
    ensure!(read.gets <= MAX_GETS, "{read:?} for {FILES} small files, at most {MAX_GETS} gets expected");
    expect(&fixture.path("large"), &large)?;
    // Content stays cached, also across a restart.
    for _ in 0..2 {
        let gets = fixture.requests().gets;
        expect(&fixture.path("large"), &large)?;
        ensure!(fixture.requests().gets == gets, "cached content was fetched again");
        fixture.mount.stop()?;
        fixture.mount.start()?;
    }
    fixture.finish(&[])
}

/// Files that are read in the order of their listing share requests too, but one file alone fetches little.
pub fn cold_tar(lab: &Lab) -> Check {
    const PHOTOS: usize = 3000;
    const PHOTO_BYTES: usize = 30_000;
    const MAX_TAR_GETS: u64 = 100;
    const MAX_SINGLE_BYTES: u64 = 256 << 10;
    let mut fixture = Fixture::new(lab)?;
    let dir = fixture.path("photos");
    fs::create_dir(&dir)?;
    let name = |number: usize| dir.join(format!("{number:04}"));
    let content = Random::new(lab.seed).bytes(PHOTOS * PHOTO_BYTES);
    for (number, photo) in content.chunks(PHOTO_BYTES).enumerate() {
        fs::write(name(number), photo)?;
    }
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    let downloaded = || status::store_counter(&fixture.mount, "bytes_down");
    let (start, start_bytes) = (fixture.requests(), downloaded()?);
    fs::read(name(PHOTOS / 2))?;
    let single = downloaded()? - start_bytes;
    ensure!(single <= MAX_SINGLE_BYTES, "one file of {PHOTO_BYTES} bytes fetched {single} bytes");
    Tool::shell("tar -cf - photos | wc -c").within(fixture.mount.point()).ok()?;
    let (gets, bytes) = (fixture.requests().since(start).gets, downloaded()? - start_bytes);
    println!("        tar of {PHOTOS} files of {PHOTO_BYTES} bytes: {gets} gets of {bytes} bytes");
    ensure!(gets <= MAX_TAR_GETS, "{gets} gets for {PHOTOS} files, at most {MAX_TAR_GETS} expected");
    let total = content.len() as u64;
    ensure!((total..total + total / 4).contains(&bytes), "{bytes} bytes were fetched for {total}");
    for (number, photo) in content.chunks(PHOTO_BYTES).enumerate() {
        ensure!(fs::read(name(number))? == photo, "file {number} has wrong content");
    }
    fixture.finish(&[])
}

/// The extents of a file that was overwritten at random share requests, for a reader and for `warmup`.
pub fn aged_image(lab: &Lab) -> Check {
    const BLOCKS: usize = 2048;
    const BLOCK_BYTES: usize = 8192;
    const MAX_IMAGE_GETS: u64 = 80;
    let mut fixture = Fixture::new(lab)?;
    let path = fixture.path("image");
    let mut content = write(&path, lab.seed, BLOCKS * BLOCK_BYTES)?;
    let file = fs::File::options().write(true).open(&path)?;
    let mut random = Random::new(1);
    for _ in 0..BLOCKS / 3 {
        let offset = random.below(BLOCKS as u64) as usize * BLOCK_BYTES;
        let block = random.bytes(BLOCK_BYTES);
        file.write_all_at(&block, offset as u64)?;
        content.splice(offset..offset + BLOCK_BYTES, block);
    }
    drop(file);
    fixture.flush()?;
    for warms_up in [false, true] {
        fixture.stop_and_clear_cache()?;
        fixture.mount.start()?;
        let start = fixture.requests();
        if warms_up {
            fixture.mount.program().arg("warmup").arg(&path).ok()?;
        }
        expect(&path, &content)?;
        let gets = fixture.requests().since(start).gets;
        println!("        {gets} gets");
        ensure!(gets <= MAX_IMAGE_GETS, "{gets} gets, at most {MAX_IMAGE_GETS} expected");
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
        Ok(Counts { passed: fixture.requests(), reported })
    }

    /// Fails unless `status` has counted every request that the proxy saw since `self`.
    fn check(&self, fixture: &Fixture) -> Check {
        let now = Counts::of(fixture)?;
        let (passed, reported) = (now.passed.since(self.passed), now.reported.since(self.reported));
        ensure!(passed == reported, "status reports {reported:?}, but the proxy saw {passed:?}");
        Ok(())
    }
}
