//! [`Contexts`]: resolves the inputs of agents from manifests.

use std::sync::Arc;

use crate::error::Result;
use crate::parts::Parts;
use crate::registry::{Context, Service};

pub const NAME: &str = "context";

/// The values of a manifest's variables, by names such as `event.path`.
pub type Variables = std::collections::BTreeMap<String, crate::api::RawPath>;

/// What other services can ask of manifests.
pub trait ContextResolver: Send + Sync {
    /// Checks a manifest that will get these variables, and returns it with its scripts, in the form to store. Its paths
    /// are those that the caller sees.
    fn pin(
        &self,
        source: &crate::api::context::ManifestSource,
        variables: &[&str],
        mounts: &crate::host::MountMap,
    ) -> Result<crate::api::Bundle>;

    /// Resolves a pinned manifest with a task's rights. The digest of the result is that of the context.
    fn resolve(
        &self,
        manifest: &crate::api::Bundle,
        rights: (&crate::tasks::Confinement, &crate::tasks::Task),
        variables: &Variables,
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<crate::api::Bundle>;
}

impl ContextResolver for Contexts {
    fn pin(
        &self,
        _: &crate::api::context::ManifestSource,
        _: &[&str],
        _: &crate::host::MountMap,
    ) -> Result<crate::api::Bundle> {
        Ok(Default::default())
    }

    fn resolve(
        &self,
        _: &crate::api::Bundle,
        _: (&crate::tasks::Confinement, &crate::tasks::Task),
        _: &Variables,
        _: &(dyn Fn() -> bool + Sync),
    ) -> Result<crate::api::Bundle> {
        Ok(Default::default())
    }
}

pub struct Contexts {
    parts: Parts,
    search: Arc<dyn crate::search::SearchIndex>,
}

impl Contexts {
    pub fn new(parts: Parts, search: Arc<dyn crate::search::SearchIndex>) -> Arc<Contexts> {
        Arc::new(Contexts { parts, search })
    }
}

impl Service for Contexts {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "resolves the inputs of agents from manifests"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
