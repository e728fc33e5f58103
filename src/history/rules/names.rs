//! Which names a branch or snapshot may have.

use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;

/// A name is also that of a file, as in `.snapshots`.
const MAX_NAME_BYTES: usize = 255;

/// Fails unless `name` is valid.
pub fn check(name: &str) -> CodedResult<()> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        Err(error!(InvalidInput, "a name must have 1 to 255 bytes"))
    } else if name.contains('/') || printable(name).to_string() != name {
        Err(error!(InvalidInput, "a name cannot contain a slash or control characters"))
    } else if name == "." || name == ".." || name.starts_with('-') {
        Err(error!(InvalidInput, "a name cannot be . or .., or start with a hyphen"))
    } else {
        Ok(())
    }
}
