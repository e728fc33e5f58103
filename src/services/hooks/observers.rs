//! Delivers the events of the audit log to observers.

use std::sync::Arc;

use super::{Hook, Hooks};
use crate::api::hooks::ObserverStatus;
use crate::db::Sql;
use crate::error::Result;
use crate::registry::Metric;
use crate::util::Worker;

pub fn create_tables(_: &mut Sql<'_>) -> Result<()> {
    Ok(())
}

pub fn added(_: &mut Sql<'_>, _: &Hook) -> Result<()> {
    Ok(())
}

pub fn removed(_: &mut Sql<'_>, _: &Hook) -> Result<()> {
    Ok(())
}

pub fn start(_: &Arc<Hooks>) -> nexus_kernel::Result<Worker> {
    Worker::spawn(super::NAME, |_| {})
}

pub fn status(_: &mut Sql<'_>, _: &Hook) -> Result<Option<ObserverStatus>> {
    Ok(None)
}

pub fn metrics(_: &Hooks) -> Vec<Metric> {
    Vec::new()
}
