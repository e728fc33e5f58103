//! Whether zones and attached buckets can be mounted inside a mount.

use std::path::Path;

use crate::mount::MountOptions;

/// Why nothing can be mounted inside the mount at `root`, and how to fix that. fusermount3 runs as root, and the
/// kernel keeps even root out of a user's mount that lacks `allow_other`.
pub fn nesting_obstacle(root: &Path, options: &MountOptions) -> Option<String> {
    let is_possible = rustix::process::geteuid().is_root() || options.lets_others_in(false);
    (!is_possible).then(|| {
        format!(
            "zones and attached buckets are mounts inside {}, which an ordinary user can only make with allow_other: \
             unmount it, and mount it again with `-o allow_other` (this needs the line `user_allow_other` in \
             /etc/fuse.conf), or as root",
            root.display()
        )
    })
}
