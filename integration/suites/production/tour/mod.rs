//! Runs the commands of the README, the tutorial and a guide as they are written, each machine in a namespace of its own.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::s3;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::Tool;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the README and the tutorial work as written", run).basic(),
        Case::new("the guide to three servers works as written", three_servers),
    ]
}

fn run(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "tour")?;
    fs::write(scratch.path().join("README.md"), include_str!("../../../../README.md"))?;
    fs::write(scratch.path().join("tutorial.md"), include_str!("../../../../docs/tutorial.md"))?;
    tour(lab, &scratch).run()?.check()
}

fn three_servers(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let postgres = Postgres::start()?;
    let scratch = Scratch::new(&lab.scratch, "tour")?;
    fs::write(scratch.path().join("three-servers.md"), include_str!("../../../../docs/guide/three-servers.md"))?;
    // Only the database's socket can be reached from another network namespace.
    tour(lab, &scratch).env("THREE_SERVERS_DATABASE", postgres.socket_url()).run()?.check()
}

fn tour(lab: &Lab, scratch: &Scratch) -> Tool {
    // The pages listen on fixed ports, and their daemons end with the namespace of processes.
    Tool::new("unshare")
        .args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "python3", "-c", include_str!("tour.py")])
        .env("BINARY", &lab.binary)
        .env("S3_KEY", s3::KEYS.0)
        .within(scratch.path())
        .timeout_s(300)
}
