//! Messages on standard error. Names in them may come from other people, and are escaped.

use nexus_kernel::util::text::printable;
pub use nexus_server::runs::shell_word;

/// The name of the program.
pub const PROGRAM: &str = "nexus-fuse";

/// Prints an error or a notice on standard error.
pub fn warn(message: &str) {
    eprintln!("{PROGRAM}: {}", printable(message));
}
