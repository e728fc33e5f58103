//! [`Scheduler`]: the simulated time, and which threads can run or what they wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;

use crate::Settings;
use crate::host::Host;
use crate::threads::Turn;

/// A simulated thread. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ThreadId(pub u64);

/// What a thread can wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Event {
    /// A wake of the futex at this address.
    Futex(usize),
    /// News for the epoll instance with this id.
    Epoll(u64),
    /// The end of a thread, also by a kill.
    Exit(ThreadId),
}

struct Thread {
    host: Host,
    /// The host of the threads that it starts.
    host_of_children: Host,
    turn: &'static Turn,
    handle: Option<libc::pthread_t>,
    event: Option<Event>,
    deadline: Option<Duration>,
    has_timed_out: bool,
}

pub(crate) struct Scheduler {
    pub now: Duration,
    settings: Settings,
    random: Rng,
    next_id: u64,
    threads: BTreeMap<ThreadId, Thread>,
    ready: Vec<ThreadId>,
    waiters: BTreeMap<Event, Vec<ThreadId>>,
    /// Without the threads of suspended hosts.
    deadlines: BTreeSet<(Duration, ThreadId)>,
    /// The hosts that are suspended, with their threads that are otherwise ready.
    suspended: BTreeMap<Host, Vec<ThreadId>>,
}

impl Scheduler {
    pub(crate) fn new(settings: Settings, random: Rng) -> Scheduler {
        Scheduler {
            now: Duration::ZERO,
            settings,
            random,
            next_id: 0,
            threads: BTreeMap::new(),
            ready: Vec::new(),
            waiters: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            suspended: BTreeMap::new(),
        }
    }

    fn thread(&mut self, id: ThreadId) -> &mut Thread {
        self.threads.get_mut(&id).expect("the thread is alive")
    }

    pub(crate) fn add_thread(&mut self, host: Host) -> ThreadId {
        let id = self.next_thread_id();
        self.next_id += 1;
        let thread = Thread {
            host,
            host_of_children: host,
            turn: Box::leak(Box::default()),
            handle: None,
            event: None,
            deadline: None,
            has_timed_out: false,
        };
        self.threads.insert(id, thread);
        self.ready.push(id);
        id
    }

    pub(crate) fn next_thread_id(&self) -> ThreadId {
        ThreadId(self.next_id)
    }

    pub(crate) fn add_child(&mut self, parent: ThreadId) -> ThreadId {
        let parent = self.thread(parent);
        let host = std::mem::replace(&mut parent.host_of_children, parent.host);
        self.add_thread(host)
    }

    /// Gives the next thread that `parent` starts to another host.
    pub(crate) fn place_next_child(&mut self, parent: ThreadId, host: Host) {
        self.thread(parent).host_of_children = host;
    }

    /// Forgets a thread, which therefore never gets the turn again.
    pub(crate) fn remove_thread(&mut self, id: ThreadId) {
        self.stop_waiting(id);
        self.ready.retain(|other| *other != id);
        self.threads.remove(&id);
        self.wake(Event::Exit(id), usize::MAX);
    }

    pub(crate) fn is_alive(&self, id: ThreadId) -> bool {
        self.threads.contains_key(&id)
    }

    pub(crate) fn host_of(&self, id: ThreadId) -> Host {
        self.threads[&id].host
    }

    pub(crate) fn turn_of(&self, id: ThreadId) -> &'static Turn {
        self.threads[&id].turn
    }

    pub(crate) fn has_timed_out(&self, id: ThreadId) -> bool {
        self.threads[&id].has_timed_out
    }

    pub(crate) fn set_handle(&mut self, id: ThreadId, handle: libc::pthread_t) {
        self.thread(id).handle = Some(handle);
    }

    pub(crate) fn find_by_handle(&self, handle: libc::pthread_t) -> Option<ThreadId> {
        self.threads.iter().find(|(_, thread)| thread.handle == Some(handle)).map(|(id, _)| *id)
    }

    /// Makes the running thread wait.
    pub(crate) fn block(&mut self, id: ThreadId, event: Option<Event>, deadline: Option<Duration>) {
        let thread = self.thread(id);
        thread.event = event;
        thread.deadline = deadline;
        thread.has_timed_out = false;
        if let Some(event) = event {
            self.waiters.entry(event).or_default().push(id);
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, id));
        }
    }

    fn stop_waiting(&mut self, id: ThreadId) {
        if let Some(deadline) = self.thread(id).deadline.take() {
            self.deadlines.remove(&(deadline, id));
        }
        if let Some(event) = self.thread(id).event.take()
            && let Some(waiters) = self.waiters.get_mut(&event)
        {
            waiters.retain(|other| *other != id);
            if waiters.is_empty() {
                self.waiters.remove(&event);
            }
        }
    }

    /// Wakes up to `limit` waiters, chosen at random. Returns their number.
    pub(crate) fn wake(&mut self, event: Event, limit: usize) -> usize {
        let mut woken = 0;
        while woken < limit
            && let Some(waiters) = self.waiters.get(&event)
        {
            let id = waiters[self.random.usize(..waiters.len())];
            self.stop_waiting(id);
            self.ready.push(id);
            woken += 1;
        }
        woken
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Chooses one of the threads that can run now.
    pub(crate) fn choose(&mut self) -> Option<ThreadId> {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= self.now
        {
            self.stop_waiting(id);
            self.thread(id).has_timed_out = true;
            self.ready.push(id);
        }
        while !self.ready.is_empty() {
            let id = self.ready.swap_remove(self.random.usize(..self.ready.len()));
            match self.suspended.get_mut(&self.threads[&id].host) {
                Some(held) => held.push(id),
                None => return Some(id),
            }
        }
        None
    }

    /// Decides whether the running thread loses the turn, and if so for how long at least.
    pub(crate) fn draw_preemption(&mut self) -> Option<Duration> {
        if self.random.u32(..self.settings.preempt_one_in) != 0 {
            return None;
        }
        let stalls = self.settings.stall_one_in > 0 && self.random.u32(..self.settings.stall_one_in) == 0;
        Some(if stalls { self.settings.max_stall.mul_f64(self.random.f64()) } else { Duration::ZERO })
    }

    pub(crate) fn draw_sync_time(&mut self) -> Duration {
        self.settings.max_sync_time.mul_f64(self.random.f64())
    }

    fn threads_of(&self, host: Host) -> Vec<ThreadId> {
        self.threads.iter().filter(|(_, thread)| thread.host == host).map(|(id, _)| *id).collect()
    }

    pub(crate) fn kill(&mut self, host: Host) {
        self.suspended.remove(&host);
        for id in self.threads_of(host) {
            self.remove_thread(id);
        }
    }

    pub(crate) fn suspend(&mut self, host: Host) {
        self.suspended.insert(host, Vec::new());
        self.deadlines.retain(|(_, id)| self.threads[id].host != host);
    }

    /// Lets a host's threads run again. Their deadlines move, since the monotonic clock has stood still.
    pub(crate) fn resume(&mut self, host: Host, slept: Duration) {
        self.ready.extend(self.suspended.remove(&host).unwrap_or_default());
        for id in self.threads_of(host) {
            if let Some(deadline) = &mut self.thread(id).deadline {
                *deadline += slept;
                let deadline = *deadline;
                self.deadlines.insert((deadline, id));
            }
        }
    }
}
