//! A simulated operating system, on which an unchanged threaded program runs the same way for the same seed.
//!
//! A program that links this crate gets its definitions of libc's clocks, futexes, threads, sockets and random numbers.
//! They pass every call on to Linux until [`start`] is called. From then on, threads stay real, but only the one that has
//! the *turn* runs. It passes the turn on when it would block, and now and then at other system calls. The seed chooses
//! who is next. When all threads wait, the clock jumps to the next deadline.
//!
//! Each thread belongs to a [`Host`], which is a simulated machine with a clock, a disk and a network link. A new thread
//! belongs to the host of its creator. Faults are applied to hosts.
//!
//! `entry`, `calls`, `threads` and `linux` have all the unsafe code. The models of the machine are safe code.

#![cfg(all(target_arch = "x86_64", target_env = "gnu"))]
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a broken invariant of the simulator must end the run, and not pass for a fault of the product"
)]

mod calls;
mod descriptors;
mod disk;
mod entry;
mod host;
mod kernel;
mod linux;
mod network;
mod scheduler;
mod threads;

use std::io;
use std::time::Duration;

pub use host::{Host, HostSettings, Task};
pub use linux::{disable_address_randomization, pin_to_processor, set_environment};
pub use network::Link;

/// The properties that all hosts share.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Decides the schedule, all random bytes, and what a power loss destroys.
    pub seed: u64,
    /// A thread loses the turn at one in this many system calls that would not block.
    pub preempt_one_in: u32,
    /// At one in this many preemptions the thread also stalls, as on a busy machine. Zero means never.
    pub stall_one_in: u32,
    /// The longest stall.
    pub max_stall: Duration,
    /// The longest time that a sync of a file takes.
    pub max_sync_time: Duration,
    /// The size of each socket's send buffer, and of its receive buffer.
    pub socket_buffer_bytes: usize,
}

/// Moves the process into namespaces of its own with an empty root directory, and starts the simulation. The calling
/// thread must be the only one. It belongs to a host that no fault affects.
///
/// Linux ends the process after `real_time_limit`, since a thread that blocks outside the simulation would hang it.
pub fn start(settings: Settings, real_time_limit: Duration) -> io::Result<()> {
    linux::isolate(real_time_limit)?;
    kernel::install(settings);
    threads::adopt_first()?;
    entry::check_interposed()
}

/// The simulated time since [`start`], on a clock that no fault affects.
pub fn now() -> Duration {
    kernel::with(|kernel| kernel.scheduler.now)
}

/// A hash of the schedule so far, and of all bytes that were sent or written.
pub fn trace_hash() -> u64 {
    kernel::with(|kernel| kernel.trace.hash())
}

/// Ends the process at once, without running the destructors of any thread.
pub fn exit(status: i32) -> ! {
    linux::exit(status)
}
