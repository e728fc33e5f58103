//! Tests of mmap and locks, written in Python for its raw memory access and system calls, and a shell test of setuid.

use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// Shared and private mappings are coherent with each other, and with read and write.
pub fn mmap(lab: &Lab) -> Check {
    let mut target = lab.target("mmap")?;
    Tool::python(include_str!("mmap.py")).arg("write").arg(target.root()).ok()?;
    target.remount()?;
    Tool::python(include_str!("mmap.py")).arg("check").arg(target.root()).ok()?;
    target.finish()
}

/// `cp` and `tar --sparse` copy dirty mapped pages of a sparse file, and keep its holes.
pub fn mapped_copy(lab: &Lab) -> Check {
    let target = lab.target("mapped-copy")?;
    Tool::python(include_str!("mapped_copy.py")).arg(target.root()).arg(target.outside()).ok()?;
    target.finish()
}

/// flock, fcntl and OFD locks, between processes and within one.
pub fn locks(lab: &Lab) -> Check {
    let target = lab.target("locks")?;
    Tool::python(include_str!("locks.py")).arg(target.root()).ok()?;
    target.finish()
}

/// Changing an executable clears its setuid bit before the next exec.
pub fn setuid(lab: &Lab) -> Check {
    let target = lab.target("setuid")?;
    let line = r#"
        chmod 755 .
        user() { setpriv --reuid 1234 --regid 1234 --clear-groups "$@"; }
        for change in 'echo >> id' 'fallocate -l 1M id'; do
            cp "$(command -v id)" id
            chmod 4777 id
            test "$(user ./id -u)" = 0
            test "$(user sh -c "$change; ./id -u")" = 1234
            rm id
        done
    "#;
    Tool::shell(line).within(target.root()).ok()?;
    target.finish()
}
