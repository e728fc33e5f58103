//! [`Search`]: keyword and semantic search in indexed directories.

use std::sync::Arc;

use crate::error::Result;
use crate::parts::Parts;
use crate::registry::{Context, Service};

pub const NAME: &str = "search";

/// A file that a search has found.
pub struct Hit {
    /// From the volume's root.
    pub path: std::path::PathBuf,
    /// The first line of the best passage, from 1.
    pub line: u64,
    pub excerpt: String,
}

/// What other services can ask of the index.
pub trait SearchIndex: Send + Sync {
    /// Returns the best files below a directory, one hit each and best first, of those that `is_visible` accepts. Equal
    /// scores are ordered by path.
    fn find(
        &self,
        query: &str,
        is_semantic: bool,
        below: &std::path::Path,
        limit: usize,
        is_visible: &dyn Fn(&std::path::Path) -> bool,
    ) -> Result<Vec<Hit>>;
}

impl SearchIndex for Search {
    fn find(
        &self,
        _: &str,
        _: bool,
        _: &std::path::Path,
        _: usize,
        _: &dyn Fn(&std::path::Path) -> bool,
    ) -> Result<Vec<Hit>> {
        Ok(Vec::new())
    }
}

pub struct Search {
    parts: Parts,
}

impl Search {
    pub fn new(parts: Parts) -> Arc<Search> {
        Arc::new(Search { parts })
    }
}

pub fn create_tables(_sql: &mut crate::db::Sql<'_>) -> Result<()> {
    Ok(())
}

impl Service for Search {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "keyword and semantic search in indexed directories"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
