//! [`Hooks`]: guards before operations, and observers after them.

use std::sync::Arc;

use crate::error::Result;
use crate::parts::Parts;
use crate::registry::{Context, Service};

pub const NAME: &str = "hooks";

pub struct Hooks {
    parts: Parts,
}

impl Hooks {
    pub fn new(parts: Parts) -> Arc<Hooks> {
        Arc::new(Hooks { parts })
    }
}

pub fn create_tables(_sql: &mut crate::db::Sql<'_>) -> Result<()> {
    Ok(())
}

impl Service for Hooks {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "guards before operations, and observers after them"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
