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

pub use cat::{CatArgs, cat};
pub use cp::{CpArgs, cp};
pub use export::{ExportArgs, export};
pub use import::{ImportArgs, import};
pub use ls::{LsArgs, ls};
pub use rm::{RmArgs, rm};
