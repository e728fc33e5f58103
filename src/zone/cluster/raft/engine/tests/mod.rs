//! openraft's storage test suite, and the test doubles that other tests plug into openraft.

pub(crate) mod memory_log;
pub(crate) mod seeded;
mod seeded_watch;
mod storage_suite;
