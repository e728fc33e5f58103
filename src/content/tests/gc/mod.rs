//! Garbage collection.

mod adopt;
mod compaction;
mod concurrency;
mod history;
mod holds;
mod unavailable_zone;
