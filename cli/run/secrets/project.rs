//! [`ProjectFiles`]: reads a project's remotes and dotenv files before its command starts, with the user's rights.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nexus::Fs;
use nexus_client::notice::shell_word;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::confine::secrets::HostEnvironment;
use nexus_services::secrets::dotenv::{self, Assignment};
use rustix::fs::MemfdFlags;

use super::forges::{GitRemote, RemoteUrl};
use crate::rules::secrets::{SecretArgs, SecretFlag};

pub(crate) struct ProjectFiles {
    pub dir: PathBuf,
    /// `None` for the files of this machine.
    pub server: Option<ServerFiles>,
    pub environment: HostEnvironment,
}

pub(crate) struct ServerFiles {
    pub fs: Fs,
    /// The path that stands for their root.
    pub top: PathBuf,
}

impl ServerFiles {
    fn inner(&self, path: &Path) -> io::Result<PathBuf> {
        let outside = |_| io::Error::other(format!("the server's files are in {}", printable(&self.top)));
        Ok(Path::new("/").join(path.strip_prefix(&self.top).map_err(outside)?))
    }
}

pub(crate) struct DotenvFile {
    /// Canonical.
    pub path: PathBuf,
    /// With their real values.
    pub assignments: Vec<Assignment>,
    pub warnings: Vec<String>,
}

impl ProjectFiles {
    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file: Box<dyn Read> = match &self.server {
            Some(server) => Box::new(nexus::File::open(&server.fs, server.inner(path)?)?),
            None if path.metadata()?.is_file() => Box::new(File::open(path)?),
            None => return Err(io::Error::other("it is not a regular file")),
        };
        let mut content = Vec::new();
        file.take(dotenv::MAX_BYTES + 1).read_to_end(&mut content)?;
        Ok(content)
    }

    fn git(&self, dir: &Path) -> Command {
        let mut command = self.environment.command("git");
        // A repository's settings can make `ls-files` start a program: as fsmonitor, or to fetch a missing tree.
        command.env("GIT_ALLOW_PROTOCOL", "").env("GIT_NO_LAZY_FETCH", "1");
        command.args(["-c", "core.fsmonitor=", "-c", "safe.directory=*", "--literal-pathspecs", "-C"]).arg(dir);
        command
    }

    /// Runs git in the repository around a path of this machine. The output is empty without one, or without git.
    pub(crate) fn read_repository(&self, path: &Path, arguments: &[&OsStr]) -> CodedResult<Vec<u8>> {
        // Git's own search skips a damaged repository, so an earlier command could make its remotes and index disappear.
        let has_repository = |dir: &&Path| dir.join(".git/config").exists() || dir.join(".git").is_file();
        let Some(top) = path.ancestors().find(has_repository) else { return Ok(Vec::new()) };
        match self.git(top).args(["--git-dir=.git", "--work-tree=."]).args(arguments).output() {
            Ok(output) if output.status.success() => Ok(output.stdout),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            _ => Err(error!(InvalidState, "git cannot read the repository in {}", printable(top))
                .hint("repair it first, since its remotes and index decide how secrets are protected")),
        }
    }

    pub(super) fn remotes(&self) -> CodedResult<Vec<GitRemote>> {
        if self.server.is_none() {
            self.read_repository(&self.dir, &["config", "--local", "--list"].map(OsStr::new))?;
        }
        let mut git = self.git(if self.server.is_some() { Path::new("/") } else { &self.dir });
        git.arg("config");
        if self.server.is_some() {
            let config = self.dir.ancestors().find_map(|dir| self.read(&dir.join(".git/config")).ok());
            let mut input =
                File::from(rustix::fs::memfd_create("config", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
            input.write_all(&config.unwrap_or_default())?;
            input.rewind()?;
            git.args(["--no-includes", "--file", "-"]).stdin(input);
        }
        let output = match git.args(["--null", "--get-regexp", r"^remote\..*\.(push)?url$"]).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            output => output.context("cannot run git")?,
        };
        // 1 means that there is none.
        if !matches!(output.status.code(), Some(0 | 1)) {
            return Err(error!(
                CommandFailed,
                "cannot tell which hosts are forges: `git config --list` fails in the project"
            ));
        }
        let mut remotes = Vec::new();
        for setting in String::from_utf8_lossy(&output.stdout).split('\0') {
            if let Some((key, url)) = setting.split_once('\n')
                && let Some((name, kind)) = key.strip_prefix("remote.").and_then(|rest| rest.rsplit_once('.'))
            {
                remotes.push(GitRemote {
                    name: name.to_owned(),
                    is_for_push: kind == "pushurl",
                    url: RemoteUrl::parse(url),
                });
            }
        }
        Ok(remotes)
    }

    /// Fails if hiding a file of this machine by its canonical path would leave its content readable.
    pub(crate) fn check_can_hide(&self, path: &Path) -> CodedResult<()> {
        if path.metadata()?.nlink() > 1 {
            return Err(error!(InvalidInput, "it has another hard link").hint("replace it with a copy"));
        }
        if !self.read_repository(path, &["ls-files".as_ref(), path.as_ref()])?.is_empty() {
            return Err(error!(
                InvalidInput,
                "git tracks it, so the command could read it there or commit its stand-ins"
            )
            .hint(format!("run `git rm --cached {}`, and replace any key that was committed", shell_word(path))));
        }
        Ok(())
    }

    /// Reads the files of `--mask`.
    pub(super) fn dotenv_files(&self, args: &SecretArgs, flags: &[SecretFlag]) -> CodedResult<Vec<DotenvFile>> {
        let secrets: Vec<_> = flags.iter().map(|flag| flag.name.clone()).collect();
        let mut files = Vec::new();
        for typed in &args.mask {
            files.push(
                self.dotenv_file(typed, &args.unmask, &secrets)
                    .with_context(|| format!("cannot mask {}", printable(typed)))?,
            );
        }
        if let Some(flag) = flags.iter().find(|flag| dotenv::is_unmasked(&flag.name, &args.unmask)) {
            return Err(error!(InvalidInput, "--unmask would show the value of the secret {}", flag.name));
        }
        Ok(files)
    }

    fn dotenv_file(&self, typed: &Path, unmasked: &[String], secrets: &[String]) -> CodedResult<DotenvFile> {
        // An earlier command may have made a link, and so would choose the file.
        let link = || error!(InvalidInput, "it is reached through a link").hint("name the file itself");
        let path = if let Some(server) = &self.server {
            let path: PathBuf = self.dir.join(typed).components().collect();
            let inner = server.inner(&path)?;
            if server.fs.canonicalize(&inner)? != inner {
                return Err(link());
            }
            path
        } else {
            let found = nexus_sandbox::resolve(typed)?;
            if found.links.iter().any(|(place, _)| place.starts_with(&self.dir)) {
                return Err(link());
            }
            found.path
        };
        let parsed = dotenv::parse(&self.read(&path)?).map_err(|problem| error!(InvalidInput, "{problem}"))?;
        if self.server.is_none() {
            self.check_can_hide(&path)?;
        }
        let warnings = parsed.warnings(unmasked, secrets);
        let warnings = warnings.iter().map(|text| format!("--mask {}: {text}", printable(typed))).collect();
        Ok(DotenvFile { path, assignments: parsed.assignments, warnings })
    }
}
