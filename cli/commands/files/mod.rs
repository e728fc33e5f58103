//! `ls`, `cat`, `cp`, `rm`, `export` and `import`: the files of a server or of the local daemon, without a mount.

mod cat;
mod common;
mod cp;
mod export;
mod import;
mod ls;
mod rm;
mod session;
mod side;
mod target;

pub(crate) use cat::{CatArgs, cat};
pub(crate) use cp::{CpArgs, cp};
pub(crate) use export::{ExportArgs, export};
pub(crate) use import::{ImportArgs, import};
pub(crate) use ls::{LsArgs, ls};
pub(crate) use rm::{RmArgs, rm};
