//! Decides what a command gets.

pub mod home;
pub mod paths;
pub mod warnings;
