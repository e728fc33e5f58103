//! Real programs on a mount. Each case verifies the program's result.

mod branches;
pub mod cargo;
mod chattr;
pub mod copies;
pub mod git;
mod postgres;
mod readdir32;
mod scripts;
mod sqlite;
mod watch;

use nexus_harness::case::Case;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("git", git::run),
        Case::new("cargo", cargo::run).long(),
        Case::new("cargo-in-branches", branches::run),
        Case::new("postgres", postgres::run).long(),
        Case::new("postgres-daemon-killed", postgres::run_with_daemon_killed),
        Case::new("rsync", |lab| copies::run(lab, copies::RSYNC)).long(),
        Case::new("tar", |lab| copies::run(lab, copies::TAR)),
        Case::new("cp", |lab| copies::run(lab, copies::CP)).long(),
        Case::new("mmap", scripts::mmap),
        Case::new("mapped-copy", scripts::mapped_copy),
        Case::new("chattr", chattr::plain),
        Case::new("chattr-zone", chattr::zone).heavy(),
        Case::new("chattr-share", chattr::shared),
        Case::new("readdir32", readdir32::run),
        Case::new("locks", scripts::locks),
        Case::new("setuid", scripts::setuid),
        Case::new("inotify", watch::run),
    ];
    for journal in ["wal", "delete", "truncate"] {
        let case = Case::new(format!("sqlite-{journal}"), move |lab| sqlite::run(lab, journal));
        cases.push(case.long_if(journal == "truncate"));
    }
    cases
}
