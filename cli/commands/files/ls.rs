//! `nexus-fuse ls`: lists files without a mount.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::{DirEntry, Fs, Metadata};
use nexus_control::RawPath;
use nexus_kernel::Timestamp;
use nexus_kernel::util::text::printable;
use rustix::fs::FileType;
use serde_json::{Value, json};

use super::common::{Access, Failures, cannot, in_nexus};
use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::services::time;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse ls -l /project
  nexus-fuse --server hub:7421 --token-file bob.token ls -R --json

A single directory is listed by names, and anything else by paths. Names that start with a dot are
included. Times are in UTC.";

/// List files of a server or of the local daemon, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LsArgs {
    /// Files and directories, as paths from the root of the view
    #[arg(default_value = "/")]
    paths: Vec<PathBuf>,
    /// Show each file's mode, owner, size and modification time
    #[arg(short, long)]
    long: bool,
    /// List subdirectories too, without following symbolic links
    #[arg(short = 'R', long)]
    recursive: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    access: Access,
}

/// One file of the result.
struct Listed {
    path: PathBuf,
    /// The part of the path that is printed.
    label: PathBuf,
    metadata: Metadata,
    /// The target of a symbolic link, if it is printed.
    target: Option<PathBuf>,
}

struct Lister<'a> {
    fs: Fs,
    args: &'a LsArgs,
    found: Vec<Listed>,
    failures: Failures,
}

/// Runs the command.
pub(crate) fn ls(args: &LsArgs) -> CommandResult {
    let mut lister = Lister { fs: args.access.connect(true)?, args, found: Vec::new(), failures: Failures::default() };
    for path in args.paths.iter().map(|path| in_nexus(path)) {
        match lister.fs.symlink_metadata(path) {
            Ok(found) if found.is_dir() => lister.list(path),
            found => lister.add(path, path, found),
        }
    }
    let Lister { found, failures, .. } = lister;
    let lines = match args.long {
        true if !found.is_empty() => {
            table(["MODE", "UID", "GID", "SIZE", "MODIFIED", "NAME"], found.iter().map(Listed::row))
        }
        _ => found.iter().map(|file| printable(&file.label).to_string()).collect(),
    };
    let _ =
        args.format.print(&lines, &found.iter().filter(|_| args.format.json).map(Listed::json).collect::<Value>())?;
    failures.status()
}

impl Lister<'_> {
    /// The limit on the length of a path bounds the recursion.
    fn list(&mut self, dir: &Path) {
        let entries = self.fs.read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = self.failures.report(entries.map_err(cannot("list", dir))).unwrap_or_default();
        entries.sort_by_cached_key(DirEntry::file_name);
        for entry in entries {
            let (path, shows_paths) = (entry.path(), self.args.recursive || self.args.paths.len() > 1);
            self.add(&path, &if shows_paths { path.clone() } else { entry.file_name().into() }, entry.metadata());
            if self.args.recursive && entry.file_type().is_dir() {
                self.list(&path);
            }
        }
    }

    fn add(&mut self, path: &Path, label: &Path, metadata: io::Result<Metadata>) {
        let details = metadata.and_then(|found| {
            let has_target = found.is_symlink() && (self.args.long || self.args.format.json);
            Ok((found, has_target.then(|| self.fs.read_link(path)).transpose()?))
        });
        if let Some((metadata, target)) = self.failures.report(details.map_err(cannot("list", path))) {
            self.found.push(Listed { path: path.to_owned(), label: label.to_owned(), metadata, target });
        }
    }
}

impl Listed {
    fn row(&self) -> [String; 6] {
        let Listed { label, metadata, target, .. } = self;
        let target = target.as_ref().map(|target| format!(" -> {}", printable(target))).unwrap_or_default();
        [
            mode_text(metadata.mode()),
            metadata.uid().to_string(),
            metadata.gid().to_string(),
            metadata.len().to_string(),
            self.modified().map_or("?".to_owned(), time),
            format!("{}{target}", printable(label)),
        ]
    }

    fn json(&self) -> Value {
        let Listed { path, metadata, target, .. } = self;
        json!({
            "path": RawPath(path.clone()),
            "kind": kind(metadata.mode()).1,
            "size_bytes": metadata.len(),
            "mode": metadata.mode() & 0o7777,
            "uid": metadata.uid(),
            "gid": metadata.gid(),
            "modified": self.modified(),
            "target": target.clone().map(RawPath),
        })
    }

    /// In seconds since the Unix epoch.
    fn modified(&self) -> Option<i64> {
        self.metadata.modified().ok().map(|time| Timestamp::from(time).sec)
    }
}

/// A file's type as ls(1) shows it, and as JSON does.
fn kind(mode: u32) -> (char, &'static str) {
    match FileType::from_raw_mode(mode) {
        FileType::RegularFile => ('-', "file"),
        FileType::Directory => ('d', "directory"),
        FileType::Symlink => ('l', "symlink"),
        FileType::Fifo => ('p', "special"),
        FileType::Socket => ('s', "special"),
        FileType::CharacterDevice => ('c', "special"),
        FileType::BlockDevice => ('b', "special"),
        FileType::Unknown => ('?', "special"),
    }
}

/// A mode as ls(1) shows it, such as `drwxr-xr-t`.
fn mode_text(mode: u32) -> String {
    let mut text = String::from(kind(mode).0);
    for (shift, special_bit, special) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let letter = |bit: u32, set: char, unset: char| if mode >> shift & bit != 0 { set } else { unset };
        let (set, unset) = if mode & special_bit == 0 { ('x', '-') } else { (special, special.to_ascii_uppercase()) };
        text.extend([letter(4, 'r', '-'), letter(2, 'w', '-'), letter(1, set, unset)]);
    }
    text
}
