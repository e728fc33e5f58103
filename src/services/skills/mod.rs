//! [`Skills`]: approved skills, shown in the views of agents.

use std::sync::Arc;

use crate::error::Result;
use crate::parts::Parts;
use crate::registry::{Context, Service};

pub const NAME: &str = "skills";

/// What other services can ask about skills.
pub trait SkillCatalog: Send + Sync {
    /// Returns the skills that a task sees, by name. Each digest is that of a stored bundle.
    fn approved(&self, task: &crate::tasks::Task) -> Result<Vec<crate::api::SkillRef>>;
}

impl SkillCatalog for Skills {
    fn approved(&self, _: &crate::tasks::Task) -> Result<Vec<crate::api::SkillRef>> {
        Ok(Vec::new())
    }
}

pub struct Skills {
    parts: Parts,
}

impl Skills {
    pub fn new(parts: Parts) -> Arc<Skills> {
        Arc::new(Skills { parts })
    }
}

pub fn create_tables(_sql: &mut crate::db::Sql<'_>) -> Result<()> {
    Ok(())
}

impl Service for Skills {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "approved skills, shown in the views of agents"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
