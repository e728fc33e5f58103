//! [`ShownNumbers`]: gives each file of a run an inode number of its own.
//!
//! A run shows one device, but its files may be on several: in subvolumes, in the layers of an overlay, in a branch, or in the
//! repository of a worktree. Their numbers repeat, and `cp`, `diff` and `tar` would take two such files for one. So the files of
//! each further device get a tag in the top bits. Git's index has only the low 32, and stays valid.

use crate::disk::FileNumber;

const TAG_SHIFT: u32 = 48;
/// Tags count down from here, since file systems that use these bits themselves count up. The one above is for held files.
const FIRST_TAG: u64 = 0x7FFE;

pub(crate) struct ShownNumbers {
    /// In the order in which they were met. The first is that of the top directory.
    devices: Vec<(u32, u32)>,
}

impl ShownNumbers {
    pub(super) fn new(top: FileNumber) -> ShownNumbers {
        ShownNumbers { devices: vec![top.device] }
    }

    pub(super) fn of(&mut self, file: FileNumber) -> u64 {
        let position = self.devices.iter().position(|device| *device == file.device).unwrap_or_else(|| {
            self.devices.push(file.device);
            self.devices.len() - 1
        });
        match position {
            0 => file.inode,
            further => file.inode ^ FIRST_TAG.wrapping_sub(further as u64 - 1) << TAG_SHIFT,
        }
    }
}
