//! Attached buckets on each service, whose listings, ETags and copies all differ slightly.

use std::fs;

use super::emulator::{Cloud, Emulator};
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

/// One attachment behaves like a local directory, and a second one with caching disabled sees all its changes.
pub fn behaves_like_a_directory(lab: &Lab, cloud: Cloud) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let server = Emulator::start(lab, cloud, &scratch)?;
    let mut mount = server.with_credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
    mount.start()?;
    let (point, model) = (mount.point().to_owned(), scratch.subdir("model")?);
    for (name, refresh) in [("one", "60"), ("two", "0")] {
        fs::create_dir(point.join(name))?;
        let attach = mount.program().args(["attach", &server.url("files")]).arg(point.join(name));
        attach.args(["--endpoint", &server.endpoint(), "--refresh", refresh]).ok()?;
    }
    let shell = |line: &str| Tool::shell(line).within(&point).env("MODEL", &model).ok().during(line);
    shell(
        "head -c 20M /dev/urandom > large; cp large one/; mv one/large one/moved; cmp large two/moved; rm one/moved",
    )?;
    Tool::python(include_str!("attached.py"))
        .args([&point.join("one"), &model])
        .args([&lab.seed.to_string(), "600"])
        .ok()?;
    // Not every service stores empty directories.
    shell("diff -r one $MODEL; find one $MODEL -mindepth 1 -type d -empty -delete; diff -r two $MODEL")?;
    // Linux has cached a negative dentry.
    shell("test ! -e one/f; echo longer > two/f; echo x > one/f; echo x | cmp - two/f")?;
    // A reader of the old object must not get the new one's data through the page cache.
    shell("echo aaa > one/g; exec 3< two/g; echo bbb > one/g; grep b two/g; ! grep b <&3")?;
    for key in ["files/odd/usual", "files/odd/Icon\r", "files/odd/a\nb/c"] {
        server.make_empty(key)?;
    }
    shell(
        "test $(ls two/odd) = usual; rm two/odd/usual; rmdir two/odd && exit 1; mv two/odd two/x && exit 1; ls two/odd",
    )?;
    for name in ["one", "two"] {
        mount.program().arg("detach").arg(point.join(name)).ok()?;
    }
    super::finish(mount)
}
