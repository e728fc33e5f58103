//! The seccomp filter. It denies typing into the terminal, the kernel keyring (which has no namespace), and new user
//! namespaces (in which a process would have capabilities again).
//!
//! The program is assembled here because seccompiler's filters cover one ABI, and kill 32-bit programs.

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
}

const X86_64: Abi = Abi { arch: 0xC000_003E, ioctl: 16, clone: 56, unshare: 272, setns: 308, keyring: [248, 249, 250] };
const I386: Abi = Abi { arch: 0x4000_0003, ioctl: 54, clone: 120, unshare: 310, setns: 346, keyring: [286, 287, 288] };
const ARM64: Abi = Abi { arch: 0xC000_00B7, ioctl: 29, clone: 220, unshare: 97, setns: 268, keyring: [217, 218, 219] };
const ARM: Abi = Abi { arch: 0x4000_0028, ioctl: 54, clone: 120, unshare: 337, setns: 375, keyring: [309, 310, 311] };
const RISCV64: Abi = Abi { arch: 0xC000_00F3, ..ARM64 };

/// The filter for this machine. A call through an ABI that it does not know kills the process. `denied` are the
/// namespaces that cannot be created.
pub fn filter(denied: CloneFlags) -> Result<BpfProgram, Error> {
    let abis: &[Abi] = match std::env::consts::ARCH {
        "x86_64" | "x86" => &[X86_64, I386],
        "aarch64" | "arm" if cfg!(target_endian = "little") => &[ARM64, ARM],
        "riscv64" => &[RISCV64],
        other => return Err(Error::Confine(format!("there is no seccomp filter for the architecture {other}"))),
    };
    let mut program = vec![load(ARCH)];
    program.extend(abis.iter().flat_map(|abi| when(BPF_JEQ, abi.arch, rules(abi, denied))));
    program.push(ret(libc::SECCOMP_RET_KILL_PROCESS));
    Ok(program)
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
