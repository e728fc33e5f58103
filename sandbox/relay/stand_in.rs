//! The addresses that exist only in the sandbox: its own, and one stand-in per name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The sandbox's `/etc/resolv.conf`. `search .` keeps resolvers from appending the machine's domain.
pub const RESOLV_CONF: &str = "nameserver 198.18.0.1\nsearch .\n";

/// The number of different allowed names that one sandbox can look up.
const MAX_NAMES: usize = 1024;

pub(crate) const OWN_V4: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
pub(crate) const OWN_V6: Ipv6Addr = Ipv6Addr::new(0xfd6e, 0x6578, 0x7573, 0, 0, 0, 0, 1);
pub(crate) const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(OWN_V4), 53);

// Tools that guard against request forgery refuse a name unless all its addresses are public. These blocks count as
// public, but have no servers that a stand-in could shadow: the first belongs to a closed military network, and the
// second has not been allocated. No packet for them leaves the namespace.
const FIRST_V4: Ipv4Addr = Ipv4Addr::new(28, 78, 88, 1);
const FIRST_V6: Ipv6Addr = Ipv6Addr::new(0x3d6e, 0x6578, 0x7573, 0, 0, 0, 0, 1);

/// Whether the command means its own sandbox by `address`.
pub(crate) fn is_own(address: IpAddr) -> bool {
    address.is_loopback() || address == OWN_V4 || address == OWN_V6
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    V4,
    V6,
}

/// The names that have a stand-in address. Addresses are never reused.
#[derive(Default)]
pub(crate) struct StandIns {
    names: Vec<String>,
}

impl StandIns {
    /// Returns the address of `name`, or `None` if there are too many names.
    pub(crate) fn assign(&mut self, name: &str, family: Family) -> Option<IpAddr> {
        if self.names.len() < MAX_NAMES && !self.names.iter().any(|known| known == name) {
            self.names.push(name.to_owned());
        }
        let index = self.names.iter().position(|known| known == name)?;
        Some(address_at(index, family))
    }

    pub(crate) fn name_of(&self, address: IpAddr) -> Option<&str> {
        let offset = match address {
            IpAddr::V4(address) => u128::from(address.to_bits().checked_sub(FIRST_V4.to_bits())?),
            IpAddr::V6(address) => address.to_bits().checked_sub(FIRST_V6.to_bits())?,
        };
        self.names.get(usize::try_from(offset).ok()?).map(String::as_str)
    }

    /// Every name with its address in `family`.
    pub(crate) fn iter(&self, family: Family) -> impl Iterator<Item = (&str, IpAddr)> {
        self.names.iter().enumerate().map(move |(index, name)| (name.as_str(), address_at(index, family)))
    }
}

fn address_at(index: usize, family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(FIRST_V4.to_bits() + index as u32).into(),
        Family::V6 => Ipv6Addr::from_bits(FIRST_V6.to_bits() + index as u128).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_addresses_and_are_bounded() {
        let mut stand_ins = StandIns::default();
        for index in 0..MAX_NAMES {
            for family in [Family::V4, Family::V6] {
                let address = stand_ins.assign(&index.to_string(), family).unwrap();
                assert_eq!(stand_ins.name_of(address), Some(index.to_string().as_str()));
            }
        }
        assert_eq!(stand_ins.assign("more", Family::V4), None);
        assert_eq!(stand_ins.assign("0", Family::V4), Some(FIRST_V4.into()));
        assert_eq!(stand_ins.name_of(OWN_V4.into()), None);
        assert!(RESOLV_CONF.contains(&RESOLVER.ip().to_string()));
    }
}
