//! [`Slots`]: the limit on requests in flight. It never blocks.

use std::collections::VecDeque;

use super::Urgency;

/// A request that is waiting for a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ticket(u64, Urgency);

/// Grants slots in FIFO order, with demand before prefetch. If there are several slots, prefetches leave one free, so
/// that demand never waits for a large prefetch.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    limit: Option<u32>,
    used: u32,
    used_ahead: u32,
    demand: VecDeque<u64>,
    ahead: VecDeque<u64>,
    last: u64,
}

impl Slots {
    /// Changes the limit. Requests in flight are not affected.
    pub(super) fn set(&mut self, limit: Option<u32>) {
        self.limit = limit.map(|limit| limit.max(1));
    }

    /// Queues a request. The caller must enter or leave.
    pub(super) fn join(&mut self, urgency: Urgency) -> Ticket {
        self.last += 1;
        let id = self.last;
        self.queue(urgency).push_back(id);
        Ticket(id, urgency)
    }

    /// Takes a slot if the request may start.
    pub(super) fn enter(&mut self, ticket: Ticket) -> bool {
        let Ticket(id, urgency) = ticket;
        let may = match self.limit {
            None => true,
            Some(limit) => {
                let is_next = self.queue(urgency).front() == Some(&id);
                let is_free = match urgency {
                    Urgency::Demand => self.used < limit,
                    Urgency::Prefetch => {
                        self.demand.is_empty() && self.used < limit && self.used_ahead < (limit - 1).max(1)
                    }
                };
                is_next && is_free
            }
        };
        if may {
            self.queue(urgency).retain(|other| *other != id);
            self.used += 1;
            self.used_ahead += u32::from(urgency == Urgency::Prefetch);
        }
        may
    }

    /// Cancels a waiting request.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.queue(ticket.1).retain(|other| *other != ticket.0);
    }

    /// Releases the slot of a finished request.
    pub(super) fn end(&mut self, urgency: Urgency) {
        self.used = self.used.saturating_sub(1);
        self.used_ahead = self.used_ahead.saturating_sub(u32::from(urgency == Urgency::Prefetch));
    }

    /// How many requests are waiting.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.demand.len() + self.ahead.len()
    }

    fn queue(&mut self, urgency: Urgency) -> &mut VecDeque<u64> {
        match urgency {
            Urgency::Demand => &mut self.demand,
            Urgency::Prefetch => &mut self.ahead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_granted_in_order_with_demand_first() {
        let mut slots = Slots::default();
        slots.set(Some(2));
        let [first, second, third] = [(); 3].map(|()| slots.join(Urgency::Prefetch));
        assert!(!slots.enter(second), "it is not its turn");
        assert!(slots.enter(first));
        assert!(!slots.enter(second), "the other slot is for demand");
        let [one, two] = [(); 2].map(|()| slots.join(Urgency::Demand));
        assert!(slots.enter(one));
        assert!(!slots.enter(two), "both are taken");
        slots.end(Urgency::Prefetch);
        assert!(!slots.enter(second), "demand waits");
        assert!(slots.enter(two));
        slots.end(Urgency::Demand);
        slots.leave(second);
        assert!(slots.enter(third));
        slots.end(Urgency::Demand);
        slots.end(Urgency::Prefetch);
        assert_eq!((slots.used, slots.used_ahead), (0, 0));
    }

    #[test]
    fn a_single_slot_serves_both_priorities_and_none_is_unlimited() {
        let mut slots = Slots::default();
        slots.set(Some(1));
        let (ahead, demand) = (slots.join(Urgency::Prefetch), slots.join(Urgency::Demand));
        assert!(!slots.enter(ahead) && slots.enter(demand));
        slots.end(Urgency::Demand);
        assert!(slots.enter(ahead));
        slots.set(None);
        for _ in 0..100 {
            let more = slots.join(Urgency::Prefetch);
            assert!(slots.enter(more));
        }
    }
}
