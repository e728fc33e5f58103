//! [`Interceptor`]: what the connections to hosts with a secret share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::key_store;
use super::lfs::Logins;
use super::pull_requests::PullRequests;
use super::redact::Redactor;
use super::settings::{Secret, Settings, join_host};
use super::tls::{Roots, Tls};
use crate::error::{Error, Refusal};
use crate::hello::HTTPS_PORT;
use crate::rules::{Policy, split_port};

/// The most values that are redacted for each secret. A rotated one may still be valid.
const MAX_KNOWN_VALUES: usize = 8;
/// How the names start under which a forge takes pushes and uploads too, with any credential.
const FORGE_ENTRANCES: [&str; 3] = ["ssh.", "altssh.", "uploads."];

pub struct Interceptor {
    pub(super) settings: Settings,
    pub(super) tls: Tls,
    pub(super) pull_requests: PullRequests,
    pub(super) lfs_logins: Logins,
    known: Mutex<KnownValues>,
}

#[derive(Default)]
struct KnownValues {
    /// The least recently used comes first.
    values: VecDeque<String>,
    redactor: Arc<Redactor>,
}

impl Interceptor {
    /// Real servers are verified against `roots`.
    pub fn new(settings: Settings, roots: &Roots) -> io::Result<Interceptor> {
        let hosts = settings.secrets.iter().flat_map(|secret| &secret.hosts);
        let names: BTreeSet<_> = hosts.map(|host| split_port(host).0.to_owned()).collect();
        let interceptor = Interceptor {
            tls: Tls::new(Vec::from_iter(names), roots)?,
            settings,
            pull_requests: PullRequests::default(),
            lfs_logins: Logins::default(),
            known: Mutex::default(),
        };
        interceptor.read_values()?;
        Ok(interceptor)
    }

    /// Learns of rotations without waiting for a request.
    pub fn read_values(&self) -> io::Result<()> {
        self.settings.secrets.iter().try_for_each(|secret| self.value_of(secret).map(drop))
    }

    /// The current values, by the name of the secret.
    pub fn values(&self) -> io::Result<BTreeMap<String, String>> {
        self.settings.secrets.iter().map(|secret| Ok((secret.name.clone(), self.value_of(secret)?))).collect()
    }

    /// Overwrites the known values, in each of their encodings.
    pub fn redacted(&self, content: &[u8]) -> Vec<u8> {
        let mut content = content.to_vec();
        self.redactor().redact(&mut content);
        content
    }

    pub fn finds_value(&self, content: &[u8]) -> bool {
        self.redacted(content) != content
    }

    /// The certificate that the command has to trust.
    pub fn authority_pem(&self) -> &str {
        &self.tls.authority_pem
    }

    /// A trust store for Java with that certificate, `roots`, and those in the stores that it replaces.
    pub fn java_trust_store(&self, roots: &Roots, replaced: &[Vec<u8>]) -> Vec<u8> {
        let mut all: BTreeSet<_> = roots.0.iter().map(Vec::as_slice).collect();
        all.insert(&self.tls.authority_der);
        for store in replaced {
            all.extend(key_store::certificates_in(store));
        }
        key_store::write(&all)
    }

    fn hosts(&self) -> impl Iterator<Item = &String> {
        self.settings.secrets.iter().flat_map(|secret| &secret.hosts)
    }

    /// A secret never widens the rules of an agent.
    pub(crate) fn check_allowed(&self, policy: &Policy) -> Result<(), Error> {
        for host in self.hosts() {
            let (name, port) = split_port(host);
            if !policy.ports_of(name).contains(&port.and_then(|port| port.parse().ok()).unwrap_or(HTTPS_PORT)) {
                let problem = "it has a secret, but the agent's network rules deny it";
                return Err(Error::BadHost { text: host.clone(), problem });
            }
        }
        Ok(())
    }

    /// Whether a connection is to be intercepted. A host's other ports would take other credentials, and are refused.
    pub(crate) fn applies(&self, name: &str, port: u16) -> Result<bool, Refusal> {
        let wanted = join_host(name, port);
        if self.hosts().any(|host| *host == wanted) {
            return Ok(true);
        }
        let site = FORGE_ENTRANCES.iter().find_map(|start| name.strip_prefix(start));
        let forge = self.settings.forges.iter().find(|host| Some(split_port(host).0) == site);
        match self.hosts().find(|host| split_port(host).0 == name).or(forge) {
            Some(host) => Err(Refusal::Denied(format!("it has a secret, so only https://{host} is allowed"))),
            None => Ok(false),
        }
    }

    /// The current value, which is redacted from then on.
    pub(super) fn value_of(&self, secret: &Secret) -> io::Result<String> {
        let value = secret.value.get()?;
        let mut known = self.known.lock();
        let is_new = !known.values.contains(&value);
        known.values.retain(|other| *other != value);
        known.values.push_back(value.clone());
        if known.values.len() > MAX_KNOWN_VALUES * self.settings.secrets.len() {
            known.values.pop_front();
        }
        if is_new {
            known.redactor = Arc::new(Redactor::new(known.values.make_contiguous()));
        }
        Ok(value)
    }

    pub(super) fn redactor(&self) -> Arc<Redactor> {
        self.known.lock().redactor.clone()
    }
}
