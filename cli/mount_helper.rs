//! Parses the arguments that mount(8) and umount(8) pass to their helpers:
//! `mount.fuse.nexus NAME DIR [-sfnv] [-o OPTIONS] [-t TYPE] [-N NAMESPACE]` and
//! `umount.fuse.nexus DIR [-flnrv] [-t TYPE] [-N NAMESPACE]`.

use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedError, CodedResult, error};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The arguments of the mount helper.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountCall {
    /// Volume, by name or path.
    pub name: PathBuf,
    /// Mount point.
    pub target: PathBuf,
    /// Options, comma-separated.
    pub options: String,
    /// Validate the options, but do not mount (`mount --fake`).
    pub fake: bool,
    /// Ignore options that are not known (`mount -s`).
    pub sloppy: bool,
    /// Print the result.
    pub verbose: bool,
    /// The mount namespace to work in (`-N`): a process id, or a namespace file.
    pub namespace: Option<PathBuf>,
}

/// The arguments of the umount helper.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct UmountCall {
    /// Mount point.
    pub target: PathBuf,
    /// Detach now.
    pub lazy: bool,
    /// If it can't be unmounted, abort its connection.
    pub force: bool,
    /// If it can't be unmounted, make it read-only.
    pub read_only: bool,
    /// The mount namespace to work in (`-N`): a process id, or a namespace file.
    pub namespace: Option<PathBuf>,
}

/// The positional arguments and flags of a helper's command line.
struct Parsed {
    words: Vec<OsString>,
    flags: Vec<char>,
    options: Vec<String>,
    namespace: Option<PathBuf>,
}

impl MountCall {
    /// Parses the arguments after the program's name.
    pub(crate) fn parse(args: impl Iterator<Item = OsString>) -> CodedResult<MountCall> {
        const USAGE: &str = "usage: mount.fuse.nexus NAME DIR [-sfnv] [-o OPTIONS]";
        let parsed = parse(args, "sfnvr", "otN").map_err(|error| error.reword(|error| format!("{error}; {USAGE}")))?;
        let [name, target] = <[OsString; 2]>::try_from(parsed.words).map_err(|_| error!(InvalidInput, "{USAGE}"))?;
        let flag = |letter| parsed.flags.contains(&letter);
        let mut options = parsed.options;
        if flag('r') {
            options.push("ro".to_owned());
        }
        Ok(MountCall {
            name: name.into(),
            target: target.into(),
            options: options.join(","),
            fake: flag('f'),
            sloppy: flag('s'),
            verbose: flag('v'),
            namespace: parsed.namespace,
        })
    }
}

impl UmountCall {
    /// Parses the arguments after the program's name.
    pub(crate) fn parse(args: impl Iterator<Item = OsString>) -> CodedResult<UmountCall> {
        const USAGE: &str = "usage: umount.fuse.nexus DIR [-flnrv]";
        let parsed = parse(args, "flnrv", "tN").map_err(|error| error.reword(|error| format!("{error}; {USAGE}")))?;
        let [target] = <[OsString; 1]>::try_from(parsed.words).map_err(|_| error!(InvalidInput, "{USAGE}"))?;
        let flag = |letter| parsed.flags.contains(&letter);
        Ok(UmountCall {
            target: target.into(),
            lazy: flag('l'),
            force: flag('f'),
            read_only: flag('r'),
            namespace: parsed.namespace,
        })
    }
}

/// Moves this process, which must have one thread, into a mount namespace. Later paths resolve in that namespace.
pub(crate) fn enter_namespace(namespace: &Path) -> CodedResult<()> {
    let file = match namespace.to_str().and_then(|text| text.parse::<u32>().ok()) {
        Some(pid) => PathBuf::from(format!("/proc/{pid}/ns/mnt")),
        None => namespace.to_owned(),
    };
    let failed = |error: std::io::Error| {
        CodedError::from(error).context(format!("cannot enter the mount namespace {}", file.display()))
    };
    let directory = std::env::current_dir();
    let handle = std::fs::File::open(&file).map_err(failed)?;
    move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Mount)).map_err(|errno| failed(errno.into()))?;
    // setns(2) changes to the root directory, which is the fallback if this one does not exist there.
    let _ = directory.and_then(std::env::set_current_dir);
    Ok(())
}

/// Separates positional arguments from flags. The letters in `plain` take no value and can be combined. Those in
/// `valued` take the rest of their argument or the next one; only the values of `-o` and `-N` are kept.
fn parse(args: impl Iterator<Item = OsString>, plain: &str, valued: &str) -> CodedResult<Parsed> {
    let mut args = args;
    let mut parsed = Parsed { words: Vec::new(), flags: Vec::new(), options: Vec::new(), namespace: None };
    let mut only_words = false;
    while let Some(arg) = args.next() {
        let text = arg.to_str().filter(|text| !only_words && text.len() > 1 && text.starts_with('-'));
        let Some(letters) = text.map(|text| text.trim_start_matches('-')) else {
            parsed.words.push(arg);
            continue;
        };
        if arg == OsStr::new("--") {
            only_words = true;
            continue;
        }
        let mut rest = letters.chars();
        while let Some(letter) = rest.next() {
            if plain.contains(letter) {
                parsed.flags.push(letter);
            } else if valued.contains(letter) {
                let value = match rest.as_str() {
                    "" => args.next().ok_or_else(|| error!(InvalidInput, "-{letter} needs a value"))?,
                    attached => attached.into(),
                };
                if letter == 'o' {
                    parsed
                        .options
                        .push(value.into_string().map_err(|_| error!(InvalidInput, "options must be UTF-8"))?);
                } else if letter == 'N' {
                    parsed.namespace = Some(value.into());
                }
                break;
            } else {
                return Err(error!(InvalidInput, "unknown flag -{letter}"));
            }
        }
    }
    Ok(parsed)
}

pub(crate) fn is_in_other_namespace(pid: u32) -> bool {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    namespace(&pid.to_string()).is_some_and(|theirs| Some(theirs) != namespace("self"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> impl Iterator<Item = OsString> {
        line.split(' ').map(OsString::from).collect::<Vec<_>>().into_iter()
    }

    #[test]
    fn parses_the_calls_of_mount_8() {
        let call = MountCall {
            name: "photos".into(),
            target: "/mnt/photos".into(),
            options: "rw,noatime".to_owned(),
            fake: false,
            sloppy: false,
            verbose: false,
            namespace: None,
        };
        for line in [
            "photos /mnt/photos -o rw,noatime",
            "photos /mnt/photos -o rw -o noatime -t fuse.nexus",
            "photos /mnt/photos -n -orw,noatime",
            "-o rw,noatime -- photos /mnt/photos",
        ] {
            assert_eq!(MountCall::parse(words(line)).unwrap(), call, "{line}");
        }
        assert_eq!(MountCall::parse(words("a b -N /proc/1/ns/mnt")).unwrap().namespace, Some("/proc/1/ns/mnt".into()));
        let all = MountCall::parse(words("a b -sfnv -r")).unwrap();
        assert!(all.fake && all.sloppy && all.verbose);
        assert_eq!(all.options, "ro");
        for line in ["photos", "a b c", "a b -x", "a b -o", ""] {
            let error = MountCall::parse(words(line)).unwrap_err().to_string();
            assert!(error.contains("usage: mount.fuse.nexus NAME DIR"), "{line}: {error}");
        }
    }

    #[test]
    fn parses_the_calls_of_umount_8() {
        let call = UmountCall::parse(words("/mnt/photos -lnr -t fuse.nexus")).unwrap();
        assert_eq!(
            call,
            UmountCall { target: "/mnt/photos".into(), lazy: true, force: false, read_only: true, namespace: None }
        );
        assert!(UmountCall::parse(words("a b")).unwrap_err().to_string().contains("usage"));
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config { cases: 256, failure_persistence: None, ..Default::default() })]

        #[test]
        fn arbitrary_arguments_never_panic(line in "[-oNtsflré ]{0,20}") {
            let _ = (MountCall::parse(words(&line)), UmountCall::parse(words(&line)));
        }
    }
}
