//! Zones, buckets and locks in the mounts of an ordinary user who may not use `allow_other`.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::s3::{KEYS, Server};
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use super::{COHERENCE, LOCAL_LOCKS, LOCKS};

/// Runs its arguments as the user "nobody", with the program `$PROGRAM` in `PATH`. It must run in a private mount
/// namespace, where it replaces /dev, because /dev/fuse may be restricted to root.
const AS_NOBODY: &str = r#"
chmod 755 .
mkdir bin dev home
mount -t tmpfs none dev
mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; mknod -m 666 dev/fuse c 10 229
mount --bind dev /dev
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
chown 65534:65534 home
unset NEXUS_DATA
export HOME=$PWD/home PATH=$PWD/bin:$PATH
cd home
exec setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
"#;

pub fn cases() -> Vec<Case> {
    let case = |name: &str, test: &'static str| Case::new(name, move |lab| run(lab, test));
    vec![
        case("an ordinary user shares and joins a zone", "zones").heavy(),
        case("an ordinary user attaches a bucket", "buckets"),
        case("an ordinary user locks files and mounts twice", "local_files"),
    ]
}

/// A tool that runs its arguments as an ordinary user, in a home directory below `scratch`. `nexus-fuse` is in `PATH`.
pub fn as_ordinary_user(lab: &Lab, scratch: &Scratch) -> Tool {
    let tool = Tool::new("unshare").args(["--mount", "--propagation", "private", "sh", "-euc", AS_NOBODY, "sh"]);
    tool.within(scratch.path()).env("PROGRAM", &lab.binary).env("POLLING", include_str!("../../polling/polling.sh"))
}

fn run(lab: &Lab, test: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "user")?;
    let server = Server::start(lab, &scratch)?;
    let objects = server.dir().join("bucket/shared");
    fs::create_dir(&objects)?;
    fs::write(objects.join("marker"), "bucket")?;
    fs::write(scratch.path().join("polling.py"), include_str!("../../polling/polling.py"))?;
    let ended = as_ordinary_user(lab, &scratch)
        .args(["bash", "-c", include_str!("ordinary_user.sh"), "bash", test])
        .env("PYTHONPATH", scratch.path())
        .env("COHERENCE", COHERENCE)
        .env("LOCKS", LOCKS)
        .env("LOCAL_LOCKS", LOCAL_LOCKS)
        .env("ADDRESS_A", ports::address()?)
        .env("ADDRESS_B", ports::address()?)
        .env("ENDPOINT", server.endpoint())
        .env("AWS_ACCESS_KEY_ID", KEYS.0)
        .env("AWS_SECRET_ACCESS_KEY", KEYS.1)
        .env("AWS_REGION", "us-east-1")
        .timeout_s(180)
        .run()?;
    ended.check()?;
    if test == "buckets" {
        super::has_content(&objects.join("dir/new"), "new\n").during("in the bucket")?;
    }
    Ok(())
}
