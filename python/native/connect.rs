//! Opening a volume, and connecting to a server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use nexus::config::input::HostPort;
use nexus::remote::{ConnectOptions, DEFAULT_PORT, Endpoint};
use nexus::{CodedError, ErrorCode, Fs};
use nexus_control::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, Token};
use pyo3::prelude::*;

use crate::errors::exception;
use crate::fs::NativeFs;
use crate::handle::{Handle, Opened, Source};
use crate::path::PathArgument;
use crate::worker::run_interruptibly;

/// The arguments of `nexusfs.connect`. The environment supplies what they leave out, as it does for the commands.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ConnectArguments {
    address: Option<String>,
    token: Option<String>,
    token_file: Option<PathArgument>,
    tls_ca: Option<PathArgument>,
    read_only: bool,
    timeout: Option<f64>,
}

#[pyfunction]
pub(crate) fn open(py: Python<'_>, data_dir: PathArgument) -> PyResult<NativeFs> {
    // The volume opens further files later, when the program may have another working directory.
    start(py, move || Fs::open(std::path::absolute(data_dir)?))
}

#[pyfunction]
pub(crate) fn connect(py: Python<'_>, arguments: ConnectArguments) -> PyResult<NativeFs> {
    start(py, move || Fs::connect_to(&arguments.endpoint()?, &arguments.options()?))
}

fn start(py: Python<'_>, open: impl FnOnce() -> io::Result<Fs> + Send + 'static) -> PyResult<NativeFs> {
    let opened = run_interruptibly(py, || {
        let fs = open()?;
        Ok(Opened { source: Arc::new(Source::of(&fs)?), resource: fs })
    })?;
    Ok(NativeFs::new(Handle::new(opened.map_err(|error| exception(py, error, &[]))?)))
}

impl ConnectArguments {
    fn endpoint(&self) -> io::Result<Endpoint> {
        let ca_file = self.tls_ca.as_deref().map(PathBuf::from).or_else(|| variable("NEXUS_TLS_CA"));
        Ok(Endpoint::Servers {
            addresses: self.addresses()?,
            token: self.token()?.expose().to_owned(),
            ca_file: ca_file.map(std::path::absolute).transpose()?,
        })
    }

    fn addresses(&self) -> Result<Vec<String>, CodedError> {
        let list = self.address.clone().or_else(|| Some(variable("NEXUS_SERVER")?.to_string_lossy().into_owned()));
        let list = list.ok_or_else(|| invalid("no server is named").hint("pass an address, or set NEXUS_SERVER"))?;
        let parse = |text: &str| Ok(HostPort::of_peer(text.trim()).map_err(invalid)?.or_port(DEFAULT_PORT).to_string());
        list.split(',').map(parse).collect()
    }

    fn token(&self) -> Result<Token, CodedError> {
        match (&self.token, &self.token_file) {
            (Some(_), Some(_)) => Err(invalid("both token and token_file are given").hint("leave one out")),
            (Some(token), None) => Token::presented(token),
            (None, Some(file)) => Token::read(file, "token_file"),
            (None, None) => Token::from_environment()?.ok_or_else(|| {
                CodedError::new(ErrorCode::PermissionDenied, "a server needs a token")
                    .hint("pass token or token_file, or set NEXUS_TOKEN. `nexus-fuse token create` makes one")
            }),
        }
    }

    fn options(&self) -> io::Result<ConnectOptions> {
        let defaults = ConnectOptions::default();
        let timeout = self.timeout.map(Duration::try_from_secs_f64).transpose();
        let uses_variable = self.token.is_none() && variable(TOKEN_VARIABLE).is_none();
        let token_file = self.token_file.as_deref().map(PathBuf::from);
        let token_file = token_file.or_else(|| variable(TOKEN_FILE_VARIABLE).filter(|_| uses_variable));
        Ok(ConnectOptions {
            read_only: self.read_only,
            timeout: timeout.map_err(|error| invalid(error).context("invalid timeout"))?.unwrap_or(defaults.timeout),
            token_file: token_file.map(std::path::absolute).transpose()?,
            ..defaults
        })
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn invalid(problem: impl std::fmt::Display) -> CodedError {
    CodedError::new(ErrorCode::InvalidInput, problem)
}
