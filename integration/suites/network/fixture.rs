//! The fixture of the network suite: an S3 server, a proxy in front of it, and a mount that uses the proxy.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::Advice;

use super::requests::{Counter, Requests};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::proxy::Proxy;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;

/// The volume's prefix in the bucket.
const PREFIX: &str = "volume";
/// Enough for everything that a case writes.
const LARGE_CACHE: &str = "1G";

/// A server, its proxy and a mount.
pub struct Fixture {
    // Fields are dropped in this order.
    pub mount: Mount,
    pub proxy: Proxy,
    pub server: Server,
    pub scratch: Scratch,
    requests: Arc<Mutex<Requests>>,
}

impl Fixture {
    /// Creates and mounts a new volume.
    pub fn new(lab: &Lab) -> Check<Fixture> {
        Fixture::with_arguments(lab, &[])
    }

    /// Creates and mounts a new volume, with additional arguments for the daemon.
    pub fn with_arguments(lab: &Lab, more: &[&str]) -> Check<Fixture> {
        let scratch = Scratch::new(&lab.scratch, "store")?;
        let server = Server::start(lab, &scratch)?;
        let proxy = Proxy::start(server.endpoint().trim_start_matches("http://"))?;
        let requests = count_requests(&proxy);
        let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
        let url = server.url(PREFIX);
        let endpoint = format!("http://{}", proxy.address());
        let flags = ["--store", &url, "--endpoint", &endpoint, "--store-cache", LARGE_CACHE, "--store-fsync", "local"];
        let mut mount = server.credentials(mount.with_arguments(&flags).with_arguments(more));
        mount.start()?;
        Ok(Fixture { mount, proxy, server, scratch, requests })
    }

    /// The requests that have passed the proxy so far.
    pub fn requests(&self) -> Requests {
        *self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A path on the mount.
    pub fn path(&self, name: &str) -> PathBuf {
        self.mount.point().join(name)
    }

    /// The total size of all blobs in the bucket.
    pub fn stored_bytes(&self) -> Check<u64> {
        let lens = self.server.blobs(PREFIX)?.into_iter().map(|path| fs::metadata(path).map(|meta| meta.len()));
        Ok(lens.sum::<std::io::Result<u64>>()?)
    }

    /// Waits until all content is in the bucket.
    pub fn flush(&self) -> Check {
        let ended = self.mount.program().arg("flush").arg(self.mount.point()).run()?;
        ended.check().during("flush")
    }

    /// Unmounts and deletes the local cache.
    pub fn stop_and_clear_cache(&mut self) -> Check {
        self.mount.stop()?;
        self.clear_cache()
    }

    /// Deletes the local cache. The daemon must be stopped.
    pub fn clear_cache(&self) -> Check {
        let cache = self.mount.data().join("cache");
        ensure!(cache.is_dir(), "{} is not a directory", cache.display());
        fs::remove_dir_all(&cache)?;
        Ok(())
    }

    /// Unmounts, runs fsck, and fails on logged errors other than those that contain a string in `excused`.
    pub fn finish(mut self, excused: &[&str]) -> Check {
        self.mount.stop()?;
        self.mount.fsck()?;
        let output = fs::read_to_string(self.scratch.path().join("daemon.log"))?;
        let bad = |line: &&str| {
            (line.contains(" ERROR ") || line.contains("panicked")) && !excused.iter().any(|word| line.contains(word))
        };
        let errors: Vec<&str> = output.lines().filter(bad).collect();
        ensure!(errors.is_empty(), "the daemon logged errors: {}", errors.join(" | "));
        ensure!(!output.contains("nexus-test"), "the log leaks credentials");
        Ok(())
    }
}

fn count_requests(proxy: &Proxy) -> Arc<Mutex<Requests>> {
    let requests = Arc::<Mutex<Requests>>::default();
    let shared = requests.clone();
    proxy.observe(move || {
        let requests = shared.clone();
        let mut counter = Counter::default();
        Box::new(move |bytes: &[u8]| counter.feed(bytes, &mut requests.lock().unwrap_or_else(PoisonError::into_inner)))
    });
    requests
}

/// Writes and syncs a file of random bytes, in 1 MiB pieces. Returns the bytes.
pub fn write(path: &Path, seed: u64, len: usize) -> Check<Vec<u8>> {
    let bytes = Random::new(seed).bytes(len);
    let mut file = File::create(path)?;
    for piece in bytes.chunks(1 << 20) {
        file.write_all(piece)?;
    }
    file.sync_all()?;
    Ok(bytes)
}

/// Drops a file from the page cache, so that the next read reaches the daemon.
pub fn drop_pages(path: &Path) -> Check {
    let file = File::open(path)?;
    file.sync_all()?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(())
}

/// Reads a file, bypassing the page cache, and fails unless it contains `bytes`.
pub fn expect(path: &Path, bytes: &[u8]) -> Check {
    drop_pages(path)?;
    let read = fs::read(path).during(format!("reading {}", path.display()))?;
    ensure!(read == bytes, "{} has wrong content ({} bytes, {} expected)", path.display(), read.len(), bytes.len());
    Ok(())
}
