//! Which members of a zone cannot connect to which, and what follows from that.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::raft::MemberId;

/// What one member says about its connections.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Report {
    /// The members that can connect to it, but that it cannot connect to.
    pub guests: BTreeSet<MemberId>,
    /// Whether it is itself the guest of a member.
    pub is_guest: bool,
}

/// The last report of each member, this one included. An absent member is assumed to return where it was.
#[derive(Clone, Default)]
pub(crate) struct Topology(pub(super) BTreeMap<MemberId, Report>);

impl Topology {
    /// The members that reach `guest` only by asking it to connect.
    pub(crate) fn hosts_of(&self, guest: MemberId) -> BTreeSet<MemberId> {
        self.0.iter().filter(|(_, report)| report.guests.contains(&guest)).map(|(host, _)| *host).collect()
    }

    pub(crate) fn is_behind_nat(&self, member: MemberId) -> bool {
        self.0.get(&member).is_some_and(|report| report.is_guest) || !self.hosts_of(member).is_empty()
    }

    /// Whether `next` would be a worse leader than `leader`: only it is behind NAT, or it could not reach the guests,
    /// because its release has no tunnels and sends no report.
    pub(crate) fn is_worse_leader(&self, next: MemberId, leader: MemberId) -> bool {
        let has_guests = self.0.values().any(|report| !report.guests.is_empty());
        self.is_behind_nat(next) && !self.is_behind_nat(leader) || has_guests && !self.0.contains_key(&next)
    }

    /// The members that forward between `from` and `to`: the hosts of either.
    pub(super) fn forwarders(&self, from: MemberId, to: MemberId) -> BTreeSet<MemberId> {
        let mut hosts = &self.hosts_of(from) | &self.hosts_of(to);
        hosts.retain(|host| *host != from && *host != to);
        hosts
    }

    /// A member whose failure the quorum would survive, if it were not the only host of other voters.
    pub(crate) fn critical_forwarder(&self, voters: &BTreeSet<MemberId>) -> Option<MemberId> {
        let is_majority = |count: usize| 2 * count > voters.len();
        for host in self.0.keys() {
            let only_this = BTreeSet::from([*host]);
            let others = voters - &only_this;
            let independent = others.iter().filter(|voter| self.hosts_of(**voter) != only_this).count();
            if others.len() > 1 && is_majority(others.len()) && !is_majority(independent) {
                return Some(*host);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().copied().map(MemberId).collect()
    }

    /// Members 1, 2 and so on have these guests.
    fn with_guests(guests: &[&[u64]]) -> Topology {
        let reports = guests.iter().map(|guests| Report { guests: ids(guests), is_guest: false });
        Topology((1..).map(MemberId).zip(reports).collect())
    }

    #[test]
    fn a_forwarder_is_critical_only_if_nat_costs_the_quorum() {
        let three = ids(&[1, 2, 3]);
        assert_eq!(with_guests(&[&[2, 3]]).critical_forwarder(&three), Some(MemberId(1)));
        assert_eq!(with_guests(&[&[3], &[]]).critical_forwarder(&three), Some(MemberId(1)));
        assert_eq!(with_guests(&[&[3], &[3]]).critical_forwarder(&three), None);
        assert_eq!(with_guests(&[&[]]).critical_forwarder(&three), None);
        assert_eq!(with_guests(&[&[2]]).critical_forwarder(&ids(&[1, 2])), None);
        assert_eq!(with_guests(&[&[5]]).critical_forwarder(&ids(&[1, 2, 3, 4, 5])), None);
    }

    #[test]
    fn only_the_hosts_of_either_end_forward() {
        let topology = with_guests(&[&[3], &[]]);
        assert_eq!(topology.forwarders(MemberId(2), MemberId(3)), ids(&[1]));
        assert_eq!(topology.forwarders(MemberId(3), MemberId(2)), ids(&[1]));
        assert_eq!(topology.forwarders(MemberId(3), MemberId(1)), ids(&[]));
        assert_eq!(topology.forwarders(MemberId(2), MemberId(4)), ids(&[]));
    }
}
