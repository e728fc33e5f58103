//! Takes a process's privileges away for good: capabilities, Landlock and the seccomp filter.

pub(crate) mod seccomp;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr,
    RulesetError, Scope, path_beneath_rules,
};
use nix::sched::CloneFlags;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::thread::{CapabilitiesSecureBits, CapabilitySet, CapabilitySets};

use crate::error::{Context, Error};
use crate::{Limits, Sandbox, User};

/// The first version that allows renames between directories (Linux 5.19).
const OLDEST: ABI = ABI::V2;
/// The version whose features are used where the kernel has them. It adds scopes (6) and named sockets (9).
const NEWEST: ABI = ABI::V9;

pub(crate) fn standard_streams() -> [BorrowedFd<'static>; 3] {
    [rustix::stdio::stdin(), rustix::stdio::stdout(), rustix::stdio::stderr()]
}

/// Whether Linux has a version of Landlock that can be used.
pub fn has_landlock() -> bool {
    Ruleset::default().set_compatibility(CompatLevel::HardRequirement).handle_access(AccessFs::from_all(OLDEST)).is_ok()
}

/// Fails if this machine cannot apply the restrictions.
pub(crate) fn check_support(may_lack_landlock: bool) -> Result<(), Error> {
    seccomp::filter(CloneFlags::empty())?;
    match may_lack_landlock || has_landlock() {
        true => Ok(()),
        false => Err(Error::Confine(format!(
            "Landlock is not available: it needs Linux 5.19 or later, with landlock in the boot parameter lsm=. \
             To go on without it, give --without-landlock or set NEXUS_WITHOUT_LANDLOCK=1; {}",
            crate::WITHOUT_LANDLOCK
        ))),
    }
}

/// Restricts this process and its descendants. They can write only beneath the `writable` paths.
pub(crate) fn apply<'a>(writable: impl Iterator<Item = &'a Path>, sandbox: &Sandbox) -> Result<(), Error> {
    let user = sandbox.user.as_ref();
    rustix::thread::set_no_new_privs(true).context("set no_new_privs")?;
    if sandbox.is_nested {
        // Landlock forbids mounts under any rule for files.
        let scoped =
            Ruleset::default().scope(Scope::from_all(NEWEST)).and_then(|rules| rules.create()?.restrict_self());
        scoped.map_err(io::Error::other).context("apply the Landlock rules")?;
    } else if !sandbox.may_lack_landlock || has_landlock() {
        let status_dir = sandbox.status.as_ref().and_then(|status| status.path.parent());
        apply_landlock(writable, status_dir).map_err(io::Error::other).context("apply the Landlock rules")?;
    }
    forbid_capabilities().context("drop capabilities")?;
    user.map_or(Ok(()), User::take_id).context("switch to the user")?;
    let none = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
        .context("drop capabilities")?;
    let denied = match sandbox.is_nested {
        false => CloneFlags::CLONE_NEWUSER,
        true if sandbox.limits == Limits::default() => CloneFlags::empty(),
        // In a cgroup namespace of its own, the command could mount its cgroup and raise its limits.
        true => CloneFlags::CLONE_NEWCGROUP,
    };
    seccompiler::apply_filter(&seccomp::filter(denied)?).map_err(io::Error::other).context("install the seccomp filter")
}

/// Repeats what the read-only mounts enforce, and covers what they do not: FIFOs, sockets, signals to the process
/// group, and reopening a standard stream with more rights.
fn apply_landlock<'a>(writable: impl Iterator<Item = &'a Path>, status_dir: Option<&Path>) -> Result<(), RulesetError> {
    let mut rules = Ruleset::default()
        .handle_access(AccessFs::from_all(NEWEST))?
        .scope(Scope::from_all(NEWEST))?
        .create()?
        // Init may execute itself again, and its program is not beneath a root that was made for the sandbox.
        .add_rules(path_beneath_rules(["/", "/proc/self/exe"], AccessFs::from_read(NEWEST)))?
        .add_rules(path_beneath_rules(writable, AccessFs::from_all(NEWEST)))?
        // For the supervisor's socket. `ReadFile` keeps the rule from being empty where Linux lacks the other right.
        .add_rules(path_beneath_rules(status_dir, AccessFs::ResolveUnix | AccessFs::ReadFile))?;
    for stream in standard_streams() {
        // For /dev/stdout and the like. Landlock takes no rule for a pipe or socket, and needs none.
        let _ = (&mut rules).add_rule(PathBeneath::new(stream, rights_of(stream)));
    }
    rules.restrict_self().map(drop)
}

fn rights_of(stream: BorrowedFd<'_>) -> BitFlags<AccessFs> {
    let write = AccessFs::WriteFile | AccessFs::Truncate;
    match rustix::fs::fcntl_getfl(stream).map(|flags| flags & OFlags::ACCMODE) {
        Ok(OFlags::RDWR) => write | AccessFs::ReadFile | AccessFs::IoctlDev,
        Ok(OFlags::WRONLY) => write,
        _ => AccessFs::ReadFile.into(),
    }
}

/// Leaves no way to gain a capability again.
fn forbid_capabilities() -> rustix::io::Result<()> {
    use CapabilitiesSecureBits as Bits;
    // Without these, uid 0 would regain its capabilities by executing a program.
    let no_root = Bits::NO_ROOT | Bits::NO_ROOT_LOCKED | Bits::NO_SETUID_FIXUP | Bits::NO_SETUID_FIXUP_LOCKED;
    let no_ambient = Bits::NO_CAP_AMBIENT_RAISE | Bits::NO_CAP_AMBIENT_RAISE_LOCKED;
    rustix::thread::set_capabilities_secure_bits(no_root | no_ambient | Bits::KEEP_CAPS_LOCKED)?;
    for number in 0..u64::BITS {
        match rustix::thread::remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << number)) {
            // Beyond the last capability that this kernel knows.
            Err(Errno::INVAL) => break,
            result => result?,
        }
    }
    rustix::thread::clear_ambient_capability_set()
}
