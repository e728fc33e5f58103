//! Decodes each system call of a simulated thread, and answers it from the models or from Linux.

#![allow(unsafe_code, reason = "the arguments of system calls are raw pointers")]

mod files;
mod sockets;

use std::ffi::c_long;
use std::slice;
use std::time::Duration;

use crate::descriptors::{self, Interest, Object};
use crate::host::Host;
use crate::kernel::{self, Kernel, STEP};
use crate::linux::{self, Arguments, Errno, Returned};
use crate::scheduler::{Event, ThreadId};
use crate::threads;

/// What every host has, so that the sizes of thread pools do not depend on the machine.
const PROCESSORS: u8 = 2;
const PROCESS_ID: usize = 1000;
const PR_GET_AUXV: usize = 0x4155_5856;
const SYS_CACHESTAT: c_long = 451;
/// Stands for a time that no run reaches, so that no sum of times overflows.
const FOREVER: Duration = Duration::from_secs(1 << 40);

/// A system call of a simulated thread. Whoever makes one vouches that its arguments are valid for it.
struct Call {
    thread: ThreadId,
    number: c_long,
    arguments: Arguments,
}

/// Executes a system call.
///
/// # Safety
///
/// The arguments must be valid for that call.
pub(crate) unsafe fn dispatch(number: c_long, arguments: Arguments) -> Returned {
    match threads::current() {
        Some(thread) => Call { thread, number, arguments }.execute(),
        // SAFETY: the caller vouches for the arguments.
        None => unsafe { linux::call(number, arguments) },
    }
}

/// Access to the arguments. Each accessor must be used only for an argument that the call defines to be of that kind.
impl Call {
    /// An argument of type `int`, whose register may have anything in its upper half.
    fn int(&self, index: usize) -> i32 {
        self.arguments[index] as i32
    }

    /// The value that an argument points to, unless it is null.
    fn read<T: Copy>(&self, index: usize) -> Option<T> {
        let pointer = self.arguments[index] as *const T;
        // SAFETY: the call is valid, and defines this argument as a pointer to a `T`.
        (!pointer.is_null()).then(|| unsafe { pointer.read_unaligned() })
    }

    /// Stores a result where an argument points, unless it is null.
    fn store<T>(&self, index: usize, value: T) {
        let pointer = self.arguments[index] as *mut T;
        if !pointer.is_null() {
            // SAFETY: the call is valid, and defines this argument as a pointer to a `T` that it fills.
            unsafe { pointer.write_unaligned(value) };
        }
    }

    /// Lends the buffer that an argument and the next one give as a pointer and a size.
    fn fill<T>(&self, index: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
        // SAFETY: the call is valid, and defines these arguments as a buffer that it fills.
        work(unsafe { slice::from_raw_parts_mut(self.arguments[index] as *mut u8, self.arguments[index + 1]) })
    }

    /// The bytes of a call that writes or sends.
    fn written_parts(&self) -> Vec<&[u8]> {
        let [_, pointer, count, ..] = self.arguments;
        // SAFETY: the call is valid, and defines its arguments as one buffer, or as an array of them.
        unsafe {
            let vectors = match self.number {
                libc::SYS_sendmsg => {
                    let message = &*(pointer as *const libc::msghdr);
                    slice::from_raw_parts(message.msg_iov, message.msg_iovlen)
                }
                libc::SYS_writev | libc::SYS_pwritev | libc::SYS_pwritev2 => {
                    slice::from_raw_parts(pointer as *const libc::iovec, self.int(2) as usize)
                }
                _ => &[libc::iovec { iov_base: pointer as *mut _, iov_len: count }],
            };
            let filled = vectors.iter().filter(|vector| vector.iov_len > 0);
            filled.map(|vector| slice::from_raw_parts(vector.iov_base.cast(), vector.iov_len)).collect()
        }
    }

    fn pass_to_linux(&self) -> Returned {
        // SAFETY: the call is valid.
        unsafe { linux::call(self.number, self.arguments) }
    }

    fn host(&self, kernel: &Kernel) -> Host {
        kernel.scheduler.host_of(self.thread)
    }

    fn read_clock(&self, kernel: &mut Kernel, clock: libc::clockid_t) -> Duration {
        let now = kernel.scheduler.now;
        kernel.machine(self.host(kernel)).clock.read(clock, now)
    }
}

/// The calls that concern neither files nor sockets.
///
/// Reading a clock never passes the turn on. parking_lot does it under a lock of the whole process, which a killed thread
/// would keep for ever.
impl Call {
    fn execute(&self) -> Returned {
        match self.number {
            libc::SYS_clock_gettime => self.get_time(),
            libc::SYS_futex => self.futex(),
            libc::SYS_clock_nanosleep => {
                let is_absolute = self.int(1) & libc::TIMER_ABSTIME != 0;
                threads::wait(self.thread, None, self.deadline(2, is_absolute.then_some(self.int(0))));
                Ok(0)
            }
            libc::SYS_sched_yield => {
                threads::sleep(self.thread, Duration::ZERO);
                Ok(0)
            }
            libc::SYS_sched_getaffinity => {
                self.store(2, (1u64 << PROCESSORS) - 1);
                Ok(size_of::<u64>())
            }
            libc::SYS_getrandom => self.fill_randomly(0),
            libc::SYS_getpid => Ok(PROCESS_ID),
            libc::SYS_uname => self.uname(),
            libc::SYS_prctl if self.arguments[0] == PR_GET_AUXV => {
                // Without the address of the vDSO, rustix asks for the time with a system call.
                let vector = [libc::AT_PAGESZ, crate::disk::PAGE_BYTES, libc::AT_NULL, 0];
                self.store(1, vector);
                Ok(size_of_val(&vector))
            }
            // Their callers fall back to reads and writes, which the disks can follow.
            libc::SYS_copy_file_range | libc::SYS_sendfile | SYS_CACHESTAT => Err(Errno(libc::ENOSYS)),
            libc::SYS_epoll_create1 => self.open(|kernel| Object::Epoll(kernel.descriptors.next_id())),
            libc::SYS_eventfd2 => self.open(|kernel| Object::Waker(kernel.descriptors.next_id())),
            libc::SYS_socket if self.int(0) == libc::AF_INET && self.int(1) & 0xf == libc::SOCK_STREAM => {
                self.open(|kernel| Object::Socket(kernel.network.create(self.host(kernel))))
            }
            libc::SYS_socket => Err(Errno(libc::EAFNOSUPPORT)),
            _ => match self.simulated_object() {
                Some(object) => self.execute_on(object),
                None => self.execute_on_files(),
            },
        }
    }

    /// What the first argument refers to, if it is a simulated descriptor.
    fn simulated_object(&self) -> Option<Object> {
        let takes_path = matches!(self.number, libc::SYS_open | libc::SYS_stat | libc::SYS_statfs);
        if takes_path || !descriptors::is_simulated(self.int(0)) {
            return None;
        }
        kernel::with(|kernel| kernel.descriptors.get(self.int(0)))
    }

    fn execute_on(&self, object: Object) -> Returned {
        match (self.number, object) {
            (libc::SYS_close, _) => kernel::with(|kernel| {
                if let Some(Object::Socket(socket)) = kernel.descriptors.close(self.int(0)) {
                    kernel.network.close(socket);
                }
                Ok(0)
            }),
            (libc::SYS_fcntl, _) if self.int(1) == libc::F_DUPFD_CLOEXEC => self.open(|_| object),
            // The only flag that matters is O_NONBLOCK, and all simulated objects have it.
            (libc::SYS_fcntl, _) if self.int(1) == libc::F_GETFL => Ok((libc::O_RDWR | libc::O_NONBLOCK) as usize),
            (libc::SYS_fcntl, _) => Ok(0),
            (libc::SYS_ioctl, _) if self.int(1) == libc::FIONBIO as i32 => Ok(0),
            (libc::SYS_read, Object::Random) => self.fill_randomly(1),
            (libc::SYS_write, Object::Waker(_)) => {
                kernel::with(|kernel| kernel.notify(object));
                threads::maybe_preempt(self.thread);
                Ok(size_of::<u64>())
            }
            (libc::SYS_epoll_ctl, Object::Epoll(epoll)) => kernel::with(|kernel| self.control_epoll(kernel, epoll)),
            (libc::SYS_epoll_wait, Object::Epoll(epoll)) => self.wait_for_epoll(epoll),
            (_, Object::Socket(socket)) => self.execute_on_socket(socket),
            _ => self.unsupported(),
        }
    }

    fn unsupported(&self) -> Returned {
        unimplemented!("system call {} with the arguments {:x?}", self.number, self.arguments)
    }

    fn open(&self, create: impl FnOnce(&mut Kernel) -> Object) -> Returned {
        kernel::with(|kernel| {
            let object = create(kernel);
            Ok(kernel.descriptors.open(self.host(kernel), object))
        })
    }

    fn fill_randomly(&self, index: usize) -> Returned {
        self.fill(index, |buffer| kernel::with(|kernel| kernel.random.fill(buffer)));
        Ok(self.arguments[index + 1])
    }

    fn uname(&self) -> Returned {
        self.pass_to_linux()?;
        let mut names: libc::utsname = self.read(0).ok_or(Errno(libc::EFAULT))?;
        let name = kernel::with(|kernel| kernel.machine(self.host(kernel)).name.clone());
        names.nodename = std::array::from_fn(|at| name.as_bytes().get(at).map_or(0, |byte| *byte as libc::c_char));
        self.store(0, names);
        Ok(0)
    }

    fn get_time(&self) -> Returned {
        let time = kernel::with(|kernel| {
            kernel.scheduler.now += STEP;
            self.read_clock(kernel, self.int(0))
        });
        self.store(1, libc::timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() });
        Ok(0)
    }

    /// The simulated time at which a timeout ends. It is a reading of `clock`, or without one a duration.
    fn deadline(&self, index: usize, clock: Option<libc::clockid_t>) -> Option<Duration> {
        let time: libc::timespec = self.read(index)?;
        let time = Duration::new(time.tv_sec as u64, time.tv_nsec as u32).min(FOREVER);
        kernel::with(|kernel| {
            let reading = clock.map_or(Duration::ZERO, |clock| self.read_clock(kernel, clock));
            Some(kernel.scheduler.now + time.saturating_sub(reading))
        })
    }

    fn futex(&self) -> Returned {
        let event = Event::Futex(self.arguments[0]);
        let is_realtime = self.int(1) & libc::FUTEX_CLOCK_REALTIME != 0;
        let clock = match self.int(1) & libc::FUTEX_CMD_MASK {
            libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => {
                let woken = kernel::with(|kernel| kernel.scheduler.wake(event, self.int(2) as usize));
                threads::maybe_preempt(self.thread);
                return Ok(woken);
            }
            libc::FUTEX_WAIT => None,
            libc::FUTEX_WAIT_BITSET if is_realtime => Some(libc::CLOCK_REALTIME),
            libc::FUTEX_WAIT_BITSET => Some(libc::CLOCK_MONOTONIC),
            _ => return self.unsupported(),
        };
        if self.read(0) != Some(self.int(2)) {
            return Err(Errno(libc::EAGAIN));
        }
        if threads::wait(self.thread, Some(event), self.deadline(3, clock)) {
            Ok(0)
        } else {
            Err(Errno(libc::ETIMEDOUT))
        }
    }

    fn control_epoll(&self, kernel: &mut Kernel, epoll: u64) -> Returned {
        // The only real descriptor that is watched is tokio's pipe for signals, and none arrive.
        let Some(object) = kernel.descriptors.get(self.int(2)) else { return Ok(0) };
        if self.int(1) == libc::EPOLL_CTL_DEL {
            kernel.descriptors.unwatch(object);
            return Ok(0);
        }
        let event: libc::epoll_event = self.read(3).ok_or(Errno(libc::EFAULT))?;
        kernel.descriptors.watch(object, Interest { epoll, events: event.events, token: event.u64 });
        if let Object::Socket(_) = object {
            kernel.notify(object);
        }
        Ok(0)
    }

    fn wait_for_epoll(&self, epoll: u64) -> Returned {
        let timeout = u64::try_from(self.int(3)).ok().map(Duration::from_millis);
        let deadline = timeout.map(|timeout| crate::now() + timeout);
        loop {
            let count = kernel::with(|kernel| self.report_events(kernel, epoll));
            if count > 0 || !threads::wait(self.thread, Some(Event::Epoll(epoll)), deadline) {
                return Ok(count);
            }
        }
    }

    fn report_events(&self, kernel: &mut Kernel, epoll: u64) -> usize {
        let mut count = 0;
        while count < self.int(2) as usize
            && let Some((object, interest)) = kernel.descriptors.take_changed(epoll)
        {
            let state = match object {
                Object::Socket(socket) => kernel.network.readiness(socket),
                _ => libc::EPOLLIN as u32,
            };
            let events = state & (interest.events | (libc::EPOLLERR | libc::EPOLLHUP) as u32);
            if events != 0 {
                let event = libc::epoll_event { events, u64: interest.token };
                // SAFETY: the call is valid, and its array has room for this many events.
                unsafe { (self.arguments[1] as *mut libc::epoll_event).add(count).write_unaligned(event) };
                count += 1;
            }
        }
        count
    }
}
