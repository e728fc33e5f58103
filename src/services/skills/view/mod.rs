//! Shows an agent's skills at `.agents/skills` in its view.

mod layer;
mod nodes;

use std::sync::{Arc, Weak};

use nexus_kernel::vfs::Layer;
use nexus_kernel::{Error, FileId, Result};
use parking_lot::Mutex;

use super::Skills;
use crate::namespaces::{ViewExtension, ViewSession, Viewpoint};
use crate::principal::Principal;
use nodes::SkillSet;
pub(crate) use nodes::Versions;

impl ViewExtension for Skills {
    fn layer(self: Arc<Self>, _: &Arc<ViewSession>) -> Option<Box<dyn Layer>> {
        None
    }

    fn outer_layer(self: Arc<Self>, session: &Arc<ViewSession>, top: FileId) -> Option<Box<dyn Layer>> {
        let pinned = session.task.as_ref().and_then(|task| task.skills.as_ref());
        if !matches!(session.principal, Principal::Agent(_)) || pinned.is_some_and(Vec::is_empty) {
            return None;
        }
        let source = Arc::new(Source { skills: self, session: session.clone(), current: Mutex::default() });
        Some(Box::new(layer::SkillLayer { source, top }))
    }
}

/// Keeps the skills of one view current.
struct Source {
    skills: Arc<Skills>,
    session: Arc<ViewSession>,
    /// A session has a new viewpoint after each change of the revision.
    current: Mutex<(Weak<Viewpoint>, Arc<SkillSet>)>,
}

impl Source {
    /// Returns the agent's skills. Like its view, it denies if the agent is suspended or its rights cannot be confirmed.
    fn current(&self) -> Result<Arc<SkillSet>> {
        self.refresh().map_err(|error| {
            self.session.record_denial(None, &error.to_string());
            Error::AccessDenied
        })
    }

    fn refresh(&self) -> crate::Result<Arc<SkillSet>> {
        let (view, mut current) = (self.session.viewpoint()?, self.current.lock());
        if current.0.as_ptr() != Arc::as_ptr(&view) {
            let pinned = self.session.task.as_ref().and_then(|task| task.skills.clone());
            let skills = pinned.map_or_else(|| self.skills.references(&view), Ok)?;
            *current = (Arc::downgrade(&view), Arc::new(self.skills.versions.of(skills, &self.skills.parts.db)));
        }
        Ok(current.1.clone())
    }
}
