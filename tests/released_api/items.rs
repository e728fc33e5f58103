//! Compiles one use of each public item of the release: a call of each function with its argument and result types,
//! each variant and field, the traits that each type implements, and an implementation of each trait that has only
//! the methods that were required then. Structs that callers pass in and that have no `Default` are built with a literal.
#![allow(dead_code, unused_imports, deprecated, clippy::all, reason = "only has to compile, and is never edited")]

use std::fmt::Debug;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

/// Stands for a caller's own implementation of a trait.
#[derive(Clone, Debug)]
struct Driver;

/// Gives an item a scope of its own, so that all can have the same name.
macro_rules! pin {
    ($item:item) => {
        const _: () = { $item };
    };
}

include!("de83ad5.items");
