//! Saves that meet an outage, a full disk, a crash or Ctrl-C. None may destroy text.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use rustix::io::Errno;
use rustix::process::Signal;

use super::{await_error, await_late_text, await_rejected, error};
use crate::zones::consistency::delegation::warm_up;
use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};

const OLD: &[u8] = b"old\n";
const GIT: &str = "export GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a EMAIL=a@example.com; set -e";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("saves: cancelled calls change nothing when the peer returns", cancelled).proves(Invariant(29)),
        Case::new("saves: a failed save keeps the old text, and leaves no lock file", failed).proves(Invariant(29)),
        Case::new("saves: the old text outlasts a crash and other members' collectors", crashed).proves(Invariant(29)),
        Case::new("saves: a full disk destroys no text, and truncating frees space", full_disk),
        Case::new("saves: a read without a quorum never costs a colleague's edit", stale),
        Case::new("saves: a merge between a read and its save loses no text", across_merge),
        Case::new("saves: late text is kept, however it arrives and wherever the save goes", late_text),
        Case::new("saves: late text is kept when its directory is replaced", replaced_directory),
        Case::new("saves: a lock file has one holder", lock_file),
        Case::new("saves: a commit before sleep merges in an eventual zone", |lab| commit(lab, "true", ".git")),
        Case::new("saves: a commit before sleep conflicts in an eventual zone", |lab| {
            commit(lab, "git tag theirs", ".git.conflict-*")
        }),
    ]
}

fn run(node: &Node, script: &str) -> Check<String> {
    Tool::shell(&format!("{GIT}; {script}")).within(&node.zone).ok().during(script)
}

fn set_timeout(node: &Node, seconds: u32) -> Check {
    node.program()
        .args(["mount", "-o", &format!("remount,zone_timeout={seconds}")])
        .arg(node.mount.point())
        .ok()
        .map(drop)
}

fn check_nothing_rejected(node: &Node) -> Check {
    let rejected = error(node, "zone_changes_rejected")?;
    ensure!(rejected.is_none(), "{rejected:?}");
    Ok(())
}

fn cancelled(lab: &Lab) -> Check {
    let mut cluster = Cluster::on_this_host(lab, 2, "zone_timeout=120")?;
    run(
        cluster.at(0)?,
        "mkdir a b; for f in copied scripted a/removed b/moved; do echo old >$f; done; git init -q app; touch app/f",
    )?;
    cluster.at_mut(1)?.stop()?;
    await_error(cluster.at(0)?, "zone_no_quorum")?;
    // git and Python catch the signal.
    run(
        cluster.at(0)?,
        "cat copied; cancel() { timeout -k 5 -s INT 3 \"$@\" & }; cancel cp /etc/passwd copied; cancel rm a/removed
         cancel mv b/moved b/away; cancel git -C app add f; cancel python3 -Ic 'open(\"scripted\", \"w\").write(\"new\")'; wait",
    )?;
    cluster.at_mut(1)?.start_again()?;
    run(cluster.at(0)?, "mkdir back")?;
    for name in ["copied", "scripted", "a/removed", "b/moved"] {
        expect(&cluster.at(1)?.path(name), OLD).during(name)?;
    }
    run(cluster.at(0)?, "git -C app add f")?;
    check_nothing_rejected(cluster.at(0)?)?;
    cluster.finish()
}

/// The peer stops while the leader still accepts changes, so those commit after their calls have failed.
fn failed(lab: &Lab) -> Check {
    // Without read barriers, no call notices the outage before it proposes.
    let cluster = Cluster::on_this_host(lab, 2, "consistency=relaxed")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    run(alice, "mkdir a b; echo old >begun; echo old >late")?;
    set_timeout(alice, 3)?;
    File::create_new(alice.path("b/HEAD.lock"))?;
    let mut begun = File::create(alice.path("begun"))?;
    bob.signal(Signal::STOP)?;
    let late = alice.path("late");
    let claim = alice.path("a/claim");
    let calls = [
        std::thread::spawn(move || fs::write(late, "new")),
        std::thread::spawn(move || File::create_new(claim).map(drop)),
        std::thread::spawn(move || begun.write_all(b"new").and_then(|()| begun.sync_all())),
    ];
    let have_failed = calls.map(|call| matches!(call.join(), Ok(Err(_))));
    let unlocked = fs::remove_file(alice.path("b/HEAD.lock"));
    bob.signal(Signal::CONT)?;
    ensure!(have_failed == [true; 3] && unlocked.is_err(), "without a quorum: {have_failed:?}, {unlocked:?}");
    set_timeout(alice, 60)?;
    fs::create_dir(alice.path("back"))?;
    expect(&alice.path("late"), OLD)?;
    expect(&await_rejected(alice, "-begun.old")?, OLD)?;
    for name in ["a/claim", "b/HEAD.lock"] {
        wait_until(&format!("{name} is free"), TIMEOUT, || Ok(File::create_new(alice.path(name)).is_ok()))?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn crashed(lab: &Lab) -> Check {
    let cluster = Cluster::on_this_host(lab, 3, "")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    alice.ok("zone replicas zone 1")?;
    let large = Random::new(lab.seed).bytes(3 << 20);
    fs::write(bob.path("large"), &large)?;
    run(alice, "echo old >small; echo old >saved; echo new >saved; echo old >emptied; : >emptied")?;
    let open = [File::create(alice.path("small"))?, File::create(alice.path("large"))?];
    // A restart seals the blob.
    cluster.restart(1, false)?;
    bob.ok("gc .")?;
    alice.signal(Signal::KILL)?;
    drop(open);
    cluster.restart(0, true)?;
    expect(&await_rejected(alice, "-small.old")?, OLD)?;
    expect(&await_rejected(alice, "-large.old")?, &large)?;
    let count = fs::read_dir(alice.mount.data().join("zones/rejected"))?.count();
    ensure!(count == 2, "{count} texts are kept");
    cluster.finish()
}

fn full_disk(lab: &Lab) -> Check {
    let cluster = Cluster::on_disks(lab, 1, "", |_| Some(256))?;
    let node = cluster.at(0)?;
    run(node, "echo old >notes; ! cat /dev/zero >notes")?;
    let emptied = File::create(node.path("notes"))?;
    expect(&await_rejected(node, "-notes.old")?, OLD)?;
    wait_until("the space is free", TIMEOUT, || Ok(run(node, "rm -f new; head -c 40M /dev/zero >new").is_ok()))?;
    drop(emptied);
    cluster.finish()
}

fn stale(lab: &Lab) -> Check {
    let cluster = Cluster::on_hosts(lab, (3, 0), "zone_timeout=60")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    let names = "appended replaced reread backed-up untouched";
    run(bob, &format!("for name in {names}; do echo old >$name; done"))?;
    cluster.isolate(1)?;
    run(alice, "echo theirs | tee -a appended reread backed-up created >new; mv new replaced")?;
    run(bob, &format!("cat {names}; test ! -e created"))?;
    cluster.heal()?;
    cluster.agree(TIMEOUT)?;

    fs::write(bob.path("draft"), "mine\n")?;
    for name in ["appended", "replaced", "created"] {
        let path = bob.path(name);
        let in_place = File::options().write(true).open(&path)?.write_all_at(b"mine", 0);
        let errors = [in_place, fs::write(&path, "mine\n"), fs::rename(bob.path("draft"), &path)].map(errno);
        ensure!(errors == [Some(Errno::STALE.raw_os_error()); 3], "overwriting {name} gave {errors:?}");
        ensure!(fs::read(alice.path(name))?.ends_with(b"theirs\n"), "{name} has lost the edit");
    }
    run(bob, "echo mine >untouched; echo mine >>appended")?;
    check_nothing_rejected(bob)?;
    run(bob, "cat reread; echo mine >reread; mv backed-up backup; echo mine >backed-up; rm backup")?;
    for name in ["-reread.old", "-backup.old"] {
        expect(&await_rejected(bob, name)?, b"old\ntheirs\n")?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Both members read before Bob's merge, and save after it.
fn across_merge(lab: &Lab) -> Check {
    let cluster = super::sleep::start(lab, "eventual")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    run(bob, "echo old | tee a-appended a-replaced b-appended b-replaced both reread unread")?;
    cluster.sync()?;
    bob.ok("zone offline zone")?;
    run(alice, "echo theirs | tee -a a-appended both reread unread; sed -i '$a theirs' a-replaced; sync . *")?;
    run(bob, "echo theirs >>b-appended; sed -i '$a theirs' b-replaced; sed -i '$a mine' both; cat a-* both reread")?;
    run(alice, "cat b-*")?;
    bob.ok("zone online zone")?;
    bob.ok("zone sync zone --wait")?;
    run(alice, "echo mine >b-appended; echo mine >draft; mv draft b-replaced")?;
    run(bob, "cat reread; echo mine | tee reread unread a-replaced 1 2; mv 1 a-appended; mv 2 both")?;
    let of_bob = ["a-appended", "a-replaced", "both", "reread", "unread"];
    for (node, names) in [(alice, &["b-appended", "b-replaced"][..]), (bob, &of_bob)] {
        for name in names {
            expect(&await_late_text(node, &format!("-{name}.old"))?, b"old\ntheirs\n")?;
        }
        check_nothing_rejected(node)?;
        let count = fs::read_dir(node.mount.data().join("zones/rejected"))?.count();
        ensure!(count == names.len(), "{count} texts are kept in place of {names:?}");
    }
    cluster.finish()
}

/// Alice saves each file after Bob's text has arrived late. Only the saves that lack it keep a copy.
fn late_text(lab: &Lab) -> Check {
    const NAMES: [&str; 6] = ["truncated", "merged-twice", "moved-in", "backed-up", "formatted", "saved-offline"];
    let cluster = super::sleep::start(lab, "eventual")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    let while_offline = |node: &Node, script: &str| -> Check {
        node.ok("zone offline zone")?;
        run(node, script)?;
        node.ok("zone online zone")?;
        node.ok("zone sync zone --wait")?;
        cluster.sync()
    };
    let names = format!("retained deleted {}", NAMES.join(" "));
    run(bob, &format!("echo old | tee own {names}; git init -q app; git -C app commit -qm 1 --allow-empty"))?;
    cluster.sync()?;
    run(alice, "echo more >>own")?;
    while_offline(bob, &format!("echo first | tee -a {names}; git -C app commit -qm 2 --allow-empty"))?;
    while_offline(bob, &format!("sed -i s/first/theirs/ {names}"))?;
    run(
        alice,
        "grep -rq theirs .; rm deleted; sed -i s/old/new/ retained; git -C app commit -qm 3 --allow-empty
         sed -i s/old/old/ formatted; echo mine | tee truncated formatted own draft ../draft; mv draft merged-twice
         mv ../draft moved-in; mv backed-up backup; echo mine >backed-up; rm backup",
    )?;
    while_offline(alice, "echo mine >draft; mv draft saved-offline")?;
    for name in NAMES {
        expect(&await_late_text(alice, &format!("-{name}.old"))?, b"old\ntheirs\n")?;
    }
    let count = fs::read_dir(alice.mount.data().join("zones/rejected"))?.count();
    ensure!(count == NAMES.len(), "{count} texts are kept in place of {NAMES:?}");
    check_nothing_rejected(alice)?;
    cluster.finish()
}

fn replaced_directory(lab: &Lab) -> Check {
    let cluster = super::sleep::start(lab, "eventual")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    run(bob, "for name in removed backed-up swapped; do mkdir -p $name/in; echo old >$name/in/$name; done")?;
    run(bob, "mkdir ../stale; cp -r * ../stale")?;
    cluster.sync()?;
    bob.ok("zone offline zone")?;
    run(alice, "echo theirs | tee -a */in/*; sync */in/*")?;
    bob.ok("zone online zone")?;
    cluster.sync()?;
    run(
        bob,
        "rm -r removed; cp -r ../stale/removed .; mv backed-up backup; cp -r ../stale/backed-up .; rm -r backup
         cp -r ../stale/swapped next; rm -r swapped; sleep 1; mv next swapped",
    )?;
    for name in ["removed", "backed-up", "swapped"] {
        expect(&await_late_text(bob, &format!("-{name}.old"))?, b"old\ntheirs\n")?;
    }
    cluster.finish()
}

fn lock_file(lab: &Lab) -> Check {
    const PROGRAM: &str = "
import fcntl, os, sys, threading
for number, lock in enumerate([fcntl.flock, fcntl.lockf] * 3):
    first, second = (f'{zone}/{number % 2}' for zone in sys.argv[1:])
    with open(first, 'a') as held, open(second, 'a') as wanted:
        lock(held, fcntl.LOCK_EX)
        waiter = threading.Thread(target=lock, args=(wanted, fcntl.LOCK_EX))
        waiter.start()
        os.stat(second)
        os.unlink(first)
        held.close()
        waiter.join()
        assert not os.path.exists(second), f'round {number}: the removed lock file is still there'
";
    let cluster = Cluster::new(lab, 2)?;
    Tool::python(PROGRAM).arg(cluster.zone(0)).arg(cluster.zone(1)).ok()?;
    cluster.finish()
}

/// Alice sleeps when the zone has her lock files, but neither her edit of `notes` nor the end of her commit. Bob edits
/// another line, and runs `meanwhile`. Her commit must end up in `repository`.
fn commit(lab: &Lab, meanwhile: &str, repository: &str) -> Check {
    let cluster = super::sleep::start(lab, "eventual")?;
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    let others = format!("{} {}", bob.mount.pid()?, cluster.at(2)?.mount.pid()?);
    run(
        alice,
        &format!(
            "git init -qb main; git config maintenance.auto false; seq 9 >notes; git add notes; git commit -qm base
             cd .git/hooks; echo '#!/bin/sh
             [ $1 = prepared ] || exit 0; rm $0; sync notes; kill -STOP {others}; printf a 1<>notes' >next; chmod +x next"
        ),
    )?;
    cluster.sync()?;
    warm_up(&cluster, 0)?;
    let sleep = format!("trap 'kill -STOP {}; kill -CONT {others}' EXIT", alice.mount.pid()?);
    run(
        alice,
        &format!("{sleep}; mv .git/hooks/next .git/hooks/reference-transaction; git commit -qm mine --allow-empty"),
    )?;
    let edited = bob
        .ok("zone sync zone --wait --timeout 60s")
        .and_then(|_| run(bob, &format!("sed -i s/9/b/ notes; {meanwhile}")));
    alice.signal(Signal::CONT)?;
    edited?;
    run(alice, "sync notes || true")?;
    cluster.sync()?;
    check_nothing_rejected(alice)?;
    let found = run(
        bob,
        &format!(
            "git fsck >&2; find . -name '*.lock'; xargs <notes; cd {repository}; git fsck >&2; git log --format=%s"
        ),
    )?;
    ensure!(found == "a 2 3 4 5 6 7 8 b\nmine\nbase\n", "{found}");
    cluster.finish()
}
