//! Garbage collection.

mod adopt;
mod age;
mod compaction;
mod concurrency;
mod history;
mod holds;
mod unavailable_zone;
