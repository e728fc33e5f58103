//! Opening a bucket: credentials come from where the cloud's own tools take them, and go
//! nowhere else.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use nexus_kernel::error::{Error, Result};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::PaginatedListStore;
use object_store::memory::InMemory;
use object_store::{ClientOptions, ObjectStore};

use super::adapter::Adapter;
use super::bucket::{Amending, Signer};
use super::credentials::{self, Environment, HttpSettings};
use super::credentials_file::CredentialsFile;
use super::directory::FolderStore;
use super::failure::explain;
use super::transport::Connector;
use super::transport::Vouched;
use super::url::{Provider, StoreUrl};

/// How long a connection may take to be made, and is kept without use.
pub(super) const CONNECT: Duration = Duration::from_secs(5);
pub(super) const IDLE: Duration = Duration::from_secs(60);

/// How a bucket is reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CloudOptions {
    /// Where the service answers, if not at its usual address: `http://127.0.0.1:9000`.
    pub endpoint: Option<String>,
    /// The bucket's region, where that counts (S3).
    pub region: Option<String>,
    /// The file with the credentials, if they are not those of the environment.
    pub credentials: Option<CredentialsFile>,
    /// How long nothing may move of a request before that try is given up.
    pub silence: Duration,
    /// How long after its first try a request is tried again.
    pub deadline: Duration,
    /// The deadline while the service asks for fewer requests, if it differs.
    pub throttled_deadline: Option<Duration>,
}

impl Default for CloudOptions {
    fn default() -> CloudOptions {
        CloudOptions {
            endpoint: None,
            region: None,
            credentials: None,
            silence: Duration::from_secs(20),
            deadline: Duration::from_secs(30),
            throttled_deadline: None,
        }
    }
}

/// A client for a bucket, in its several roles.
pub struct Parts {
    /// Requests.
    pub objects: Arc<dyn ObjectStore>,
    /// Listings by the page.
    pub pages: Arc<dyn PaginatedListStore>,
    /// The client of S3 itself, with the region that it signs for.
    pub s3: Option<(AmazonS3, String)>,
    /// One that stores an object in one request for less, where there is one; a service may refuse it.
    pub light: Option<Arc<dyn ObjectStore>>,
    /// Signs the requests that an attached bucket amends.
    pub signer: Signer,
}

/// Clients of a store.
pub struct Clients {
    /// Requests.
    pub objects: Arc<dyn ObjectStore>,
    /// As [`Parts::light`].
    pub light: Option<Arc<dyn ObjectStore>>,
}

/// How HTTP is spoken to S3, for requests made without the client library. They pass this to a [`Connector`], too.
pub fn client_options(options: &CloudOptions) -> ClientOptions {
    // `connect_parts` has already reported any mistake in these settings.
    http_options(options, &credentials::s3_http(options, &Environment::of_process()).unwrap_or_default())
}

fn http_options(options: &CloudOptions, http: &HttpSettings) -> ClientOptions {
    let client = ClientOptions::new().with_timeout_disabled().with_read_timeout(options.silence);
    http.apply(client.with_connect_timeout(CONNECT).with_pool_idle_timeout(IDLE))
}

/// Clients for the store. Nothing is asked of it yet.
/// Tries that failed are counted in `failed`.
pub fn connect(url: &StoreUrl, options: &CloudOptions, failed: &Arc<AtomicU64>) -> Result<Clients> {
    let only = |objects| Ok(Clients { objects, light: None });
    match url.provider {
        Provider::Folder => only(Arc::new(FolderStore::new(Path::new(&url.bucket)))),
        Provider::Memory => only(Arc::new(InMemory::new())),
        _ => connect_parts(url, options, failed).map(|parts| Clients { objects: parts.objects, light: parts.light }),
    }
}

/// The same for a bucket, with all that it can do.
pub fn connect_parts(url: &StoreUrl, options: &CloudOptions, failed: &Arc<AtomicU64>) -> Result<Parts> {
    // Fails where there is one already, which is as good.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let environment = Environment::of_process();
    let connector = Connector::new(options, failed);
    let retry = connector.resume_config();
    match url.provider {
        Provider::S3 => {
            let (builder, http) = credentials::s3(&url.bucket, options, &environment).map_err(Error::Unavailable)?;
            let client = http_options(options, &http);
            let builder = builder.with_http_connector(Amending(connector.with_settings(http)));
            let region = builder.get_config_value(&AmazonS3ConfigKey::Region).unwrap_or_else(|| "us-east-1".to_owned());
            let builder = builder.with_client_options(client).with_retry(retry);
            let light = light(&builder).map(|builder| builder.build().map_err(unusable(url))).transpose()?;
            let light = light.map(|store| Adapter::wrap(store, url.provider));
            let store = builder.build().map_err(unusable(url))?;
            let (objects, pages) = (Adapter::wrap(store.clone(), url.provider), Arc::new(store.clone()));
            let signer = Signer::S3(store.credentials().clone(), region.clone());
            Ok(Parts { objects, pages, s3: Some((store, region)), light, signer })
        }
        Provider::Gcs => {
            let (builder, http) = credentials::google(options, &environment).map_err(Error::Unavailable)?;
            let client = http_options(options, &http);
            let builder = builder.with_bucket_name(&url.bucket).with_http_connector(Amending(connector));
            let store = Arc::new(builder.with_client_options(client).with_retry(retry).build().map_err(unusable(url))?);
            Ok(Parts { objects: store.clone(), pages: store, s3: None, light: None, signer: Signer::None })
        }
        Provider::Folder | Provider::Memory => Err(Error::Unavailable(format!(
            "{url} is no bucket: give s3://, gs:// or az:// (a folder is shown elsewhere by mount --bind)"
        ))),
        Provider::Azure => {
            let (builder, http) = credentials::azure(options, &environment).map_err(Error::Unavailable)?;
            let client = http_options(options, &http);
            let builder = builder.with_container_name(&url.bucket).with_http_connector(Amending(connector));
            let store = Arc::new(builder.with_client_options(client).with_retry(retry).build().map_err(unusable(url))?);
            let signer = Signer::Azure(store.credentials().clone());
            Ok(Parts {
                objects: Adapter::wrap(store.clone(), url.provider),
                pages: store,
                s3: None,
                light: None,
                signer,
            })
        }
    }
}

/// A client that does not sign bodies, where that is as safe.
fn light(builder: &AmazonS3Builder) -> Option<AmazonS3Builder> {
    let said = |key| builder.get_config_value(&key);
    let endpoint = said(AmazonS3ConfigKey::S3Endpoint).or_else(|| said(AmazonS3ConfigKey::Endpoint));
    let said = std::env::var("AWS_UNSIGNED_PAYLOAD").ok();
    let builder = builder.clone().with_unsigned_payload(true);
    match Vouched::at(endpoint.as_deref(), said.as_deref()) {
        Vouched::Signed => None,
        Vouched::ByTls => Some(builder),
        Vouched::Summed => Some(builder.with_checksum_algorithm(Checksum::CRC64NVME)),
    }
}

fn unusable(url: &StoreUrl) -> impl Fn(object_store::Error) -> Error {
    let url = url.to_string();
    move |error| explain(&url, &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where the requests really go decides.
    #[test]
    fn an_address_that_is_for_s3_alone_counts_first() {
        let here = || AmazonS3Builder::new().with_endpoint("http://127.0.0.1:9000");
        assert!(light(&here()).is_some());
        assert!(light(&here().with_config(AmazonS3ConfigKey::S3Endpoint, "http://10.0.0.7:9000")).is_none());
        assert!(light(&here().with_config(AmazonS3ConfigKey::S3Endpoint, "https://10.0.0.7:9000")).is_some());
    }

    /// A service that answers the first request on a connection, and resets that when the next one comes.
    fn forgetful(connections: usize) -> (String, std::thread::JoinHandle<()>) {
        use std::io::{Read, Write};
        const GONE: &str = "<DeleteResult><Deleted><Key>a</Key></Deleted></DeleteResult>";
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", server.local_addr().unwrap());
        let served = std::thread::spawn(move || {
            for _ in 0..connections {
                let (mut stream, _) = server.accept().unwrap();
                let (mut text, mut part) = (Vec::new(), [0; 4096]);
                while !text.ends_with(b"</Delete>") && !text.ends_with(b"the body") {
                    let n = stream.read(&mut part).unwrap();
                    text.extend_from_slice(&part[..n]);
                }
                let head = format!("HTTP/1.1 200 OK\r\netag: \"e\"\r\ncontent-length: {}\r\n\r\n{GONE}", GONE.len());
                stream.write_all(head.as_bytes()).unwrap();
                // What was not read when it is closed has it reset.
                let _ = stream.peek(&mut part[..1]);
            }
        });
        (endpoint, served)
    }

    #[test]
    fn a_connection_that_is_reset_when_it_is_used_again_costs_nothing() {
        use futures_util::{StreamExt, TryStreamExt};
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(keys.path(), "[default]\naws_access_key_id = a\naws_secret_access_key = b\n").unwrap();
        let credentials = Some(CredentialsFile { file: keys.path().to_owned(), profile: None });
        let (endpoint, served) = forgetful(4);
        let region = Some("eu-west-1".to_owned());
        let options = CloudOptions { endpoint: Some(endpoint), region, credentials, ..CloudOptions::default() };
        let store = connect(&"s3://b/p".parse().unwrap(), &options, &Arc::default()).unwrap().objects;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            for _ in 0..2 {
                let keys = futures_util::stream::iter([Ok(object_store::path::Path::from("a"))]).boxed();
                let gone: Vec<_> = store.delete_stream(keys).try_collect().await.unwrap();
                assert_eq!(gone.len(), 1);
                let new = object_store::PutMode::Create.into();
                store.put_opts(&object_store::path::Path::from("b"), "the body".into(), new).await.unwrap();
            }
        });
        drop((store, runtime));
        served.join().unwrap();
    }
}
