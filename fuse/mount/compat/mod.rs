//! Deprecated aliases that keep the released names of the adapter's items compiling.

pub(crate) mod adapter;
