//! Runs the object store conformance suite against a bucket on a real server: `conform URL [ENDPOINT]`.
//!
//! Credentials come from the provider's usual sources. URL must be an unused prefix. Everything created below it is
//! deleted at the end, except the ownership claim.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a standalone test program")]

use std::path::Path;

use nexus_drivers::object_store::{Claimant, CloudOptions, CloudStore, StoreUrl};
use nexus_kernel::conformance::object_store::{Memory, run};
use nexus_kernel::{BlobId, Error, ObjectStore, block_on};

/// The size of a multipart blob with a short last part.
const LARGE: u32 = 20_000_001;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let url: StoreUrl = arguments.next().expect("usage: conform URL [ENDPOINT]").parse().unwrap();
    let options = CloudOptions { endpoint: arguments.next(), ..CloudOptions::default() };
    let open = || CloudStore::open(&url, &options).unwrap();
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    assert_eq!(open().owner().unwrap(), None, "the prefix is in use");
    for step in open().probe("conform") {
        println!("{}: {}", step.what, step.outcome.unwrap());
    }

    let mut store = open();
    claim(&mut store, "one", first.path()).unwrap();
    run(&store, first.path());
    println!("the suite: passed");
    large(&store);
    println!("in parts: passed");
    pages(&store);
    println!("a list of several pages: passed");

    // A copy of the data directory is opened while the first daemon is still running.
    std::fs::copy(first.path().join("claim"), second.path().join("claim")).unwrap();
    assert!(matches!(claim(&mut open(), "two", first.path()), Err(Error::Corrupt(_))), "another volume's prefix");
    let mut copy = open();
    claim(&mut copy, "one", second.path()).unwrap();
    let id = BlobId::new(9, 1);
    assert!(matches!(block_on(store.put(id, &mut Memory::new("late"))), Err(Error::Unavailable(_))));
    assert!(matches!(block_on(store.delete(id)), Err(Error::Unavailable(_))));
    assert_eq!(block_on(copy.head(id)), Err(Error::NotFound));
    assert!(matches!(claim(&mut open(), "one", first.path()), Err(Error::Corrupt(_))), "a stale copy was accepted");
    println!("one daemon: passed");
}

fn claim(store: &mut CloudStore, volume: &str, dir: &Path) -> nexus_kernel::Result<()> {
    let word = format!("{:?}", std::time::SystemTime::now());
    store.claim(Claimant { volume: volume.into(), word, file: dir.join("claim") })
}

fn large(store: &CloudStore) {
    let bytes: Vec<u8> = (0..LARGE).map(|at| (at / 7) as u8).collect();
    let id = BlobId::new(8, 1);
    let cut = block_on(store.put(id, &mut Memory::failing(bytes.clone(), 15_000_000)));
    assert!(matches!(cut, Err(Error::Io(_))), "{cut:?}");
    assert_eq!(block_on(store.head(id)), Err(Error::NotFound), "a partial blob is visible");
    block_on(store.put(id, &mut Memory::new(bytes.clone()))).unwrap();
    assert_eq!(block_on(store.head(id)).unwrap().len, u64::from(LARGE));
    assert!(block_on(store.get(id, 0..u64::from(LARGE))).unwrap() == bytes, "other bytes came back");
    assert_eq!(block_on(store.put(id, &mut Memory::new(bytes))), Err(Error::Exists));
    block_on(store.delete(id)).unwrap();
}

/// Lists more blobs than any service returns in one page.
fn pages(store: &CloudStore) {
    const BLOBS: u64 = 1100;
    let numbers: Vec<u64> = (1..=BLOBS).collect();
    let each = |what: &(dyn Fn(BlobId) + Sync)| {
        std::thread::scope(|scope| {
            for part in numbers.chunks(BLOBS as usize / 4) {
                scope.spawn(move || part.iter().for_each(|number| what(BlobId::new(7, *number))));
            }
        });
    };
    each(&|id| block_on(store.put(id, &mut Memory::new("x"))).unwrap());
    for step in [300, 2000] {
        let (mut after, mut seen) = (BlobId::NONE, Vec::new());
        loop {
            let listed = block_on(store.list(after, step)).unwrap();
            let Some(last) = listed.last() else { break };
            after = last.id;
            seen.extend(listed.iter().map(|line| line.id));
        }
        assert!(seen == numbers.iter().map(|number| BlobId::new(7, *number)).collect::<Vec<_>>(), "by {step}");
    }
    each(&|id| block_on(store.delete(id)).unwrap());
}
