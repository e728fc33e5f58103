//! [`Parameters`]: the keywords of a `postgres://` URL, as libpq reads them.

use std::collections::BTreeMap;

use nexus_errors::{CodedResult, error};

use crate::server::ServerUrl;
use crate::server::url::percent_decode;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The variables that stand in for missing parameters. Those that could lead a URL to another database are left out.
const VARIABLES: [(&str, &str); 5] = [
    ("password", "PGPASSWORD"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
];

/// The parameters that nobody has taken yet. An empty value counts as none.
pub(crate) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Parses a URL. Its query overrides its other parts, and both override the environment.
    pub(super) fn parse(url: &ServerUrl, environment: Environment<'_>) -> CodedResult<Parameters> {
        let rest = url.expose().strip_prefix("postgres://").or(url.expose().strip_prefix("postgresql://"));
        let rest = rest.ok_or_else(|| error!(InvalidInput, "expected a URL such as postgres://USER@HOST/DATABASE"))?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (credentials, rest) = rest.split_once('@').unwrap_or(("", rest));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (addresses, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_port).unzip();
        let parts = [
            ("user", user),
            ("password", password),
            ("host", &hosts.join(",")),
            ("port", &ports.join(",")),
            ("dbname", database),
        ];
        let mut all = BTreeMap::from(parts.map(|(name, value)| (name.to_owned(), percent_decode(value))));
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = match pair.split_once('=') {
                Some(("ssl", "true") | ("requiressl", "1")) => ("sslmode", "require"),
                Some(("requiressl", "0")) => ("sslmode", "prefer"),
                Some(pair) => pair,
                None => return Err(error!(InvalidInput, "a parameter has no value: expected NAME=VALUE")),
            };
            all.insert(percent_decode(name), percent_decode(value));
        }
        all.retain(|_, value| !value.is_empty());
        let has_host = all.contains_key("host") || all.contains_key("hostaddr");
        let of_host = [("host", "PGHOST"), ("port", "PGPORT")].into_iter().filter(|_| !has_host);
        for (name, variable) in VARIABLES.into_iter().chain(of_host) {
            if let Some(value) = environment(variable).filter(|value| !value.is_empty()) {
                all.entry(name.to_owned()).or_insert(value);
            }
        }
        Ok(Parameters(all))
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Takes a value that is a list with commas.
    pub(super) fn take_list(&mut self, name: &str) -> Vec<String> {
        self.take(name).map_or_else(Vec::new, |list| list.split(',').map(str::to_owned).collect())
    }

    /// Takes a number. As in libpq, one below zero means the same as zero.
    pub(super) fn take_number(&mut self, name: &str) -> CodedResult<Option<u32>> {
        let parse =
            |text: String| text.trim().parse::<i32>().map_err(|_| error!(InvalidInput, "{name} must be a number"));
        Ok(self.take(name).map(parse).transpose()?.map(|number| number.max(0).unsigned_abs()))
    }

    /// Takes a value that must be one of `choices`, and returns what that stands for.
    pub(super) fn take_choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> CodedResult<Option<T>> {
        let Some(value) = self.take(name) else { return Ok(None) };
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        match choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(&value)) {
            Some((_, meaning)) => Ok(Some(*meaning)),
            None => {
                Err(error!(InvalidInput, "unknown or unsupported {name}").hint(format!("use {}", words.join(", "))))
            }
        }
    }

    /// Fails if a parameter is left. Ignoring one could drop a check that the user has asked for.
    pub(super) fn finish(self) -> CodedResult<()> {
        self.0.keys().next().map_or(Ok(()), |name| Err(error!(InvalidInput, "the parameter {name:?} is not supported")))
    }
}

/// Splits `HOST:PORT` or `[ADDRESS]:PORT`. Either part may be missing.
fn split_port(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}
