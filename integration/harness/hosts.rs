//! Simulated hosts: network namespaces on a bridge, which can be partitioned, rate-limited and put behind NAT.
//!
//! They are named after this process's id and removed on drop.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;

use nix::sched::{CloneFlags, setns};

use crate::failure::{Check, During, fail};
use crate::tool::Tool;

/// The address of every host behind NAT, and that of its router. Home networks all look alike.
const PRIVATE_ADDRESS: &str = "192.168.1.2";
const ROUTER_ADDRESS: &str = "192.168.1.1";

/// The hosts, numbered from 0.
pub struct Hosts {
    prefix: String,
    count: usize,
    /// The (sender, receiver) pairs whose packets are dropped.
    cuts: BTreeSet<(usize, usize)>,
    /// The hosts whose link is down.
    unplugged: BTreeSet<usize>,
}

impl Hosts {
    /// Creates `count` connected hosts.
    pub fn new(count: usize) -> Check<Hosts> {
        let hosts = Hosts { prefix: Hosts::prefix(), count, cuts: BTreeSet::new(), unplugged: BTreeSet::new() };
        let p = &hosts.prefix;
        let mut script = format!("ip link add {p}b type bridge && ip link set {p}b up\n");
        for host in 0..count {
            let address = Hosts::address(host);
            script += &format!(
                "ip netns add {p}n{host}\n\
                 ip link add {p}v{host} type veth peer name eth0 netns {p}n{host}\n\
                 ip link set {p}v{host} master {p}b up\n\
                 ip -n {p}n{host} addr add {address}/24 dev eth0\n\
                 ip -n {p}n{host} link set eth0 up\n\
                 ip -n {p}n{host} link set lo up\n"
            );
        }
        Tool::shell(&script).ok().during("creating network namespaces (needs iproute2 and root)")?;
        Ok(hosts)
    }

    /// The start of the names of this process's namespaces and links. Interface names are limited to 15 bytes.
    pub(crate) fn prefix() -> String {
        format!("nh{}", std::process::id())
    }

    /// A host's address.
    pub fn address(host: usize) -> String {
        format!("10.77.0.{}", host + 1)
    }

    /// The file of a host's network namespace.
    pub fn namespace(&self, host: usize) -> PathBuf {
        PathBuf::from(format!("/run/netns/{}n{host}", self.prefix))
    }

    /// Listens on `address` in a host's network namespace.
    pub fn listen(&self, host: usize, address: &str) -> Check<TcpListener> {
        let namespace = File::open(self.namespace(host))?;
        // A socket stays in the namespace of the thread that has created it.
        let bind = || -> Check<TcpListener> {
            setns(&namespace, CloneFlags::CLONE_NEWNET)?;
            Ok(TcpListener::bind(address)?)
        };
        let Ok(listener) = std::thread::scope(|scope| scope.spawn(bind).join()) else { fail!("a thread has panicked") };
        listener.during(format!("listening on {address} of host {host}"))
    }

    /// Moves a host behind a NAT router of its own, which takes over its address and drops incoming connections. The
    /// host's connections break silently. Its daemon must listen on all interfaces.
    pub fn move_behind_nat(&self, host: usize) -> Check {
        let inside = format!("{}n{host}", self.prefix);
        let router = format!("{inside}r");
        let address = Hosts::address(host);
        let script = format!(
            "ip netns add {router}\n\
             on_router() {{ nsenter --net=/run/netns/{router} \"$@\"; }}\n\
             on_router iptables -w -P INPUT DROP\n\
             on_router iptables -w -t nat -A POSTROUTING -o eth0 -j MASQUERADE\n\
             on_router sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'\n\
             ip -n {inside} link set eth0 netns {router}\n\
             ip -n {router} addr add {address}/24 dev eth0\n\
             ip -n {router} link set eth0 up\n\
             ip -n {router} link add lan type veth peer name eth0 netns {inside}\n\
             ip -n {router} addr add {ROUTER_ADDRESS}/24 dev lan\n\
             ip -n {router} link set lan up\n\
             ip -n {inside} addr add {PRIVATE_ADDRESS}/24 dev eth0\n\
             ip -n {inside} link set eth0 up\n\
             ip -n {inside} route add default via {ROUTER_ADDRESS}\n"
        );
        Tool::shell(&script).ok().map(drop).during("moving a host behind NAT")
    }

    /// Undoes [`Hosts::move_behind_nat`].
    pub fn move_out_of_nat(&self, host: usize) -> Check {
        let inside = format!("{}n{host}", self.prefix);
        let address = Hosts::address(host);
        let script = format!(
            "ip -n {inside} link del eth0\n\
             ip -n {inside}r link set eth0 netns {inside}\n\
             ip netns del {inside}r\n\
             ip -n {inside} addr add {address}/24 dev eth0\n\
             ip -n {inside} link set eth0 up\n"
        );
        Tool::shell(&script).ok().map(drop).during("moving a host out of NAT")
    }

    /// Runs a shell script in a host's network namespace.
    pub fn run(&self, host: usize, script: &str) -> Check<String> {
        let namespace = format!("--net={}", self.namespace(host).display());
        Tool::new("nsenter").arg(namespace).args(["sh", "-ec", script]).ok()
    }

    /// Limits each host's outgoing bandwidth to `rate`, in the syntax of tc(8).
    pub fn slow_down(&self, rate: &str) -> Check {
        let p = &self.prefix;
        let line = |host| format!("tc -n {p}n{host} qdisc add dev eth0 root tbf rate {rate} burst 16k latency 100ms\n");
        Tool::shell(&(0..self.count).map(line).collect::<String>()).ok().map(drop).during("limiting bandwidth")
    }

    /// Limits one host's incoming bandwidth to `rate`, in the syntax of tc(8), or lifts that limit.
    pub fn limit_incoming(&self, host: usize, rate: Option<&str>) -> Check {
        let link = format!("{}v{host}", self.prefix);
        let script = match rate {
            Some(rate) => format!("tc qdisc add dev {link} root tbf rate {rate} burst 4k latency 50ms"),
            None => format!("tc qdisc del dev {link} root"),
        };
        Tool::shell(&script).ok().map(drop).during("limiting bandwidth")
    }

    /// Drops the packets of each (sender, receiver) pair in `cuts`, takes the links of `unplugged` down, and restores
    /// all other connectivity.
    pub fn set(&mut self, cuts: BTreeSet<(usize, usize)>, unplugged: BTreeSet<usize>) -> Check {
        let p = &self.prefix;
        let mut script = String::new();
        for host in 0..self.count {
            let of_host = |cuts: &BTreeSet<(usize, usize)>| -> Vec<usize> {
                cuts.iter().filter(|(_, to)| *to == host).map(|(from, _)| *from).collect()
            };
            if of_host(&cuts) != of_host(&self.cuts) {
                let within = format!("nsenter --net=/run/netns/{p}n{host} iptables -w");
                script += &format!("{within} -F INPUT\n");
                for from in of_host(&cuts) {
                    script += &format!("{within} -A INPUT -s {} -j DROP\n", Hosts::address(from));
                }
            }
            if unplugged.contains(&host) != self.unplugged.contains(&host) {
                let how = if unplugged.contains(&host) { "down" } else { "up" };
                script += &format!("ip link set {p}v{host} {how}\n");
            }
        }
        (self.cuts, self.unplugged) = (cuts, unplugged);
        if script.is_empty() { Ok(()) } else { Tool::shell(&script).ok().map(drop).during("cutting connections") }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let p = &self.prefix;
        let mut script = String::from("set +e\n");
        for host in 0..self.count {
            // Deleting only the namespace would free the veth pair, and its name, asynchronously.
            script += &format!("ip link del {p}v{host} 2>/dev/null\nip netns del {p}n{host} 2>/dev/null\n");
            script += &format!("ip netns del {p}n{host}r 2>/dev/null\n");
        }
        script += &format!("ip link del {p}b 2>/dev/null\ntrue\n");
        if let Err(stop) = Tool::shell(&script).ok() {
            eprintln!("cannot remove the network namespaces: {stop:?}");
        }
    }
}
