//! [`Server`]: a worker's requests to one server.

use std::fmt;
use std::ops::ControlFlow;
use std::time::Duration;

use nexus_control::calls::{self, Call};
use nexus_control::{Client, ControlError, with_newest_token};
use nexus_kernel::util::text::printable;
use nexus_remote::lines::CallError;
use nexus_remote::{ConnectError, ConnectErrorKind, Endpoint, tls};
use nexus_services::api::jobs::Assignment;

/// How long the server holds a request for a job while it has none. It bounds the delay of a worker's exit.
const TAKE_WAIT_MS: u64 = 1000;
const TAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// One address, with the worker's token. An attempt exists only on the server that has given it.
pub(crate) struct Server(Endpoint);

impl Server {
    pub(super) fn each_of(endpoint: Endpoint) -> Vec<Server> {
        let Endpoint::Servers { addresses, token, ca_file } = endpoint else { return vec![Server(endpoint)] };
        let one =
            |address| Endpoint::Servers { addresses: vec![address], token: token.clone(), ca_file: ca_file.clone() };
        addresses.into_iter().map(one).map(Server).collect()
    }

    pub(super) fn call<T>(&self, call: Call<T>, timeout: Duration) -> Result<T, ControlError> {
        Client::of_endpoint(self.0.clone()).call(call, timeout)
    }

    /// Waits a moment for a job.
    pub(super) fn take(&self, worker: &str) -> Result<Option<Assignment>, ControlError> {
        self.call(calls::take_job(worker.to_owned(), TAKE_WAIT_MS), TAKE_TIMEOUT)
    }

    /// Whether a request has failed for a reason that no retry removes, such as a revoked token.
    pub(super) fn has_refused(&self, error: &ControlError) -> bool {
        use ConnectErrorKind::{Certificate, Invalid, Refused};
        // The error does not say why a login has failed. An empty request gets as far as that, and has no effect.
        let log_in = |endpoint: &Endpoint| {
            nexus_remote::control(endpoint, b"", TAKE_TIMEOUT, &mut |_| ControlFlow::Break(()))
                .map_err(CallError::Connect)
        };
        error.is_denial()
            || matches!(
                with_newest_token(&self.0, log_in),
                Err(CallError::Connect(ConnectError { kind: Certificate | Refused | Invalid, .. }))
            )
    }

    /// The endpoint of an attempt's view. It trusts the server as the worker's token does.
    pub(super) fn with_ticket(&self, ticket: &str) -> Endpoint {
        let mut endpoint = self.0.clone();
        if let Endpoint::Servers { token, .. } = &mut endpoint {
            *token = token.replacen(tls::strip_pin(token), ticket, 1);
        }
        endpoint
    }
}

impl fmt::Display for Server {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Endpoint::Servers { addresses, .. } => write!(out, "{}", printable(&addresses.join(","))),
            Endpoint::Local(_) => out.write_str("the daemon"),
        }
    }
}
