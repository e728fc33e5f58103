//! Routes requests: finds the service, checks the caller's level, loads the service, and records what it has done.

use super::Services;
use crate::api::{Request, Response};
use crate::error::{Error, Result, refused};
use crate::host::MountMap;
use crate::parts::{Call, Loader, Route};
use crate::principal::{Caller, Principal};

impl Services {
    /// Answers a request of `caller`, whose paths `mounts` translates.
    pub fn handle(&self, caller: &Caller, request: &Request, mounts: &MountMap) -> Result<Response> {
        let call = Call { mounts, ..self.call(caller) };
        let Route { service, is_change, answer } = self.route(call, request)?;
        let is_unload = matches!(request, Request::Unload { .. });
        let result = if caller.level < request.level() {
            Err(Error::Denied(format!("this needs the level {}, and you have {}", request.level(), caller.level)))
        } else {
            // Afterwards there may be no log.
            if is_unload {
                self.record_command(caller, &request.describe(), None);
            }
            service.map_or(Ok(()), |name| call.load(name)).and_then(|()| answer())
        };
        match &result {
            Err(Error::Denied(reason)) => self.record_command(caller, &request.describe(), Some(reason)),
            Ok(_) if is_change && !is_unload => self.record_command(caller, &request.describe(), None),
            _ => {}
        }
        result
    }

    /// Records a command that has changed something or has been refused, if the event log is loaded.
    pub fn record_command(&self, caller: &Caller, description: &str, refusal: Option<&str>) {
        let who = caller.principal.clone().unwrap_or_else(|| Principal::Owner.to_string());
        match refusal {
            None => self.parts.log.note_action(&who, "admin", description.to_owned()),
            Some(reason) => self.parts.log.note_action(&who, "denied", format!("{description}: {reason}")),
        }
    }

    /// A call whose paths start at the volume's root.
    pub(crate) fn call<'a>(&'a self, caller: &'a Caller) -> Call<'a> {
        Call { caller, mounts: &self.from_root, parts: &self.parts, registry: &self.registry, loader: self }
    }

    /// Only the requests about the services themselves are the manager's own.
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Result<Route<'a>> {
        Ok(match request {
            Request::ListServices => Route::query(|| Ok(Response::Services(self.list()))),
            Request::Load { name } => Route::change(|| self.load(name).map(Response::Names)),
            Request::Unload { name } => Route::change(|| self.unload(name).map(Response::Names)),
            Request::Call { name, command } => Route::change(move || {
                let not_loaded = || refused!(InvalidState, "the service {name:?} is not loaded");
                let service = self.registry.get(name).ok_or_else(not_loaded)?;
                service.command(command).map(Response::Text).map_err(|error| Error::from(error).context(name))
            }),
            Request::WhoAmI => Route::query(move || {
                Ok(Response::Identity { principal: call.caller.identity()?.to_string(), level: call.caller.level })
            }),
            _ => {
                let found = self.dispatchers.iter().find_map(|service| service.route(call, request));
                found.ok_or_else(|| refused!(Unsupported, "no service answers this request"))?
            }
        })
    }
}

impl Loader for Services {
    fn ensure_loaded(&self, name: &str) -> Result<()> {
        self.load(name).map(drop)
    }
}
