//! CPU pinning for the threads of an io_uring queue.

use rustix::thread::{CpuSet, sched_setaffinity};

/// The CPU affinity of a worker thread.
///
/// The thread normally runs on its queue's CPU, where the caller waits for the reply. During large transfers it may run
/// on any CPU: the migration cost is negligible then, and the caller keeps running meanwhile.
pub(crate) struct Affinity {
    home: CpuSet,
    /// The CPUs that this process may use. If they are unknown, the thread stays pinned.
    allowed: Option<CpuSet>,
    is_unpinned: bool,
}

impl Affinity {
    /// Pins the calling thread to `cpu`.
    ///
    /// A failure is harmless, because the queue of an offline or forbidden CPU gets no requests. `allowed` is passed in
    /// because the calling thread may have inherited a pinned mask from its parent.
    pub(super) fn new(cpu: u16, allowed: Option<CpuSet>) -> Affinity {
        let mut home = CpuSet::new();
        if usize::from(cpu) < CpuSet::MAX_CPU {
            home.set(usize::from(cpu));
        }
        let affinity = Affinity { home, allowed, is_unpinned: false };
        run_on(&affinity.home);
        affinity
    }

    /// Unpins the calling thread for a large transfer, and pins it again otherwise.
    pub(super) fn set_for_transfer(&mut self, is_large: bool) {
        if let Some(allowed) = self.allowed.filter(|_| is_large != self.is_unpinned) {
            run_on(if is_large { &allowed } else { &self.home });
            self.is_unpinned = is_large;
        }
    }
}

fn run_on(cpus: &CpuSet) {
    if let Err(errno) = sched_setaffinity(None, cpus) {
        tracing::debug!("cannot set the CPU affinity of a FUSE worker thread: {errno}");
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::sched_getaffinity;

    use super::*;

    #[test]
    fn a_thread_is_unpinned_only_for_large_transfers() {
        std::thread::spawn(|| {
            let here = || sched_getaffinity(None).unwrap();
            let all = here();
            let first = (0..CpuSet::MAX_CPU).find(|cpu| all.is_set(*cpu)).unwrap();
            let mut affinity = Affinity::new(first as u16, Some(all));
            let home = here();
            assert_eq!((home.count(), home.is_set(first)), (1, true));
            for (is_large, expected) in [(false, home), (true, all), (true, all), (false, home)] {
                affinity.set_for_transfer(is_large);
                assert_eq!(here(), expected, "large: {is_large}");
            }
        })
        .join()
        .unwrap();
    }
}
