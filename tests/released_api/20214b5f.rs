//! Compiles one use of each public item that release 20214b5f has in any crate, unless an earlier list has the same line.
//! Every struct without `Default` and every variant is built with a literal, so a further field fails here.
#![allow(dead_code, unused_imports, deprecated, clippy::all, reason = "only has to compile, and is never edited")]

/// Stands for a caller's own implementation of a trait.
#[derive(Clone, Debug)]
struct Driver;

/// Stands for a value whose type cannot be named here.
fn any<T>() -> T {
    unreachable!()
}

/// Gives an item a scope of its own, so that all can have the same name.
macro_rules! pin {
    ($item:item) => {
        const _: () = { $item };
    };
}

include!("20214b5f.items");
