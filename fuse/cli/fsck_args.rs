//! The command line of `fsck`.

use std::path::PathBuf;

use clap::Args;

/// What follows the options of `fsck --help`.
pub const FSCK_HELP: &str = "\
Examples:
  nexus-fuse fsck                        the default volume
  nexus-fuse fsck --deep /srv/photos     a data folder, reading all content, too
  nexus-fuse fsck /mnt/nexus             a mounted volume, through its daemon
  nexus-fuse fsck --repair --dry-run /srv/photos     only tell what a repair would do
  nexus-fuse fsck --repair /srv/photos               repair what can be repaired

Prints a line for each damage. Exits with 0 if all is well, 1 if there is damage, 2 if the volume
could not be checked. Changes nothing without --repair.

A repair needs the volume unmounted and its stores reachable. It first copies the metastore to
meta/root.redb.before-repair-TIME in the data folder, and logs what it does in repair.log there.
To undo the repair, put the copy back before the next mount. No content is deleted: files without
a name go to /lost+found. If part of a file's content is gone, the rest stays, reading the missing
part gives EIO, and the file is listed. If you can still bring the missing content back, do that
first. If the metastore itself is damaged, it is put together again from its second copy in the data
folder and the log. Exits with 1 if a file has lost bytes.";

/// Arguments of `fsck`.
#[derive(Args, Debug, Clone)]
pub struct FsckArgs {
    /// A data folder, a mount point or a volume's name [default: the default
    /// volume, else the mount around the current directory, else the only mount]
    pub target: Option<PathBuf>,
    /// The volume: a mount point, a data folder or a name
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
    /// Read all content, too, and compare it with its checksums
    #[arg(long)]
    pub deep: bool,
    /// Repair what can be repaired; the volume must not be mounted
    #[arg(long)]
    pub repair: bool,
    /// With --repair: only tell what would be done
    #[arg(short = 'n', long, requires = "repair")]
    pub dry_run: bool,
    /// Configuration file to read instead of the usual one
    #[arg(long, value_name = "FILE", value_parser = super::args::typed_path())]
    pub config: Option<PathBuf>,
}
