//! Garbage collection.

mod adopt;
mod compaction;
mod concurrency;
mod holds;
mod unavailable_zone;
