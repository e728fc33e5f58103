//! The default profile: what a command gets of the caller's environment and home directory.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::Uid;

use crate::{FileCopy, Sandbox};

/// The variables that pass, besides `LC_*`.
const VARIABLES: [&str; 18] = [
    "PATH",
    "USER",
    "LOGNAME",
    "SHELL",
    "TERM",
    "COLORTERM",
    "NO_COLOR",
    "LANG",
    "LANGUAGE",
    "TZ",
    "CARGO_HOME",
    "RUSTUP_HOME",
    "RUSTUP_TOOLCHAIN",
    "PYENV_ROOT",
    "PYENV_VERSION",
    "NVM_DIR",
    "JAVA_HOME",
    "GOROOT",
];
/// Files that the system needs, and that may be links into /run.
const SYSTEM_FILES: [&str; 4] = ["/etc/resolv.conf", "/etc/hosts", "/etc/localtime", "/run/current-system"];
/// Root's command owns these, and so needs no capability to read them.
const SYSTEM_SECRETS: [&str; 8] = [
    "/etc/shadow",
    "/etc/shadow-",
    "/etc/gshadow",
    "/etc/gshadow-",
    "/etc/ssh/ssh_host_ecdsa_key",
    "/etc/ssh/ssh_host_ed25519_key",
    "/etc/ssh/ssh_host_rsa_key",
    "/etc/ssl/private",
];

/// A toolchain that users install in their home directory.
struct Toolchain {
    /// The variable that names its directory.
    variable: &'static str,
    /// Its directory otherwise, in the home directory.
    dir: &'static str,
    /// What is shown of it. Listing parts keeps credentials out even if they are saved while the command runs.
    parts: &'static [&'static str],
    /// Settings, which are shown unless they seem to hold a secret.
    settings: &'static [&'static str],
    /// What is hidden even if the whole directory is shown.
    credentials: &'static [&'static str],
}

const TOOLCHAINS: [Toolchain; 4] = [
    Toolchain {
        variable: "CARGO_HOME",
        dir: ".cargo",
        parts: &["bin", "env", "registry", "git"],
        settings: &["config.toml", "config"],
        credentials: &["credentials.toml", "credentials"],
    },
    Toolchain { variable: "RUSTUP_HOME", dir: ".rustup", parts: &[""], settings: &[], credentials: &[] },
    Toolchain { variable: "PYENV_ROOT", dir: ".pyenv", parts: &[""], settings: &[], credentials: &[] },
    Toolchain { variable: "NVM_DIR", dir: ".nvm", parts: &[""], settings: &[], credentials: &[".npmrc"] },
];

/// The default profile for a caller with the environment `env`.
pub(crate) fn profile(env: &BTreeMap<OsString, OsString>) -> Sandbox {
    let passes = |name: &OsStr| name.to_str().is_some_and(|name| VARIABLES.contains(&name) || name.starts_with("LC_"));
    let dir_in = |name: &str| env.get(OsStr::new(name)).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let mut sandbox = Sandbox {
        env: env.clone().into_iter().filter(|(name, _)| passes(name)).collect(),
        homes: dir_in("HOME")
            .into_iter()
            .chain(account_home(Uid::effective()))
            .filter(|dir| can_be_replaced(dir))
            .collect(),
        read_if_present: SYSTEM_FILES.map(PathBuf::from).into(),
        hide: SYSTEM_SECRETS.map(PathBuf::from).into(),
        copies: if Uid::effective().is_root() { Vec::new() } else { ssh_settings() },
        ..Sandbox::default()
    };
    let home = sandbox.homes.first().cloned();
    sandbox.env.insert("HOME".into(), home.clone().unwrap_or_else(|| "/tmp".into()).into());
    for toolchain in TOOLCHAINS {
        let Some(dir) = dir_in(toolchain.variable).or_else(|| Some(home.as_ref()?.join(toolchain.dir))) else {
            continue;
        };
        let paths = |names: &'static [&str]| names.iter().map(|name| dir.join(name));
        let has_secret = |file: &PathBuf| std::fs::read_to_string(file).is_ok_and(|text| seems_secret(&text));
        let (secret, harmless): (Vec<_>, Vec<_>) = paths(toolchain.settings).partition(has_secret);
        sandbox.read_if_present.extend(paths(toolchain.parts).chain(harmless));
        sandbox.hide.extend(paths(toolchain.credentials).chain(secret));
    }
    sandbox
}

/// Copies of the files that ssh includes. It refuses the originals, since root's files are nobody's in a user namespace.
fn ssh_settings() -> Vec<FileCopy> {
    let paths = std::fs::read_dir("/etc/ssh/ssh_config.d").into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter_map(|path| Some(FileCopy { content: std::fs::read(&path).ok()?, path })).collect()
}

/// Takes what is the caller's own out of the default profile.
pub(crate) fn switch_user(sandbox: &mut Sandbox, uid: u32) {
    let is_general = |name: &str| ["PATH", "LANG", "LANGUAGE", "TZ"].contains(&name) || name.starts_with("LC_");
    sandbox.env.retain(|name, _| name.to_str().is_some_and(is_general));
    sandbox.env.insert("HOME".into(), "/tmp".into());
    if let Ok(Some(account)) = nix::unistd::User::from_uid(uid.into()) {
        sandbox.env.extend(["USER", "LOGNAME"].map(|name| (name.into(), account.name.clone().into())));
    }
    sandbox.homes.extend(account_home(uid.into()).filter(|dir| can_be_replaced(dir)));
    // Root would follow the links in the user's toolchains, to places that the user cannot reach.
    sandbox.read_if_present = SYSTEM_FILES.map(PathBuf::from).into();
}

/// The home directory in the user database. That of a system account may be a shared directory, such as /bin.
fn account_home(uid: Uid) -> Option<PathBuf> {
    let dir = nix::unistd::User::from_uid(uid).ok()??.dir;
    dir.metadata().is_ok_and(|metadata| metadata.uid() == uid.as_raw()).then_some(dir)
}

fn can_be_replaced(home: &Path) -> bool {
    home.canonicalize().is_ok_and(|home| home.is_dir() && home.parent().is_some())
}

/// Whether a settings file sets a token or password, or has a URL with a password in it.
fn seems_secret(text: &str) -> bool {
    let settings = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    settings.map(str::to_ascii_lowercase).any(|line| {
        let keys = line.rsplit_once('=').map_or("", |(keys, _)| keys);
        let has_password = |word: &str| word.split_once('@').is_some_and(|(user, _)| user.contains(':'));
        ["token", "secret", "password"].iter().any(|word| keys.contains(word)) || line.split('/').any(has_password)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile_of(env: &[(&str, &str)]) -> Sandbox {
        profile(&env.iter().map(|(name, value)| (name.into(), value.into())).collect())
    }

    #[test]
    fn only_listed_variables_pass() {
        let env = profile_of(&[("PATH", "/bin"), ("LC_TIME", "C"), ("API_KEY", "1"), ("LD_PRELOAD", "x.so")]).env;
        assert_eq!(env.keys().collect::<Vec<_>>(), ["HOME", "LC_TIME", "PATH"]);
    }

    #[test]
    fn the_root_directory_is_never_a_home() {
        let sandbox = profile_of(&[("HOME", "/")]);
        assert!(!sandbox.homes.contains(&"/".into()) && sandbox.env[OsStr::new("HOME")] != "/");
    }

    #[test]
    fn settings_are_shown_unless_they_hold_a_secret() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join(".cargo/config.toml");
        std::fs::create_dir(home.path().join(".cargo")).unwrap();
        for (text, is_secret) in [
            ("# token = \"x\"\nindex = \"ssh://git@example.com/index\"\nprovider = \"cargo:token\"", false),
            ("[registry]\ntoken = \"abc\"", true),
            ("registries.own = { index = \"x\", token = \"abc\" }", true),
            ("proxy = \"http://me:abc@example.com:3128\"", true),
        ] {
            std::fs::write(&config, text).unwrap();
            let sandbox = profile_of(&[("HOME", home.path().to_str().unwrap())]);
            assert_eq!(sandbox.hide.contains(&config), is_secret, "{text}");
            assert_eq!(sandbox.read_if_present.contains(&config), !is_secret, "{text}");
        }
    }
}
