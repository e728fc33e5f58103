//! More objects than one directory should have checksum files for.

use std::fs;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;

/// The volume changes its format when it begins to nest the files. It stays whole, and so does a copy from its backup.
pub fn many_objects(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "objects")?;
    let store = format!("file://{}", scratch.subdir("store")?.display());
    let (first, second) = (Scratch::new(scratch.path(), "first")?, Scratch::new(scratch.path(), "second")?);
    let mount_in = |scratch: &Scratch| {
        // With tiny sizes, a directory takes eight checksum files.
        let mount = lab.mount_on(&scratch.path().join("data"), scratch);
        mount.map(|mount| mount.with_variable("NEXUS_TINY_SIZES", "1").with_arguments(&["--store", &store]))
    };
    let mut mount = mount_in(&first)?;
    let has_new_format = |data: &std::path::Path| -> Check<bool> {
        Ok(fs::read_to_string(data.join("FORMAT"))?.starts_with("nexus volume format 4\n"))
    };
    mount.start()?;
    ensure!(!has_new_format(mount.data())?, "a small volume locks earlier releases out");
    let mut random = Random::new(lab.seed);
    let contents: Vec<_> = (0..20).map(|_| random.bytes(2 << 20)).collect();
    for (number, content) in contents.iter().enumerate() {
        fs::write(mount.point().join(number.to_string()), content)?;
        mount.program().arg("flush").arg(mount.point()).ok()?;
    }
    mount.stop()?;

    let restored = mount_in(&second)?;
    for (mut mount, is_restored) in [(mount, false), (restored, true)] {
        if is_restored {
            mount.program().args(["restore", &store, "--data"]).arg(mount.data()).ok()?;
        }
        mount.start()?;
        ensure!(has_new_format(mount.data())?, "{} has its old format", mount.data().display());
        ensure!(mount.data().join("sums/sealed").is_dir(), "no checksum file is nested");
        for (number, content) in contents.iter().enumerate() {
            ensure!(fs::read(mount.point().join(number.to_string()))? == *content, "file {number} has changed");
        }
        mount.program().args(["fsck", "--deep"]).arg(mount.point()).ok()?;
        mount.stop()?;
    }
    Ok(())
}
