//! The seccomp filter. It denies typing into the terminal, the kernel keyring (which has no namespace), and new user
//! namespaces (in which a process would have capabilities again).
//!
//! A second filter hands the calls that make, remove or rename a directory to the supervisor, for `plain_builds`.
//!
//! The programs are assembled here because seccompiler's filters cover one ABI, and kill 32-bit programs.

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W};
use nix::sched::CloneFlags;
use seccompiler::{BpfProgram, sock_filter};

use crate::Error;

/// Offsets in `struct seccomp_data`. Those of the arguments are of their low halves, on a little-endian machine: Linux
/// ignores the high half of an ioctl's request, so the filter must too.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;
const SECOND_ARGUMENT: u32 = 24;
const THIRD_ARGUMENT: u32 = 32;

/// The same on all ABIs below.
const TIOCSTI: u32 = 0x5412;
const TIOCLINUX: u32 = 0x541C;
const CLONE3: u32 = 435;
/// Marks the calls of the x32 ABI, which shares its architecture value with x86-64.
const X32_BIT: u32 = 0x4000_0000;

/// The system call numbers of one ABI.
struct Abi {
    /// The `AUDIT_ARCH_*` value.
    arch: u32,
    ioctl: u32,
    clone: u32,
    unshare: u32,
    setns: u32,
    /// `add_key`, `request_key` and `keyctl`.
    keyring: [u32; 3],
    /// `mkdirat`, `unlinkat`, `renameat` and `renameat2`.
    name_calls: [u32; 4],
    /// `mkdir`, `rmdir` and `rename`, which the newer ABIs lack.
    old_name_calls: &'static [u32],
}

/// A call that can make, remove or rename a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameCall {
    Mkdirat,
    Unlinkat,
    Renameat,
    Renameat2,
    Mkdir,
    Rmdir,
    Rename,
}

impl Abi {
    fn name_calls(&self) -> impl Iterator<Item = (u32, NameCall)> {
        use NameCall::*;
        let numbers = self.name_calls.iter().chain(self.old_name_calls).copied();
        numbers.zip([Mkdirat, Unlinkat, Renameat, Renameat2, Mkdir, Rmdir, Rename])
    }
}

const X86_64: Abi = Abi {
    arch: 0xC000_003E,
    ioctl: 16,
    clone: 56,
    unshare: 272,
    setns: 308,
    keyring: [248, 249, 250],
    name_calls: [258, 263, 264, 316],
    old_name_calls: &[83, 84, 82],
};
const I386: Abi = Abi {
    arch: 0x4000_0003,
    ioctl: 54,
    clone: 120,
    unshare: 310,
    setns: 346,
    keyring: [286, 287, 288],
    name_calls: [296, 301, 302, 353],
    old_name_calls: &[39, 40, 38],
};
const ARM64: Abi = Abi {
    arch: 0xC000_00B7,
    ioctl: 29,
    clone: 220,
    unshare: 97,
    setns: 268,
    keyring: [217, 218, 219],
    name_calls: [34, 35, 38, 276],
    old_name_calls: &[],
};
const ARM: Abi = Abi {
    arch: 0x4000_0028,
    ioctl: 54,
    clone: 120,
    unshare: 337,
    setns: 375,
    keyring: [309, 310, 311],
    name_calls: [323, 328, 329, 382],
    old_name_calls: &[39, 40, 38],
};
const RISCV64: Abi = Abi { arch: 0xC000_00F3, ..ARM64 };

/// The ABIs that programs can use on this machine.
fn abis() -> Result<&'static [Abi], Error> {
    match std::env::consts::ARCH {
        "x86_64" | "x86" => Ok(&[X86_64, I386]),
        "aarch64" | "arm" if cfg!(target_endian = "little") => Ok(&[ARM64, ARM]),
        "riscv64" => Ok(&[RISCV64]),
        other => Err(Error::Confine(format!("there is no seccomp filter for the architecture {other}"))),
    }
}

/// The filter for this machine. A call through an ABI that it does not know kills the process. `denied` are the
/// namespaces that cannot be created.
pub(super) fn filter(denied: CloneFlags) -> Result<BpfProgram, Error> {
    let mut program = vec![load(ARCH)];
    program.extend(abis()?.iter().flat_map(|abi| when(BPF_JEQ, abi.arch, rules(abi, denied))));
    program.push(ret(libc::SECCOMP_RET_KILL_PROCESS));
    Ok(program)
}

/// The filter that stops each [`NameCall`] until its listener answers. The removal of a file is not stopped.
pub(crate) fn name_filter() -> Result<BpfProgram, Error> {
    let stop = || vec![ret(libc::SECCOMP_RET_USER_NOTIF)];
    let allow = || vec![ret(libc::SECCOMP_RET_ALLOW)];
    let mut program = vec![load(ARCH)];
    for abi in abis()? {
        let mut rules = vec![load(NUMBER)];
        for (number, call) in abi.name_calls() {
            let action = if call == NameCall::Unlinkat {
                [vec![load(THIRD_ARGUMENT)], when(BPF_JEQ, libc::AT_REMOVEDIR as u32, stop()), allow()].concat()
            } else {
                stop()
            };
            rules.extend(when(BPF_JEQ, number, action));
        }
        rules.extend(allow());
        program.extend(when(BPF_JEQ, abi.arch, rules));
    }
    program.extend(allow());
    Ok(program)
}

/// Identifies a call that [`name_filter`] has stopped.
pub(crate) fn name_call(arch: u32, number: u32) -> Option<NameCall> {
    let abi = abis().ok()?.iter().find(|abi| abi.arch == arch)?;
    abi.name_calls().find(|(known, _)| *known == number).map(|(_, call)| call)
}

fn rules(abi: &Abi, denied: CloneFlags) -> BpfProgram {
    let fail = |errno: i32| vec![ret(libc::SECCOMP_RET_ERRNO | errno as u32)];
    let allow = || vec![ret(libc::SECCOMP_RET_ALLOW)];
    let deny_if = |test, value| when(test, value, fail(libc::EPERM));
    let typing =
        [vec![load(SECOND_ARGUMENT)], deny_if(BPF_JEQ, TIOCSTI), deny_if(BPF_JEQ, TIOCLINUX), allow()].concat();
    let new_namespace = [vec![load(FIRST_ARGUMENT)], deny_if(BPF_JSET, denied.bits() as u32), allow()].concat();
    [
        vec![load(NUMBER)],
        when(BPF_JGE, X32_BIT, fail(libc::ENOSYS)),
        when(BPF_JEQ, abi.ioctl, typing),
        when(BPF_JEQ, abi.clone, new_namespace.clone()),
        when(BPF_JEQ, abi.unshare, new_namespace),
        // Its flags are in memory, which a filter cannot read. C libraries fall back to clone(2).
        when(BPF_JEQ, CLONE3, fail(libc::ENOSYS)),
        if denied.contains(CloneFlags::CLONE_NEWUSER) { deny_if(BPF_JEQ, abi.setns) } else { Vec::new() },
        abi.keyring.iter().flat_map(|number| deny_if(BPF_JEQ, *number)).collect(),
        allow(),
    ]
    .concat()
}

fn load(offset: u32) -> sock_filter {
    sock_filter { code: (BPF_LD | BPF_W | BPF_ABS) as u16, jt: 0, jf: 0, k: offset }
}

fn ret(action: u32) -> sock_filter {
    sock_filter { code: (BPF_RET | BPF_K) as u16, jt: 0, jf: 0, k: action }
}

/// Runs `body`, which must return and have under 256 instructions, if the loaded word passes `test` against `value`.
fn when(test: u32, value: u32, body: BpfProgram) -> BpfProgram {
    let jump = sock_filter { code: (BPF_JMP | test | BPF_K) as u16, jt: 0, jf: body.len() as u8, k: value };
    [vec![jump], body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_native_numbers_are_those_of_the_c_library() {
        let numbers = |abi: &Abi| ([abi.ioctl, abi.clone, abi.unshare, abi.setns], abi.keyring);
        let calls = [libc::SYS_ioctl, libc::SYS_clone, libc::SYS_unshare, libc::SYS_setns].map(|call| call as u32);
        let keyring = [libc::SYS_add_key, libc::SYS_request_key, libc::SYS_keyctl].map(|call| call as u32);
        assert!([X86_64, I386, ARM64, ARM].iter().any(|abi| numbers(abi) == (calls, keyring)));
        assert_eq!(
            [TIOCSTI, TIOCLINUX, CLONE3],
            [libc::TIOCSTI as u32, libc::TIOCLINUX as u32, libc::SYS_clone3 as u32]
        );
    }
}
