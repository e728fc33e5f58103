//! Which stores this node's operator lets it send its credentials to.
//!
//! Any member can change the address in the zone's state. So a node connects only to a location in its own list, the
//! file `stores` in the zone's directory. A location enters the list once its endpoint is known to be the operator's
//! choice, and the claim there has been seen to name this zone.

use nexus_drivers::object_store::{Predecessor, Provider};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::StoreId;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::util::text::printable;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::store::records::{Address, Generation, Setting};

use super::bucket::{Bucket, Claim, new_token};
use super::resources::Resources;
use super::zone_store::ZoneStore;
use crate::config::{
    Codec, CredentialsFile, KeySource, KeyUse, StoreLimits, StoreLocation, StoreUrl, compression_name,
    parse_compression,
};
use crate::volume::stores::{NamedStore, StoreList};

/// The variables with which the operator names the endpoint of S3, in order of precedence.
const S3_ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// What an operator says about a zone's store. The zone's setting supplies the rest.
#[derive(Clone, Debug, Default)]
pub struct StoreApproval {
    /// The store that the operator expects.
    pub url: Option<StoreUrl>,
    /// The address at which this node reaches the service.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// `None` uses those of the process.
    pub credentials: Option<CredentialsFile>,
    pub key: Option<KeySource>,
}

/// The approved stores of one zone. Each has its generation as its id.
pub(crate) struct Approvals(StoreList);

impl Approvals {
    pub(super) fn load(resources: &Resources, joined: &JoinedZone) -> CodedResult<Approvals> {
        Ok(Approvals(StoreList::load(&resources.dir.join("zones").join(joined.index().to_string()))?))
    }

    pub(super) fn locations(&self) -> impl Iterator<Item = &StoreLocation> {
        self.0.stores().iter().map(|store| &store.place)
    }

    pub(super) fn find(&self, address: &Address) -> Option<StoreLocation> {
        let store = self.0.stores().iter().find(|store| store.id.0 == u16::from(address.generation.0))?;
        // Members may reach one service at different addresses.
        let own = Address {
            endpoint: address.endpoint.clone(),
            region: address.region.clone(),
            ..address_of(&store.place, address.generation)
        };
        (own == *address).then(|| store.place.clone())
    }

    pub(super) fn add(&mut self, generation: Generation, place: StoreLocation) -> CodedResult<()> {
        let id = StoreId(generation.0.into());
        self.0.remove(id)?;
        let name = generation.0.to_string();
        Ok(self.0.add(NamedStore { id, name, place, fsync: FsyncLevel::Store, limits: StoreLimits::default() })?)
    }

    pub(super) fn clear(&mut self) -> CodedResult<()> {
        for store in self.0.stores().to_vec() {
            self.0.remove(store.id)?;
        }
        Ok(())
    }
}

/// The endpoint that the daemon's settings or environment name for a store that has none of its own.
pub(super) fn configured_endpoint(resources: &Resources, url: &StoreUrl) -> Option<String> {
    if url.provider != Provider::S3 {
        return None;
    }
    let mut in_environment = S3_ENDPOINT_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
    resources.endpoint.clone().or_else(|| in_environment.find(|value| !value.is_empty()))
}

/// The address under which the other members find a location.
pub(super) fn address_of(location: &StoreLocation, generation: Generation) -> Address {
    Address {
        generation,
        url: location.url.to_string(),
        endpoint: location.endpoint.clone(),
        region: location.region.clone(),
        compression: compression_name(location.coding.compression),
        key_fingerprint: location.coding.key.as_ref().map(|key| key.mark.clone()),
    }
}

/// Approves one of a zone's stores. `in_use` are the volume's own stores.
pub(super) fn approve(store: &ZoneStore, approval: &StoreApproval, in_use: &[StoreLocation]) -> CodedResult<()> {
    let setting = store.setting()?;
    let wanted = approval.url.as_ref().map(StoreUrl::to_string);
    let Some(address) =
        setting.addresses().filter(|address| wanted.as_ref().is_none_or(|url| *url == address.url)).last()
    else {
        return Err(error!(InvalidInput, "its store is {}", printable(&setting.current.url)));
    };
    let name = printable(store.joined.name());
    let url = url_of(address)?;
    if !url.is_bucket() && approval.url.is_none() {
        return Err(error!(PermissionDenied, "its store is the directory {url}").hint(format!(
            "if this machine has it too, give that URL to `nexus-fuse zone store {name} URL --approve`"
        )));
    }
    let is_in_use =
        |own: &StoreLocation| is_same_service(own, &url, address) && own.credentials == approval.credentials;
    if let (None, Some(endpoint)) = (&approval.endpoint, &address.endpoint)
        && (approval.credentials.is_some() || configured_endpoint(&store.resources, &url) != address.endpoint)
        && !in_use.iter().any(is_in_use)
    {
        return Err(error!(
            PermissionDenied,
            "its store is at {}, which this node has not approved",
            printable(endpoint)
        )
        .hint(format!(
            "if it may get this node's credentials, run `nexus-fuse zone store {name} --approve --endpoint ADDRESS`"
        )));
    }
    verify_and_add(store, &setting, address, approval)?;
    for earlier in setting.earlier.iter().filter(|earlier| *earlier != address && earlier.endpoint == address.endpoint)
    {
        if url.is_bucket()
            && url_of(earlier)?.provider == url.provider
            && let Err(error) = verify_and_add(store, &setting, earlier, approval)
        {
            tracing::info!("zone {name}: this member reads the earlier store through the others: {error}");
        }
    }
    Ok(())
}

/// Approves the zone's new store, if an earlier one at the same endpoint is approved.
pub(super) fn follow_move(store: &ZoneStore, setting: &Setting) -> CodedResult<()> {
    let address = &setting.current;
    let approvals = Approvals::load(&store.resources, &store.joined)?;
    let url = url_of(address)?;
    if approvals.find(address).is_some() || !url.is_bucket() {
        return Ok(());
    }
    let mut places = approvals.0.stores().iter().map(|approved| &approved.place);
    let Some(earlier) = places.rfind(|place| is_same_service(place, &url, address)) else { return Ok(()) };
    let key = earlier.coding.key.as_ref().map(|key| key.source.clone());
    let approval = StoreApproval { credentials: earlier.credentials.clone(), key, ..StoreApproval::default() };
    verify_and_add(store, setting, address, &approval)
}

fn is_same_service(own: &StoreLocation, url: &StoreUrl, address: &Address) -> bool {
    own.url.provider == url.provider && own.endpoint == address.endpoint
}

fn url_of(address: &Address) -> CodedResult<StoreUrl> {
    address.url.parse::<StoreUrl>().or_code(ErrorCode::InvalidInput)
}

/// The caller has made sure that the endpoint is approved.
fn verify_and_add(
    store: &ZoneStore,
    setting: &Setting,
    address: &Address,
    approval: &StoreApproval,
) -> CodedResult<()> {
    let location = location_of(address, approval)?;
    let bucket = Bucket::connect(&store.resources, &location, Claim::of(&store.joined, &setting.token), None)?;
    if !bucket.ownership.take(Predecessor::Tokens(setting.revoked_tokens.clone()))? {
        return Err(error!(Conflict, "{} belongs to a volume, or to another copy of the zone", location.url));
    }
    bucket.ownership.try_write(&new_token()?)?;
    Approvals::load(&store.resources, &store.joined)?.add(address.generation, location)
}

fn location_of(address: &Address, approval: &StoreApproval) -> CodedResult<StoreLocation> {
    // The region becomes part of a host name.
    if address
        .region
        .iter()
        .any(|region| !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)))
    {
        return Err(error!(InvalidInput, "the zone names an invalid region for its store"));
    }
    let key = match (&address.key_fingerprint, &approval.key) {
        (Some(mark), Some(source)) => Some(KeyUse { source: source.clone(), mark: printable(mark).to_string() }),
        (None, None) => None,
        (Some(_), None) => {
            return Err(error!(InvalidInput, "its store is encrypted").hint("give the key with --store-key"));
        }
        (None, Some(_)) => return Err(error!(InvalidInput, "its store is not encrypted").hint("leave --store-key out")),
    };
    Ok(StoreLocation {
        coding: Codec { compression: parse_compression(&address.compression).or_code(ErrorCode::InvalidInput)?, key },
        url: url_of(address)?,
        endpoint: approval.endpoint.clone().or_else(|| address.endpoint.clone()),
        region: approval.region.clone().or_else(|| address.region.clone()),
        credentials: approval.credentials.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_cannot_name_another_host() {
        let at = |region: &str| Address {
            generation: Generation(1),
            url: "s3://team/data".into(),
            endpoint: None,
            region: Some(region.into()),
            compression: "none".into(),
            key_fingerprint: None,
        };
        assert!(location_of(&at("eu-west-1"), &StoreApproval::default()).is_ok());
        assert!(location_of(&at("example.test/#"), &StoreApproval::default()).is_err());
    }
}
