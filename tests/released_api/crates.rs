//! The releases whose lists name the items of all crates. This is a test target of the `nexus-fuse` package, which can
//! import them all.

#[path = "4ab2dbd9.rs"]
mod v0_2_0;
#[path = "b860cc86.rs"]
mod v0_3_0;
#[path = "20214b5f.rs"]
mod v0_4_0;
