//! [`Kernel`]: the whole state of the simulation, and the loop that advances its time.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use fastrand::Rng;

use crate::Settings;
use crate::descriptors::{Descriptors, Object};
use crate::disk::Disk;
use crate::host::{Clock, Host};
use crate::network::Network;
use crate::scheduler::{Event, Scheduler};
use crate::threads::{self, Turn};

/// What a switch of threads or a reading of the clock costs, so that polling ends. Other work takes no time.
pub(crate) const STEP: Duration = Duration::from_micros(1);

/// Only the thread with the turn locks it, so it is never contended.
static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

pub(crate) struct Kernel {
    pub scheduler: Scheduler,
    pub network: Network,
    pub descriptors: Descriptors,
    pub machines: BTreeMap<Host, Machine>,
    /// The source of the random bytes that programs get, and of the damage of a power loss.
    pub random: Rng,
    pub trace: Trace,
}

/// What a host has besides its threads and its link.
pub(crate) struct Machine {
    pub name: String,
    pub clock: Clock,
    pub disk: Option<Disk>,
}

/// A hash of everything that has happened.
#[derive(Default)]
pub(crate) struct Trace(u64);

impl Trace {
    fn add(&mut self, value: u64) {
        self.0 = (self.0.rotate_left(23) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add(u64::from(crc32c::crc32c(bytes)));
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0
    }
}

pub(crate) fn install(settings: Settings) {
    let mut random = Rng::with_seed(settings.seed);
    let director = Machine { name: "sim".to_owned(), clock: Clock::default(), disk: None };
    *KERNEL.lock().expect("nothing has used the kernel") = Some(Kernel {
        scheduler: Scheduler::new(settings, random.fork()),
        network: Network::new(settings.socket_buffer_bytes),
        descriptors: Descriptors::default(),
        machines: BTreeMap::from([(Host::DIRECTOR, director)]),
        random,
        trace: Trace::default(),
    });
}

/// Runs `work` on the kernel. Its own system calls go to Linux, and it must not pass the turn on.
pub(crate) fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    threads::outside_simulation(|| {
        let mut kernel = KERNEL.try_lock().expect("only one thread is in the kernel");
        work(kernel.as_mut().expect("the simulation has started"))
    })
}

impl Kernel {
    pub(crate) fn machine(&mut self, host: Host) -> &mut Machine {
        self.machines.get_mut(&host).expect("the host exists")
    }

    /// The disk that Linux knows by this device number.
    pub(crate) fn disk_at(&mut self, device: u64) -> Option<&mut Disk> {
        self.machines.values_mut().filter_map(|machine| machine.disk.as_mut()).find(|disk| disk.device == device)
    }

    /// Tells the epoll instance that watches an object, if any, that its state has changed.
    pub(crate) fn notify(&mut self, object: Object) {
        if let Some(epoll) = self.descriptors.mark_changed(object) {
            self.scheduler.wake(Event::Epoll(epoll), usize::MAX);
        }
    }

    /// Chooses the thread that runs next, and advances the clock for as long as none can.
    pub(crate) fn next_turn(&mut self) -> &'static Turn {
        self.scheduler.now += STEP;
        loop {
            self.network.advance(self.scheduler.now);
            while let Some(socket) = self.network.take_changed() {
                self.notify(Object::Socket(socket));
            }
            if let Some(next) = self.scheduler.choose() {
                self.trace.add(next.0);
                self.trace.add(self.scheduler.now.as_nanos() as u64);
                return self.scheduler.turn_of(next);
            }
            let next = [self.scheduler.next_deadline(), self.network.next_deadline()].into_iter().flatten().min();
            self.scheduler.now = next.expect("deadlock: all threads wait, and none has a deadline");
        }
    }
}
