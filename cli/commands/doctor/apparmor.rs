//! The AppArmor profile that lets this program create user namespaces, wherever it is installed.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;

/// The path for which the package installs a profile.
const PACKAGED: &str = "/usr/bin/nexus-fuse";

pub(crate) struct Profile {
    /// Without links, as AppArmor matches it.
    program: PathBuf,
}

impl Profile {
    pub(super) fn of_this_program() -> std::io::Result<Profile> {
        Ok(Profile { program: std::env::current_exe()? })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        vec![
            "abi <abi/4.0>,".to_owned(),
            format!("profile {} \"{}\" flags=(unconfined) {{", self.name(), literal(&self.program)),
            "  userns,".to_owned(),
            "}".to_owned(),
        ]
    }

    /// The shell command that installs and loads it.
    pub(super) fn install_command(&self) -> String {
        let file = format!("/etc/apparmor.d/{}", self.name());
        let program = shell_word(&self.program);
        format!("{program} doctor --apparmor-profile | sudo tee {file} && sudo apparmor_parser -r {file}")
    }

    /// Each installation has its own name, since loading a profile replaces any other of that name.
    fn name(&self) -> String {
        if self.program == Path::new(PACKAGED) {
            return "nexus-fuse".to_owned();
        }
        let bytes = self.program.as_os_str().as_bytes().iter();
        let hash = bytes.fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(*byte)));
        format!("nexus-fuse-{hash:08x}")
    }
}

/// Whether AppArmor allows user namespaces only to the programs with such a profile.
pub(super) fn restricts_namespaces() -> bool {
    let setting = std::fs::read_to_string("/proc/sys/kernel/apparmor_restrict_unprivileged_userns");
    setting.is_ok_and(|value| value.trim() == "1")
}

/// The pattern that matches only this path.
fn literal(path: &Path) -> String {
    let mut pattern = String::new();
    for &byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._- ".contains(&byte) {
            pattern.push(byte.into());
        } else {
            pattern += &format!("\\{byte:03o}");
        }
    }
    pattern
}
