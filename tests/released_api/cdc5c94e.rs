//! Compiles one use of each public item of release cdc5c94e, as `items.rs` does for de83ad5.
#![cfg(all(feature = "remote", feature = "services"))]
#![allow(dead_code, unused_imports, deprecated, clippy::all, reason = "only has to compile, and is never edited")]

/// Stands for a caller's own implementation of a trait.
#[derive(Clone, Debug)]
struct Driver;

/// Gives an item a scope of its own, so that all can have the same name.
macro_rules! pin {
    ($item:item) => {
        const _: () = { $item };
    };
}

include!("cdc5c94e.items");
