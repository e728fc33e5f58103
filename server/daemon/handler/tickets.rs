//! [`TicketLogin`]: admits a worker to the view of one attempt of a job, and to nothing else.

use std::io;
use std::path::Path;
use std::sync::Weak;

use nexus_control::{answer_line, denial};
use nexus_remote::{Export, Login, Refusal};
use nexus_services::api::HostUser;

use super::VolumeServer;
use super::clients::{refusal, running};
use super::session::{Origin, SavedLogin, Shown, export};

/// The holder of an attempt's ticket.
pub(super) struct TicketLogin {
    handler: Weak<VolumeServer>,
    ticket: String,
    principal: String,
    user: HostUser,
    /// Set if the previous daemon has admitted it.
    saved: Option<SavedLogin>,
}

impl TicketLogin {
    pub(super) fn new(
        handler: &Weak<VolumeServer>,
        ticket: &str,
        saved: Option<SavedLogin>,
    ) -> Result<TicketLogin, Refusal> {
        let (principal, user) = running(handler)?.volume().service_manager().ticket_holder(ticket).map_err(refusal)?;
        Ok(TicketLogin { handler: handler.clone(), ticket: ticket.to_owned(), principal, user, saved })
    }
}

impl Login for TicketLogin {
    fn principal(&self) -> &str {
        &self.principal
    }

    fn is_admin(&self) -> bool {
        self.user == HostUser::Own
    }

    fn check(&self) -> Result<u64, Refusal> {
        let handler = running(&self.handler)?;
        let services = handler.volume().service_manager();
        services.ticket_holder(&self.ticket).and_then(|_| services.rights_revision()).map_err(refusal)
    }

    fn export(&self, subdir: &Path, read_only: bool) -> Result<Export, Refusal> {
        let handler = running(&self.handler)?;
        let view = handler.volume().service_manager().open_ticket_view(&self.ticket).map_err(refusal)?;
        let shown = Shown::View { view: &view, top: Path::new("/") };
        export(&*handler.served().mounts, shown, subdir, read_only, self.saved.as_ref())
    }

    fn save(&self, export: &Export) -> Option<String> {
        let origin = Origin::Remote { token: self.ticket.clone(), source: String::new() };
        SavedLogin::encode(&*self.handler.upgrade()?.served().mounts, &origin, export)
    }

    fn control(&self, request: &[u8], send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        answer_line(request, send, |_, _| Err(denial("a job's ticket opens its files, and allows no command")))
    }
}
