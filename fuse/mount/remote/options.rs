//! [`RemoteOptions`]: the `-o` list of a remote mount.

use std::path::PathBuf;
use std::time::Duration;

use nexus::config::input;
use nexus_errors::{CodedResult, error};
use nexus_kernel::fs::AtimePolicy;
use nexus_remote::Workspace;

use crate::mounting::options::{MountOptions, OptionError, REMOTE_OPTIONS, bad, needed, split};

/// The largest `server_timeout`, in seconds.
const MAX_TIMEOUT_SEC: u64 = 86_400;
const MIN_CACHE_BYTES: u64 = 1 << 20;

/// Parsed options of a remote mount.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RemoteOptions {
    /// `server=HOST:PORT`, repeatable.
    pub servers: Vec<String>,
    /// `token_file=PATH`.
    pub token_file: Option<PathBuf>,
    /// `tls_ca=PATH`.
    pub tls_ca: Option<PathBuf>,
    /// `server_timeout=SECONDS`: how long a call waits while no server is connected.
    pub timeout: Option<Duration>,
    /// `branch=NAME` or `snapshot=NAME`.
    pub workspace: Option<Workspace>,
    /// `delegate`.
    pub delegate: bool,
    /// `cache`, which the next two imply.
    pub has_cache: bool,
    /// `cache_dir=DIR`.
    pub cache_dir: Option<PathBuf>,
    /// `cache_size=SIZE`, in bytes.
    pub cache_bytes: Option<u64>,
    /// The options that every mount has.
    pub mount: MountOptions,
}

impl RemoteOptions {
    /// Whether `list` has an option that only a remote mount takes.
    pub fn are_in(list: &str) -> bool {
        split(list).iter().any(|option| REMOTE_OPTIONS.contains(&name_and_value(option).0))
    }

    /// Parses a list, and refuses the options that concern a volume. `sloppy` skips unknown options.
    pub fn parse(list: &str, sloppy: bool) -> CodedResult<RemoteOptions> {
        let mut options = RemoteOptions::default();
        for option in split(list) {
            match options.set(&option) {
                // The value could be a token, which no message may repeat.
                Err(OptionError::Unknown(_)) if name_and_value(&option).0 == "token" => {
                    return Err(error!(
                        InvalidInput,
                        "other users can see mount options, so give the token with token_file="
                    ));
                }
                Err(OptionError::Unknown(_)) if sloppy => {}
                result => result?,
            }
            if options.mount != applicable(&options.mount) {
                let name = name_and_value(&option).0;
                return Err(
                    error!(InvalidInput, "mount option '{name}' does not apply to a remote mount").hint("leave it out")
                );
            }
        }
        if matches!(options.workspace, Some(Workspace::Snapshot(_))) {
            options.mount.read_only = Some(true);
        }
        Ok(options)
    }

    fn set(&mut self, option: &str) -> Result<(), OptionError> {
        let (name, value) = name_and_value(option);
        let path = || input::path(needed(name, value)?.as_ref()).map_err(|why| bad(name, value, &why));
        match name {
            "server" => self.servers.extend(needed(name, value)?.split(',').map(str::to_owned)),
            "token_file" => self.token_file = Some(path()?),
            "tls_ca" => self.tls_ca = Some(path()?),
            "server_timeout" => {
                let seconds = input::seconds(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                if !(1..=MAX_TIMEOUT_SEC).contains(&seconds) {
                    return Err(bad(name, value, &format!("must be 1 to {MAX_TIMEOUT_SEC} seconds")));
                }
                self.timeout = Some(Duration::from_secs(seconds));
            }
            "branch" | "snapshot" if self.workspace.is_some() => {
                return Err(bad(name, value, "a mount has only one branch or snapshot"));
            }
            "branch" => self.workspace = Some(Workspace::Branch(needed(name, value)?.to_owned())),
            "snapshot" => self.workspace = Some(Workspace::Snapshot(needed(name, value)?.to_owned())),
            "delegate" | "cache" if value.is_some() => return Err(bad(name, value, "takes no value")),
            "delegate" => self.delegate = true,
            "cache" => {}
            "cache_dir" => self.cache_dir = Some(path()?).filter(|dir| dir.is_absolute()),
            "cache_size" => {
                let bytes = input::size(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                self.cache_bytes = Some(bytes).filter(|bytes| *bytes >= MIN_CACHE_BYTES);
            }
            _ => self.mount.set(option)?,
        }
        match name {
            // The daemon leaves its working directory.
            "cache_dir" if self.cache_dir.is_none() => return Err(bad(name, value, "must be an absolute path")),
            "cache_size" if self.cache_bytes.is_none() => return Err(bad(name, value, "must be at least 1M")),
            "cache" | "cache_dir" | "cache_size" => self.has_cache = true,
            _ => {}
        }
        Ok(())
    }
}

fn name_and_value(option: &str) -> (&str, Option<&str>) {
    option.split_once('=').map_or((input::clean(option), None), |(name, value)| (input::clean(name), Some(value)))
}

/// The options that a client can honour.
fn applicable(given: &MountOptions) -> MountOptions {
    MountOptions {
        root_only: given.root_only,
        atime: given.atime.filter(|atime| *atime != AtimePolicy::Strict),
        sync: given.sync.filter(|sync| !sync),
        dirsync: None,
        readdir32: false,
        supervised: false,
        subdir: given.subdir.clone(),
        max_read: given.max_read,
        transport: given.transport,
        nonempty: given.nonempty,
        remount: given.remount,
        nocreate: given.nocreate,
        ..given.within()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_fstab_line_is_parsed() {
        let list = r#"rw,_netdev,server=a:1,server="b:2,c:3",token_file=/t,tls_ca=/c,server_timeout=2m,subdir=x,uid=7"#;
        let expected = RemoteOptions {
            servers: ["a:1", "b:2", "c:3"].map(str::to_owned).into(),
            token_file: Some("/t".into()),
            tls_ca: Some("/c".into()),
            timeout: Some(Duration::from_secs(120)),
            mount: MountOptions::parse("rw,subdir=x,uid=7").unwrap(),
            ..RemoteOptions::default()
        };
        assert_eq!(RemoteOptions::parse(list, false), Ok(expected));
        assert!(RemoteOptions::are_in(list) && !RemoteOptions::are_in("ro,subdir=server"));
    }

    #[test]
    fn options_that_would_have_no_effect_are_refused() {
        for option in
            ["as=bob", "data=/d", "memory=1G", "listen=:1", "consistency=strict", "sync", "strictatime", "writeback"]
        {
            let error = RemoteOptions::parse(option, true).unwrap_err().to_string();
            assert!(error.contains("does not apply"), "{option}: {error}");
        }
        assert!(RemoteOptions::parse("server_timeout=0", false).unwrap_err().to_string().contains("1 to 86400"));
        assert!(RemoteOptions::parse("frob", false).is_err() && RemoteOptions::parse("frob", true).is_ok());
        assert!(!RemoteOptions::parse("token=secret", false).unwrap_err().to_string().contains("secret"));
    }

    #[test]
    fn a_workspace_and_its_cache_are_parsed() {
        let parse = |list| RemoteOptions::parse(list, false);
        let options = parse("branch=a,delegate,cache_size=2G").unwrap().to_connect().unwrap();
        assert_eq!(options.workspace, Some(Workspace::Branch("a".to_owned())));
        assert!(options.delegate && options.cache.unwrap().limit_bytes == 2 << 30);
        let options = parse("snapshot=a").unwrap().to_connect().unwrap();
        assert!(options.read_only && !options.delegate && options.cache.is_none());
        for bad in ["branch=a,snapshot=b", "branch=", "delegate=no", "cache=loose", "cache_dir=x", "cache_size=1K"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
