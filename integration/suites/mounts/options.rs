//! Options that apply to one mount of several, and requests for a further mount that must be rejected.

use std::fs::{self, File, FileTimes};
use std::path::Path;
use std::time::{Duration, SystemTime};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::is_mount_point;
use rustix::io::Errno;

use super::{COHERENCE, Fixture, LOCKS, fails_with, has_content, run_pair, shows_nested};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("ro and remount apply to one mount", read_only),
        Case::new("noatime applies to one mount", access_times),
        Case::new("subdir applies to one mount, also within a zone", subdir).heavy(),
        Case::new("invalid further mounts are rejected", bad_input),
    ]
}

fn read_only(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (a, b, c) = (fixture.first.clone(), fixture.add("b", "")?, fixture.add("c", "ro")?);
    fixture.nest(&a)?;
    let only_writable = |writable: &[&Path]| -> Check {
        for point in [&a, &b, &c] {
            shows_nested(point)?;
            for name in ["file", "above/zone/file", "over/bucket/file"] {
                let written = fs::write(point.join(name), "x");
                match writable.contains(&point.as_path()) {
                    true => ensure!(written.is_ok(), "{name} in {}: {written:?}", point.display()),
                    false => fails_with(Errno::ROFS, written)?,
                }
            }
        }
        Ok(())
    };
    only_writable(&[&a, &b])?;
    for command in [&["share"][..], &["place", "--fsync", "local"], &["store", "rm", "any", "--mount"]] {
        let path = if command.contains(&"--mount") { c.clone() } else { c.join("over") };
        let ended = fixture.command(command, &path).run()?;
        ensure!(ended.code == 1 && ended.err.contains("is mounted read-only"), "{command:?}: {ended:?}");
    }
    let steps: [(&Path, &str, &[&Path]); 5] =
        [(&b, "ro", &[&a]), (&c, "rw", &[&a, &c]), (&a, "ro", &[&c]), (&c, "ro", &[]), (&a, "rw", &[&a])];
    for (point, mode, writable) in steps {
        fixture.command(&["mount", "-o", &format!("remount,{mode}")], point).ok()?;
        only_writable(writable).map_err(|stop| stop.during(format!("after remount,{mode} of {}", point.display())))?;
    }
    for point in [&b, &c] {
        fixture.command(&["umount"], point).ok()?;
    }
    fixture.finish_with(&a)
}

fn access_times(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (without, with) = (fixture.add("b", "noatime")?, fixture.add("c", "strictatime")?);
    let (file, long_ago) = (fixture.first.join("file"), SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000));
    fs::write(&file, "x")?;
    File::open(&file)?.set_times(FileTimes::new().set_accessed(long_ago))?;
    for (point, is_updated) in [(without, false), (with, true)] {
        has_content(&point.join("file"), "x")?;
        let accessed = fs::metadata(point.join("file"))?.accessed()?;
        ensure!((accessed != long_ago) == is_updated, "a read in {} left atime at {accessed:?}", point.display());
    }
    fixture.finish()
}

fn subdir(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let first = fixture.first.clone();
    fixture.nest(&first)?;
    fs::create_dir(first.join("above/zone/inner"))?;

    let above = fixture.add("above", "subdir=/above")?;
    has_content(&above.join("zone/marker"), "zone")?;
    ensure!(!above.join("over").exists(), "the mount shows more than its subdirectory");
    run_pair(COHERENCE, "changes", (&above, &first.join("above")))?;

    let inner = fixture.add("inner", "subdir=/above/zone/inner,consistency=strict")?;
    let in_first = first.join("above/zone/inner");
    run_pair(COHERENCE, "zone changes", (&in_first, &inner))?;
    run_pair(LOCKS, "conflicts", (&inner, &in_first))?;
    fs::write(inner.join("file"), "inner")?;
    has_content(&in_first.join("file"), "inner")?;
    has_content(&above.join("zone/inner/file"), "inner")?;

    for point in [&first, &above] {
        fixture.command(&["umount"], point).ok()?;
    }
    has_content(&inner.join("file"), "inner")?;
    fixture.finish_with(&inner)
}

fn bad_input(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let further = fixture.add("b", "")?;
    fs::write(further.join("file"), "x")?;
    let (new, around_data) = (fixture.scratch.path().join("new"), fixture.scratch.path().join("volume"));
    for (point, options, message) in [
        (&fixture.first, "rw", "already"),
        (&further, "rw", "already"),
        (&new, "subdir=/missing", "subdir=/missing"),
        (&new, "subdir=/file", "subdir=/file"),
        (&new, "subdir=/..", "subdir"),
        (&new, "readdir32", "first mount"),
        (&new, "zone_commit=async", "whole volume"),
        (&new, "frobnicate", "unknown mount option"),
        (&around_data, "nonempty", "hide"),
    ] {
        let ended = fixture.command(&["mount", "-o", options], point).arg("--data").arg(fixture.mount.data()).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "-o {options} at {}: {ended:?}", point.display());
        ensure!(!new.exists() && !is_mount_point(&around_data)?, "-o {options} left something behind");
    }
    has_content(&fixture.first.join("file"), "x")?;
    run_pair(COHERENCE, "changes", (&further, &fixture.first))?;
    fixture.finish()
}
