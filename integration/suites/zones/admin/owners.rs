//! Who owns a zone's files on members that different users run, or that have different accounts.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

pub fn cases() -> Vec<Case> {
    let tests = [
        ("owners: each member's own user owns the files of an ordinary user's zone", "people"),
        ("owners: mapped files carry no privileges", "privileges"),
        ("owners: names are mapped between members", "names"),
        ("owners: a member chooses its own user in a zone of any kind", "chosen"),
        ("owners: a zone's owner needs no sudo to see it, and keeps a nested zone", "without_sudo"),
    ];
    tests.map(|(name, test)| Case::new(name, move |lab| run(lab, test))).into()
}

fn run(lab: &Lab, test: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "owners")?;
    Tool::new("unshare")
        .args(["--mount", "--propagation", "private", "bash", "-c", include_str!("owners.sh"), "bash", test])
        .within(scratch.path())
        .env("PROGRAM", &lab.binary)
        .env("POLLING", include_str!("../../../polling/polling.sh"))
        .env("ADDRESS_A", ports::address()?)
        .env("ADDRESS_B", ports::address()?)
        .timeout_s(240)
        .run()?
        .check()
}
