//! Where a thread of a queue runs.

use rustix::thread::{CpuSet, sched_setaffinity};

/// A thread's place: on its queue's processor, where whoever asks waits for the answer; on any while it is at
/// transfers so large that the time for a change of processors does not matter, as the caller works on meanwhile.
pub struct Affinity {
    home: CpuSet,
    /// Where this process may run; `None` if that can't be told, and then the thread stays.
    anywhere: Option<CpuSet>,
    roams: bool,
}

impl Affinity {
    /// This thread's, which is kept on `cpu` from now on. A processor that is off or not for us has a queue without
    /// requests, so it does not matter where its thread sleeps. The thread that made this one may be kept on
    /// `cpu` itself, so `anywhere` is not read here.
    pub fn new(cpu: u16, anywhere: Option<CpuSet>) -> Affinity {
        let mut home = CpuSet::new();
        if usize::from(cpu) < CpuSet::MAX_CPU {
            home.set(usize::from(cpu));
        }
        let affinity = Affinity { home, anywhere, roams: false };
        run_on(&affinity.home);
        affinity
    }

    /// Lets this thread run anywhere for a large transfer, or calls it back.
    pub fn choose(&mut self, is_large: bool) {
        if let Some(anywhere) = self.anywhere.filter(|_| is_large != self.roams) {
            run_on(if is_large { &anywhere } else { &self.home });
            self.roams = is_large;
        }
    }
}

fn run_on(processors: &CpuSet) {
    if let Err(errno) = sched_setaffinity(None, processors) {
        tracing::debug!("a queue's thread stays where it is: {errno}");
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::sched_getaffinity;

    use super::*;

    #[test]
    fn a_thread_leaves_its_processor_for_large_transfers_only() {
        std::thread::spawn(|| {
            let here = || sched_getaffinity(None).unwrap();
            let all = here();
            let first = (0..CpuSet::MAX_CPU).find(|cpu| all.is_set(*cpu)).unwrap();
            let mut affinity = Affinity::new(first as u16, Some(all));
            let home = here();
            assert_eq!((home.count(), home.is_set(first)), (1, true));
            for (is_large, expected) in [(false, home), (true, all), (true, all), (false, home)] {
                affinity.choose(is_large);
                assert_eq!(here(), expected, "large: {is_large}");
            }
        })
        .join()
        .unwrap();
    }
}
