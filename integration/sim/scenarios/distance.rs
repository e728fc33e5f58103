//! What a strong zone costs when its members are far apart.

use std::io::Write;
use std::time::Duration;

use nexus::File;

use super::{Scenario, sleep, start};
use crate::cluster::faults::Fault;
use crate::cluster::member::Member;
use crate::cluster::{Setup, Topology};
use crate::run::{Required, require};
use crate::workload::absolute;

/// On slow disks a lease sometimes expires during a commit, so a few files say little about the mean.
const FILES: u32 = 60;

pub(super) fn all() -> Vec<Scenario> {
    vec![Scenario::new("new-file-takes-two-round-trips-up-to-200-ms", sweep)]
}

/// An extracted file needs two commits: its creation, and its content. The reads in between must find a lease.
fn sweep(_: u64) {
    let cluster = start(Setup::of(Topology::Strong));
    let writer = &cluster.members[0];
    // The seed decides how long the disks take, which is no part of the count.
    let nearby = extract(writer, "nearby");
    for round_trip_ms in [60, 80, 100, 150, 200, 250, 300, 400] {
        let round_trip = Duration::from_millis(round_trip_ms);
        // A packet passes the links of both hosts, in each direction.
        for host in 0..cluster.members.len() {
            cluster.begin(Fault::Delay { host, delay: round_trip / 4 });
        }
        sleep(5.0);
        let added = extract(writer, &round_trip_ms.to_string()).saturating_sub(nearby);
        let trips = added.div_duration_f64(round_trip);
        // A lease that takes most of its length to arrive saves nothing, so each read then costs a round trip.
        let most = if round_trip_ms <= 200 { 2.3 } else { 4.2 };
        let is_quick = trips <= most;
        require!(Scenario, is_quick, "a file takes {trips:.2} round trips of {round_trip_ms} ms");
    }
}

/// Creates files one after the other, as tar does. Returns the time for each.
fn extract(member: &Member, batch: &str) -> Duration {
    let began = nexus_sim_os::now();
    for number in 0..FILES {
        let path = absolute(&format!("{batch}-{number}"));
        let created = member.run(move |daemon| {
            let mut file = File::create(&daemon.fs, &path)?;
            file.write_all(b"text")?;
            file.close()
        });
        created.required("create a file");
    }
    (nexus_sim_os::now() - began) / FILES
}
