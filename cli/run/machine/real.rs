//! The machine that this process runs on.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nexus::config::input;
use nexus_client::find;
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_mount::mounting::table;
use nexus_sandbox::Resolved;
use rustix::fs::{Access, FileType};

use super::{Entry, GitSetting, Host, Machine, Stat};

impl Machine {
    pub(crate) fn of_process() -> Machine {
        Machine {
            host: Box::new(RealHost),
            env: std::env::vars_os().collect(),
            current_dir: std::env::current_dir().ok(),
            home: std::env::home_dir(),
            program: std::env::current_exe().ok(),
            is_root: rustix::process::geteuid().is_root(),
            has_landlock: nexus_sandbox::has_landlock(),
            mount_points: table::mounts().unwrap_or_default().into_iter().map(|entry| entry.target).collect(),
            planned_dirs: Vec::new(),
        }
    }
}

struct RealHost;

impl Host for RealHost {
    fn resolve(&self, path: &Path) -> io::Result<Resolved> {
        nexus_sandbox::resolve(path)
    }

    fn stat(&self, path: &Path) -> Option<Stat> {
        let metadata = path.metadata().ok()?;
        Some(Stat {
            kind: FileType::from_raw_mode(metadata.mode()),
            uid: metadata.uid(),
            mode: metadata.mode(),
            device: metadata.dev(),
            size_bytes: metadata.len(),
        })
    }

    fn read(&self, path: &Path) -> Option<Vec<u8>> {
        std::fs::read(path).ok()
    }

    fn list(&self, dir: &Path, max: usize) -> Vec<Entry> {
        let Ok(listing) = dir.read_dir() else { return Vec::new() };
        let mut entries = Vec::new();
        for entry in listing.flatten().take(max) {
            let kind = match entry.file_type() {
                Ok(kind) if kind.is_dir() => FileType::Directory,
                Ok(kind) if kind.is_file() => FileType::RegularFile,
                Ok(kind) if kind.is_symlink() => FileType::Symlink,
                Ok(kind) if kind.is_socket() => FileType::Socket,
                Ok(kind) if kind.is_fifo() => FileType::Fifo,
                _ => FileType::Unknown,
            };
            entries.push(Entry { path: entry.path(), kind });
        }
        entries
    }

    fn may_write(&self, path: &Path) -> bool {
        rustix::fs::access(path, Access::WRITE_OK).is_ok()
    }

    fn expand(&self, typed: &Path) -> CodedResult<PathBuf> {
        input::path(typed).or_code(ErrorCode::InvalidInput)
    }

    fn is_in_volume(&self, path: &Path) -> bool {
        find::around(path).is_some()
    }

    fn ignores_case(&self, dir: &Path) -> bool {
        nexus_hostfs::HostTraits::ignores_case(dir)
    }

    fn sockets(&self) -> Vec<PathBuf> {
        nexus_sandbox::host_sockets()
    }

    fn git_paths(&self) -> Vec<PathBuf> {
        nexus_services::user_git_paths()
    }

    fn git_settings(&self, git: &Path, dir: &Path) -> Option<Vec<GitSetting>> {
        let mut command = Command::new(git);
        command.args(["config", "--list", "--includes", "--null", "--show-scope", "--show-origin"]);
        let output = command.current_dir(dir).stdin(Stdio::null()).output().ok()?;
        let mut settings = Vec::new();
        let text = String::from_utf8_lossy(&output.stdout);
        let fields: Vec<_> = text.split('\0').collect();
        for [scope, origin, setting] in fields.as_chunks().0 {
            let (key, value) = setting.split_once('\n').unwrap_or((setting, "true"));
            let file = origin.trim_start_matches("file:").into();
            settings.push(GitSetting { is_global: *scope == "global", file, key: key.into(), value: value.into() });
        }
        output.status.success().then_some(settings)
    }
}
