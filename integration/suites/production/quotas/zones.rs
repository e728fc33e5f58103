//! Quotas in replicated zones.

use std::fs;

use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use rustix::io::Errno;
use serde_json::Value;

use super::{MIB, NESTED, TIMEOUT, has_column, program};
use crate::snapshots::fixture::fails_with;

/// Runs a command in a member's directory of the zone.
fn ok(cluster: &Cluster, member: usize, line: &str) -> Check<String> {
    cluster.command(member, &Vec::from_iter(line.split(' '))).within(cluster.zone(member)).ok().during(line)
}

fn list(cluster: &Cluster, member: usize) -> Check<Value> {
    status::parse(&ok(cluster, member, "quota ls --json")?)
}

pub fn strong(lab: &Lab) -> Check {
    let cluster = Cluster::on_this_host(lab, 2, "")?;
    fs::create_dir_all(cluster.zone(0).join("outer/inner"))?;
    NESTED.iter().try_for_each(|line| ok(&cluster, 0, line).map(drop))?;
    program(&cluster.zone(1), "nested")?;
    has_column(&list(&cluster, 0)?, "used_inodes", &["5", "1"])?;

    // A merge in a zone copies its content through an unnamed file, which must not count as well.
    let point = cluster.zone(0).with_file_name("try");
    ok(&cluster, 0, &format!("branch create outer try --at {}", point.display()))?;
    fs::write(point.join("merged"), vec![1; MIB * 3 / 4])?;
    ok(&cluster, 0, "merge try")?;
    ok(&cluster, 0, "branch rm try")?;
    cluster.agree(TIMEOUT)?;

    let local = cluster.zone(0).with_file_name("local");
    fs::create_dir_all(local.join("inner"))?;
    fs::write(local.join("inner/file"), "12345")?;
    ok(&cluster, 0, "quota set ../local --size 9")?;
    ok(&cluster, 0, "quota set ../local/inner --size 5")?;
    let before = list(&cluster, 0)?;
    ok(&cluster, 0, "share ../local")?;
    let after = list(&cluster, 0)?;
    ensure!(before == after, "share has changed {before} to {after}");
    fails_with(Errno::DQUOT, fs::write(local.join("inner/more"), "6"))?;
    cluster.finish()
}

pub fn fast(lab: &Lab) -> Check {
    let cluster = Cluster::on_this_host(lab, 2, "zone_commit=async")?;
    fs::create_dir(cluster.zone(0).join("dir"))?;
    ok(&cluster, 0, "quota set dir --size 8M")?;
    let fill = |member: usize| -> Check<usize> {
        let dir = cluster.zone(member).join(format!("dir/{member}"));
        fs::create_dir(&dir)?;
        Ok(program(&dir, "fill file")?.trim().parse().unwrap_or(usize::MAX))
    };
    let (first, second) = std::thread::scope(|scope| {
        let second = scope.spawn(|| fill(1));
        (fill(0), second.join())
    });
    let Ok(second) = second else { fail!("a writer has panicked") };
    let written = [first?, second?];
    for (member, count) in written.into_iter().enumerate() {
        for number in 0..count {
            let path = cluster.zone(1 - member).join(format!("dir/{member}/file{number}"));
            ensure!(fs::read(&path)?.len() == 16 << 10, "{} has lost its content", path.display());
        }
    }
    let bytes = written.iter().sum::<usize>() * (16 << 10);
    println!("{bytes} bytes were written under a quota of 8 MiB");
    // Each member has up to two rounds of 1,024 commands in flight, and a file takes two commands.
    ensure!((8 * MIB..=40 * MIB).contains(&bytes), "the members wrote {written:?} files");
    has_column(&list(&cluster, 1)?, "used_bytes", &[&bytes.to_string()])?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

pub fn offline(lab: &Lab) -> Check {
    let cluster = Cluster::on_this_host(lab, 3, "")?;
    fs::create_dir(cluster.zone(0).join("dir"))?;
    ok(&cluster, 0, "quota set dir --size 1M")?;
    cluster.make_eventual()?;
    ok(&cluster, 2, "zone offline zone")?;
    fs::write(cluster.zone(2).join("dir/big"), vec![1; 2 * MIB])?;
    ok(&cluster, 2, "zone online zone")?;
    cluster.sync()?;
    ensure!(fs::read(cluster.zone(0).join("dir/big"))? == vec![1; 2 * MIB], "the offline work is lost");
    has_column(&list(&cluster, 0)?, "used_bytes", &["2097152"])?;
    fails_with(Errno::DQUOT, fs::write(cluster.zone(2).join("dir/more"), "x"))?;
    cluster.finish()
}
