//! [`Triggers`]: submits jobs when files change and on schedules. It is part of the service `scheduler`.

use std::sync::{Arc, Weak};

use crate::db::Sql;
use crate::error::Result;
use crate::parts::Parts;
use crate::registry::Metric;
use crate::scheduler::JobQueue;
use crate::util::Worker;

pub struct Triggers {
    parts: Parts,
    queue: Weak<dyn JobQueue>,
}

impl Triggers {
    pub fn new(parts: Parts, queue: Weak<dyn JobQueue>) -> Arc<Triggers> {
        Arc::new(Triggers { parts, queue })
    }

    /// Starts the threads, which run until the result is dropped.
    pub fn start(self: &Arc<Self>) -> nexus_kernel::Result<Vec<Worker>> {
        Ok(Vec::new())
    }

    pub fn metrics(&self) -> Vec<Metric> {
        Vec::new()
    }
}

pub fn create_tables(_sql: &mut Sql<'_>) -> Result<()> {
    Ok(())
}
