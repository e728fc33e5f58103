//! Full disks and fallocate reservations.

mod full;
mod overwrite;
mod reservations;
