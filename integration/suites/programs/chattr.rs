//! chattr(1) and lsattr(1) on a plain mount and in a zone.

use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

const HELPERS: &str = r#"
    refused() { if said=$(sh -c "$1" 2>&1); then echo "allowed: $1" >&2; exit 1; fi; }
    flags() { lsattr -d "$1" | cut -d ' ' -f 1 | tr -d -- -; }
"#;

const PROTECT: &str = r#"
    chmod 755 .
    mkdir frozen drop
    echo keep | tee fixed log frozen/inner drop/inner other > mine
    chown 1234 mine
    refused 'setpriv --reuid 1234 --regid 1234 --clear-groups chattr +i mine'
    refused 'chattr +d other'
    before=$(stat -c %z fixed)
    chattr +i fixed frozen
    chattr +a log drop
    test "$(stat -c %z fixed)" != "$before"
    refused 'setpriv --bounding-set -linux_immutable chattr -i fixed'
"#;

const ENFORCED: &str = r#"
    test "$(flags fixed) $(flags frozen) $(flags log) $(flags drop) $(flags other)" = 'i i a a '
    for file in fixed log; do
        for change in 'rm -f $f' 'mv $f moved' 'mv other $f' 'ln $f linked' 'echo x > $f' 'truncate -s 1 $f' \
            'chmod 600 $f' 'chown 5 $f' 'touch -d 2001-01-01 $f' 'setfattr -n user.a -v 1 $f' \
            'fallocate -p -l 1 $f' 'echo x | dd of=$f conv=notrunc'; do
            f=$file refused "$change"
        done
    done
    for change in 'echo x >> fixed' 'touch fixed' 'touch frozen/new' 'rm frozen/inner' 'rm drop/inner'; do
        refused "$change"
    done
    touch log "drop/$$"
    lines=$(wc -l < log)
    echo more >> log
    test "$(cat fixed) $(head -1 log) $(wc -l < log)" = "keep keep $((lines + 1))"
"#;

const RELEASE: &str = "chattr -i fixed frozen; chattr -a log drop; rm -r fixed frozen log drop";

/// A mapping that was made before `chattr +i` keeps its earlier writes and can add no more.
const MAPPED: &str = r#"
import fcntl, mmap, os, struct, time
SETFLAGS, IMMUTABLE = 0x40086602, 0x10
fd = os.open("mapped", os.O_RDWR | os.O_CREAT)
os.write(fd, b"old old")
view = mmap.mmap(fd, 0)
view[:3] = b"new"
fcntl.ioctl(fd, SETFLAGS, struct.pack("l", IMMUTABLE))
view[4:] = b"bad"
try:
    view.flush()
    raise AssertionError("msync succeeded")
except OSError:
    pass
deadline = time.monotonic() + 30
while (seen := os.pread(fd, 9, 0)) != b"new old":
    assert time.monotonic() < deadline, seen
    time.sleep(0.01)
"#;

fn script(body: &str) -> Tool {
    Tool::shell(&format!("{HELPERS}{body}"))
}

/// The attributes are enforced, survive a crash, and are kept when their directory becomes a zone.
pub fn plain(lab: &Lab) -> Check {
    let mut target = lab.target("chattr")?;
    script(&format!("{PROTECT}{ENFORCED}")).within(target.root()).ok()?;
    Tool::python(MAPPED).within(target.root()).ok()?;
    target.kill_and_remount()?;
    script(&format!("{ENFORCED}{RELEASE}")).within(target.root()).ok()?;
    target.finish()
}

/// A file that one member protects is protected on all, where opening it for writing fails too.
pub fn zone(lab: &Lab) -> Check {
    let target = Lab { zone: true, zone_spread: true, ..lab.clone() }.target("chattr-zone")?;
    script(PROTECT).within(target.root()).ok()?;
    for member in target.elsewhere() {
        script(&format!("{ENFORCED} refused 'true >> fixed'; refused 'true <> log'")).within(member).ok()?;
    }
    script(RELEASE).within(target.root()).ok()?;
    target.finish()
}

/// Sharing a directory moves its protected files into the zone with their attributes.
pub fn shared(lab: &Lab) -> Check {
    let mut target = lab.target_with("chattr-share", Some("listen=127.0.0.1:0,readdir32"))?;
    let dir = target.root().join("project");
    std::fs::create_dir(&dir)?;
    script(PROTECT).within(&dir).ok()?;
    Tool::new(&lab.binary).arg("share").arg(&dir).ok()?;
    script(&format!("{ENFORCED}{RELEASE}")).within(&dir).ok()?;
    let Some(mount) = target.mount() else { return Ok(()) };
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()?;
    mount.check_log()?;
    mount.fsck()
}
