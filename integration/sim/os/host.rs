//! [`Host`]: a simulated machine, and the faults that can befall it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::descriptors::Object;
use crate::disk::Disk;
use crate::kernel::{self, Kernel, Machine};
use crate::network::Link;
use crate::scheduler::{Event, ThreadId};
use crate::{linux, threads};

/// The wall clock at the start, since the Unix epoch.
pub(crate) const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// The monotonic clock at the start.
const UPTIME: Duration = Duration::from_secs(100_000);

/// A simulated machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Host(u8);

/// What a new host is like.
pub struct HostSettings {
    /// Its host name. Its disk is mounted at `/NAME`.
    pub name: String,
    /// The size of that disk.
    pub disk_bytes: u64,
    /// Its connection to the network.
    pub link: Link,
}

/// How a host's clocks differ from the simulation's.
#[derive(Default)]
pub(crate) struct Clock {
    wall_offset_seconds: i64,
    /// The time for which the monotonic clock has stood still.
    slept: Duration,
    suspended_at: Option<Duration>,
}

impl Clock {
    /// Reads one of Linux's clocks at the simulated time `now`.
    pub(crate) fn read(&self, clock: libc::clockid_t, now: Duration) -> Duration {
        match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
                Duration::from_secs(EPOCH.as_secs().saturating_add_signed(self.wall_offset_seconds)) + now
            }
            libc::CLOCK_BOOTTIME => UPTIME + now,
            _ => UPTIME + now - self.slept,
        }
    }
}

/// A thread that was started with [`Host::spawn`].
pub struct Task<T> {
    thread: ThreadId,
    result: Arc<Mutex<Option<T>>>,
}

impl<T> Task<T> {
    /// Whether it has ended or was killed.
    pub fn has_ended(&self) -> bool {
        !kernel::with(|kernel| kernel.scheduler.is_alive(self.thread))
    }

    /// Waits for its result. Returns `None` if its host was killed.
    pub fn join(self) -> Option<T> {
        if !self.has_ended() {
            threads::wait(simulated_thread(), Some(Event::Exit(self.thread)), None);
        }
        self.result.lock().expect("no thread panics with the result").take()
    }
}

fn simulated_thread() -> ThreadId {
    threads::current().expect("the caller is a simulated thread")
}

impl Host {
    /// The host of the thread that has started the simulation.
    pub const DIRECTOR: Host = Host(0);

    /// Adds a host with an empty disk.
    pub fn new(settings: HostSettings) -> Host {
        kernel::with(|kernel| {
            let host = Host(u8::try_from(kernel.machines.len()).expect("there are at most 255 hosts"));
            let disk = Disk::mount(PathBuf::from("/").join(&settings.name), settings.disk_bytes);
            let disk = Some(disk.expect("a tmpfs can be mounted"));
            kernel.machines.insert(host, Machine { name: settings.name, clock: Clock::default(), disk });
            kernel.network.interface(host).link = settings.link;
            host
        })
    }

    /// The host of the calling thread, unless that is outside the simulation.
    pub fn current() -> Option<Host> {
        let this = threads::current()?;
        Some(kernel::with(|kernel| kernel.scheduler.host_of(this)))
    }

    pub(crate) fn at(address: Ipv4Addr) -> Option<Host> {
        if let [10, 0, 0, number] = address.octets() { Some(Host(number)) } else { None }
    }

    /// Its IP address.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.0)
    }

    /// Its host name.
    pub fn name(self) -> String {
        kernel::with(|kernel| kernel.machine(self).name.clone())
    }

    /// Where its disk is mounted.
    pub fn directory(self) -> PathBuf {
        self.with_disk(|disk| disk.directory.clone())
    }

    /// Starts a thread on this host.
    pub fn spawn<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        let parent = simulated_thread();
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        // The turn does not pass before the thread is created, so it gets the next id.
        let thread = kernel::with(|kernel| {
            kernel.scheduler.place_next_child(parent, self);
            kernel.scheduler.next_thread_id()
        });
        std::thread::spawn(move || {
            let value = work();
            *slot.lock().expect("no thread panics with the result") = Some(value);
        });
        Task { thread, result }
    }

    /// As SIGKILL of all its processes: their threads never run again, and their descriptors are closed. Their memory
    /// leaks, and whatever refers to it must never be dropped.
    pub fn kill(self) {
        kernel::with(|kernel| self.kill_in(kernel));
    }

    fn kill_in(self, kernel: &mut Kernel) {
        kernel.scheduler.kill(self);
        for fd in kernel.descriptors.simulated_of(self) {
            if let Some(Object::Socket(socket)) = kernel.descriptors.close(fd) {
                kernel.network.close(socket);
            }
        }
        for (fd, _) in kernel.descriptors.real.extract_if(.., |_, host| *host == self) {
            linux::close_abandoned(fd);
        }
    }

    /// Kills it without a word to its peers, and destroys some of what it has not synced. It is off until
    /// [`Host::power_on`].
    pub fn cut_power(self) {
        kernel::with(|kernel| {
            self.kill_in(kernel);
            kernel.network.lose_sockets(self);
            kernel.network.interface(self).is_down = true;
            let mut random = kernel.random.fork();
            let disk = kernel.machine(self).disk.as_mut().expect("the host has a disk");
            disk.lose_power(&mut random).expect("the disk's files can be changed");
        });
    }

    /// Ends a loss of power.
    pub fn power_on(self) {
        kernel::with(|kernel| kernel.network.interface(self).is_down = false);
    }

    /// Suspends it, as closing a laptop does.
    pub fn suspend(self) {
        kernel::with(|kernel| {
            kernel.machine(self).clock.suspended_at = Some(kernel.scheduler.now);
            kernel.network.interface(self).is_down = true;
            kernel.scheduler.suspend(self);
        });
    }

    /// Ends a suspension.
    pub fn resume(self) {
        kernel::with(|kernel| {
            let now = kernel.scheduler.now;
            let clock = &mut kernel.machine(self).clock;
            let slept = now - clock.suspended_at.take().expect("the host is suspended");
            clock.slept += slept;
            kernel.network.interface(self).is_down = false;
            kernel.scheduler.resume(self, slept);
        });
    }

    /// Sets how far its wall clock is ahead.
    pub fn set_clock_offset(self, seconds: i64) {
        kernel::with(|kernel| kernel.machine(self).clock.wall_offset_seconds = seconds);
    }

    /// Sets whether its packets to another host are lost.
    pub fn set_cut_to(self, other: Host, is_cut: bool) {
        kernel::with(|kernel| {
            let cut_to = &mut kernel.network.interface(self).cut_to;
            if is_cut { cut_to.insert(other) } else { cut_to.remove(&other) }
        });
    }

    /// Changes its link.
    pub fn change_link(self, change: impl FnOnce(&mut Link)) {
        kernel::with(|kernel| change(&mut kernel.network.interface(self).link));
    }

    /// Resets all its connections.
    pub fn break_connections(self) {
        kernel::with(|kernel| kernel.network.break_connections(self));
    }

    /// The bytes that it has sent to other hosts, without headers and retransmissions.
    pub fn sent_bytes(self) -> u64 {
        self.sent_bytes_by_receiver().values().sum()
    }

    /// The parts of [`Host::sent_bytes`] that went to each host.
    pub fn sent_bytes_by_receiver(self) -> BTreeMap<Host, u64> {
        kernel::with(|kernel| kernel.network.interface(self).sent_bytes.clone())
    }

    /// Leaves only `free_bytes` on its disk, as if another program had taken the rest. `None` gives that space back.
    pub fn limit_free_space(self, free_bytes: Option<u64>) {
        self.with_disk(|disk| disk.limit_free_space(free_bytes)).expect("a tmpfs can be resized");
    }

    fn with_disk<T>(self, work: impl FnOnce(&mut Disk) -> T) -> T {
        kernel::with(|kernel| work(kernel.machine(self).disk.as_mut().expect("the host has a disk")))
    }
}
