//! [`Descriptors`]: the simulated objects that have file descriptors, and edge-triggered epoll for them.

use std::collections::{BTreeMap, VecDeque};

use crate::host::Host;
use crate::network::SocketId;

/// Simulated descriptors are numbered from here, so that Linux refuses one that reaches it by mistake.
const FIRST_FD: i32 = 1 << 24;

/// What a simulated descriptor refers to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Object {
    Epoll(u64),
    /// An eventfd that only wakes its epoll instance.
    Waker(u64),
    Socket(SocketId),
    /// `/dev/urandom`.
    Random,
}

struct Descriptor {
    host: Host,
    object: Object,
}

/// An object's registration with an epoll instance.
#[derive(Clone, Copy)]
pub(crate) struct Interest {
    pub epoll: u64,
    pub events: u32,
    pub token: u64,
}

#[derive(Default)]
pub(crate) struct Descriptors {
    issued: i32,
    open: BTreeMap<i32, Descriptor>,
    interests: BTreeMap<Object, Interest>,
    /// For each epoll instance, the objects that have changed since it last reported them.
    changed: BTreeMap<u64, VecDeque<Object>>,
    /// The host that has opened each real descriptor.
    pub real: BTreeMap<i32, Host>,
}

pub(crate) fn is_simulated(fd: i32) -> bool {
    fd >= FIRST_FD
}

impl Descriptors {
    /// An id for a new epoll instance or waker.
    pub(crate) fn next_id(&self) -> u64 {
        self.issued as u64
    }

    pub(crate) fn open(&mut self, host: Host, object: Object) -> usize {
        let fd = FIRST_FD + self.issued;
        self.issued += 1;
        self.open.insert(fd, Descriptor { host, object });
        fd as usize
    }

    pub(crate) fn get(&self, fd: i32) -> Option<Object> {
        self.open.get(&fd).map(|descriptor| descriptor.object)
    }

    /// Returns the object, if this was its last descriptor.
    pub(crate) fn close(&mut self, fd: i32) -> Option<Object> {
        let object = self.open.remove(&fd)?.object;
        if self.open.values().any(|other| other.object == object) {
            return None;
        }
        self.interests.remove(&object);
        if let Object::Epoll(epoll) = object {
            self.changed.remove(&epoll);
        }
        Some(object)
    }

    pub(crate) fn simulated_of(&self, host: Host) -> Vec<i32> {
        self.open.iter().filter(|(_, descriptor)| descriptor.host == host).map(|(fd, _)| *fd).collect()
    }

    pub(crate) fn watch(&mut self, object: Object, interest: Interest) {
        self.interests.insert(object, interest);
    }

    pub(crate) fn unwatch(&mut self, object: Object) {
        self.interests.remove(&object);
    }

    /// Returns the epoll instance that has to report the change.
    pub(crate) fn mark_changed(&mut self, object: Object) -> Option<u64> {
        let epoll = self.interests.get(&object)?.epoll;
        let changed = self.changed.entry(epoll).or_default();
        if !changed.contains(&object) {
            changed.push_back(object);
        }
        Some(epoll)
    }

    /// The next changed object that an epoll instance still watches.
    pub(crate) fn take_changed(&mut self, epoll: u64) -> Option<(Object, Interest)> {
        loop {
            let object = self.changed.get_mut(&epoll)?.pop_front()?;
            if let Some(interest) = self.interests.get(&object).filter(|interest| interest.epoll == epoll) {
                return Some((object, *interest));
            }
        }
    }
}
