//! Members with intercontinental latency between them.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::zones::{Node, Nodes, expect};
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;

/// Half the round-trip time.
const ONE_WAY: Duration = Duration::from_millis(125);

/// A TCP proxy that delays the traffic to a node. Its connections close when the daemons exit.
struct DelayProxy {
    address: String,
    /// The proxy accepts connections while this exists.
    open: Option<Arc<()>>,
}

impl DelayProxy {
    fn to(target: String) -> Check<DelayProxy> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, open) = (listener.local_addr()?.to_string(), Arc::new(()));
        let watched = Arc::downgrade(&open);
        thread::spawn(move || {
            for near in listener.incoming().flatten().take_while(|_| watched.strong_count() > 0) {
                // If the node is down, the caller sees its connection close.
                let _ = TcpStream::connect(&target).and_then(|far| carry(&near, &far).and(carry(&far, &near)));
            }
        });
        Ok(DelayProxy { address, open: Some(open) })
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        drop(self.open.take());
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(&self.address);
    }
}

/// Forwards bytes with a constant delay.
fn carry(from: &TcpStream, to: &TcpStream) -> std::io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    let (send, under_way) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now(), buffer.get(..len).unwrap_or_default().to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = under_way.iter().try_for_each(|(sent, bytes)| {
            thread::sleep(ONE_WAY.saturating_sub(sent.elapsed()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

/// With a 250 ms round trip between any two members, joining, reading, writing and failover all work.
pub fn apart(lab: &Lab) -> Check {
    let (mut ways, mut nodes) = (Vec::new(), Vec::new());
    for name in ["alice", "bob", "carol"] {
        let address = ports::address()?;
        let way = DelayProxy::to(address.clone())?;
        nodes
            .push(Node::at_address(lab, name, &address, |mount| mount.with_arguments(&["--advertise", &way.address]))?);
        ways.push(way);
    }
    let mut nodes = Nodes::of(nodes, &[])?;
    let bytes = vec![7; 100_000];
    fs::write(nodes.at(1)?.path("file"), &bytes)?;
    nodes.0.iter().try_for_each(|node| expect(&node.path("file"), &bytes))?;
    let leader = nodes.leader()?;
    nodes.0.remove(leader).mount.kill()?;
    fs::write(nodes.at(0)?.path("after"), "after")?;
    nodes.agree()?;
    expect(&nodes.at(1)?.path("after"), b"after")?;
    nodes.finish()
}
