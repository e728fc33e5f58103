//! [`Dispatch`]: how a service says which requests are its own, and answers them.

use super::Parts;
use crate::api::{Request, Response};
use crate::error::{Error, Result};
use crate::host::MountMap;
use crate::namespaces::{Namespaces, View};
use crate::principal::{Caller, Principal};
use crate::registry::ServiceRegistry;
use crate::tasks::Identity;

/// A service that answers requests.
pub(crate) trait Dispatch: Send + Sync {
    /// Returns `None` for another service's request. The caller's level is not checked yet, so all work belongs in
    /// [`Route::answer`].
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>>;
}

/// What the manager is to do with a request.
pub(crate) struct Route<'a> {
    /// The service to load first.
    pub service: Option<&'static str>,
    /// Whether the request changes anything that the log should show.
    pub is_change: bool,
    pub answer: Box<dyn FnOnce() -> Result<Response> + 'a>,
}

impl<'a> Route<'a> {
    pub(crate) fn new(is_change: bool, answer: impl FnOnce() -> Result<Response> + 'a) -> Route<'a> {
        Route { service: None, is_change, answer: Box::new(answer) }
    }

    /// A request that is recorded only if it is denied.
    pub(crate) fn query(answer: impl FnOnce() -> Result<Response> + 'a) -> Route<'a> {
        Route::new(false, answer)
    }

    pub(crate) fn change(answer: impl FnOnce() -> Result<Response> + 'a) -> Route<'a> {
        Route::new(true, answer)
    }

    pub(crate) fn needs(self, service: &'static str) -> Route<'a> {
        Route { service: Some(service), ..self }
    }
}

pub(crate) fn done((): ()) -> Response {
    Response::Done
}

/// The manager, as the services see it.
pub(crate) trait Loader {
    /// Loads a service and those that it needs, also at later starts.
    fn ensure_loaded(&self, name: &str) -> Result<()>;
}

/// An authenticated caller, with what a service needs to answer it.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub caller: &'a Caller,
    /// Translates the caller's paths.
    pub mounts: &'a MountMap,
    pub parts: &'a Parts,
    pub registry: &'a ServiceRegistry,
    pub loader: &'a dyn Loader,
}

impl Call<'_> {
    /// Loads a service that the call needs. An agent cannot undo an admin's decision to unload it.
    pub(crate) fn load(self, name: &str) -> Result<()> {
        let is_agent = matches!(self.caller.identity()?, Principal::Agent(_));
        if is_agent && self.registry.watch(name).strong_count() == 0 {
            return Err(Error::Denied(format!("the service {name} is not loaded")));
        }
        self.loader.ensure_loaded(name)
    }

    pub(crate) fn open_own_view(self) -> Result<View> {
        self.load(Namespaces::NAME)?;
        self.parts.namespaces.open(self.caller.identity()?, None, self.registry)
    }

    /// The caller, in the form that records store.
    pub(crate) fn identity(self) -> Result<Identity> {
        Identity::of(&mut self.parts.db.read()?, &self.caller.identity()?)
    }

    /// `None` for an admin, who reaches everybody's records.
    pub(crate) fn identity_below_admin(self) -> Result<Option<Identity>> {
        (!self.caller.is_admin()).then(|| self.identity()).transpose()
    }
}
