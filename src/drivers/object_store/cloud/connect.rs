//! Builds the clients for a bucket. Credentials come from the provider's usual sources and are sent nowhere else.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_errors::CodedError;
use nexus_kernel::error::{Error, Result};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::AzureConfigKey;
use object_store::client::{HttpClient, HttpConnector};
use object_store::list::PaginatedListStore;
use object_store::memory::InMemory;
use object_store::{ClientOptions, ObjectStore};

use super::adapter::Adapter;
use super::bucket::{Amending, Signer};
use super::credentials::{self, Environment, HttpSettings, SleepAware};
use super::credentials_file::CredentialsFile;
use super::directory::DirectoryStore;
use super::failure::explain;
use super::transport::{Attempts, Connector, PayloadSigning, WithMd5};
use super::url::{Provider, StoreUrl};

/// The timeouts for connecting, and for keeping an idle connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Connection settings for a bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CloudOptions {
    /// The service's address, if it is not the default. For example, `http://127.0.0.1:9000`.
    pub endpoint: Option<String>,
    /// The bucket's region (S3 only).
    pub region: Option<String>,
    /// A file with credentials, used instead of those in the environment.
    pub credentials: Option<CredentialsFile>,
    /// The inactivity timeout: an attempt fails if no bytes are transferred for this long.
    pub silence: Duration,
    /// How long a request is retried, counted from its first attempt.
    pub deadline: Duration,
    /// The deadline while the service asks for fewer requests, if it differs.
    pub throttled_deadline: Option<Duration>,
    /// Whether redirects are followed. Their target gets no signature, but it does get a session token.
    pub follows_redirects: bool,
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
            follows_redirects: true,
        }
    }
}

impl CloudOptions {
    /// The service that requests for `url` go to, also if the environment or a profile names it. `None` is the default one.
    pub fn resolved_endpoint(&self, url: &StoreUrl) -> Result<Option<String>> {
        let environment = Environment::of_process();
        let endpoint = match url.provider {
            Provider::S3 => {
                let (builder, _) = credentials::s3(&url.bucket, self, &environment).map_err(unavailable)?;
                let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
                keys.iter().find_map(|key| builder.get_config_value(key))
            }
            Provider::Gcs => self.endpoint.clone().or(environment.get("GOOGLE_BASE_URL").map(str::to_owned)),
            Provider::Azure => {
                let (builder, _) = credentials::azure(self, &environment).map_err(unavailable)?;
                let keys = [AzureConfigKey::Endpoint, AzureConfigKey::AccountName];
                keys.iter().find_map(|key| builder.get_config_value(key))
            }
            Provider::Folder | Provider::Memory => None,
        };
        Ok(endpoint.map(|endpoint| endpoint.trim_end_matches('/').to_owned()))
    }
}

/// All the clients of one bucket.
pub(crate) struct Parts {
    /// The general client.
    pub objects: Arc<dyn ObjectStore>,
    /// The client for paginated listings.
    pub pages: Arc<dyn PaginatedListStore>,
    /// The underlying S3 client and the region that it signs for.
    pub s3: Option<(AmazonS3, String)>,
    /// A cheaper client for single-request puts that does not sign bodies, where that is safe. A service may reject it.
    pub unsigned_client: Option<Arc<dyn ObjectStore>>,
    /// Signs the requests that an attached bucket amends.
    pub signer: Signer,
}

/// The clients of a store.
pub(crate) struct Clients {
    /// The general client.
    pub objects: Arc<dyn ObjectStore>,
    /// See [`Parts::unsigned_client`].
    pub unsigned_client: Option<Arc<dyn ObjectStore>>,
}

/// A client for the requests to S3 that are made without the client library.
pub(super) fn s3_client(options: &CloudOptions) -> object_store::Result<HttpClient> {
    // `connect_parts` has already reported any mistake in these settings.
    let http = credentials::s3_http(options, &Environment::of_process()).unwrap_or_default();
    let client = http_options(options, &http);
    Connector::new(options, &Arc::default()).with_settings(http).connect(&client)
}

fn http_options(options: &CloudOptions, http: &HttpSettings) -> ClientOptions {
    let client = ClientOptions::new().with_timeout_disabled().with_read_timeout(options.silence);
    http.apply(client.with_connect_timeout(CONNECT_TIMEOUT).with_pool_idle_timeout(IDLE_TIMEOUT))
}

/// Builds the clients of a store, without sending a request.
pub(super) fn connect(url: &StoreUrl, options: &CloudOptions, attempts: &Arc<Attempts>) -> Result<Clients> {
    let only = |objects| Ok(Clients { objects, unsigned_client: None });
    match url.provider {
        Provider::Folder => only(Arc::new(DirectoryStore::new(Path::new(&url.bucket)))),
        Provider::Memory => only(Arc::new(InMemory::new())),
        _ => connect_parts(url, options, attempts)
            .map(|parts| Clients { objects: parts.objects, unsigned_client: parts.unsigned_client }),
    }
}

/// Builds all the clients of a bucket, without sending a request.
pub(super) fn connect_parts(url: &StoreUrl, options: &CloudOptions, attempts: &Arc<Attempts>) -> Result<Parts> {
    // This only fails if a provider is already installed.
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let environment = Environment::of_process();
    let connector = Connector::new(options, attempts);
    let retry = connector.resume_config();
    match url.provider {
        Provider::S3 => {
            let (builder, http) = credentials::s3(&url.bucket, options, &environment).map_err(unavailable)?;
            let client = http_options(options, &http);
            let md5_signer = Arc::new(OnceLock::new());
            let connector = WithMd5 { inner: connector.with_settings(http), signer: md5_signer.clone() };
            let builder = builder.with_http_connector(Amending(connector));
            let region = builder.get_config_value(&AmazonS3ConfigKey::Region).unwrap_or_else(|| "us-east-1".to_owned());
            let builder = builder.with_client_options(client).with_retry(retry);
            let unsigned_client =
                unsigned_client(&builder).map(|builder| builder.build().map_err(unusable(url))).transpose()?;
            let unsigned_client = unsigned_client.map(|store| Adapter::wrap(store, url.provider));
            let store = builder.build().map_err(unusable(url))?;
            let (objects, pages) = (Adapter::wrap(store.clone(), url.provider), Arc::new(store.clone()));
            let signer = Signer::S3(store.credentials().clone(), region.clone());
            md5_signer.get_or_init(|| signer.clone());
            Ok(Parts { objects, pages, s3: Some((store, region)), unsigned_client, signer })
        }
        Provider::Gcs => {
            let (builder, http) = credentials::google(options, &environment).map_err(unavailable)?;
            let client = http_options(options, &http);
            let builder =
                builder.with_bucket_name(&url.bucket).with_http_connector(Amending(connector.with_settings(http)));
            let builder = builder.with_client_options(client).with_retry(retry);
            let template = builder.clone();
            let tokens = SleepAware::new(move || Ok(template.clone().build()?.credentials().clone()));
            let store =
                Arc::new(builder.with_credentials(tokens.map_err(unusable(url))?).build().map_err(unusable(url))?);
            Ok(Parts { objects: store.clone(), pages: store, s3: None, unsigned_client: None, signer: Signer::None })
        }
        Provider::Folder | Provider::Memory => Err(Error::Unavailable(format!(
            "{url} is not a bucket: use s3://, gs:// or az:// (for a local directory, use mount --bind)"
        ))),
        Provider::Azure => {
            let (builder, http) = credentials::azure(options, &environment).map_err(unavailable)?;
            let client = http_options(options, &http);
            let builder =
                builder.with_container_name(&url.bucket).with_http_connector(Amending(connector.with_settings(http)));
            let builder = builder.with_client_options(client).with_retry(retry);
            let template = builder.clone();
            let tokens = SleepAware::new(move || Ok(template.clone().build()?.credentials().clone()));
            let store =
                Arc::new(builder.with_credentials(tokens.map_err(unusable(url))?).build().map_err(unusable(url))?);
            let signer = Signer::Azure(store.credentials().clone());
            Ok(Parts {
                objects: Adapter::wrap(store.clone(), url.provider),
                pages: store,
                s3: None,
                unsigned_client: None,
                signer,
            })
        }
    }
}

/// A client that does not sign bodies, if that is safe for the endpoint.
fn unsigned_client(builder: &AmazonS3Builder) -> Option<AmazonS3Builder> {
    let setting = |key| builder.get_config_value(&key);
    let endpoint = setting(AmazonS3ConfigKey::S3Endpoint).or_else(|| setting(AmazonS3ConfigKey::Endpoint));
    let setting = std::env::var("AWS_UNSIGNED_PAYLOAD").ok();
    let builder = builder.clone().with_unsigned_payload(true);
    match PayloadSigning::at(endpoint.as_deref(), setting.as_deref()) {
        PayloadSigning::Signed => None,
        PayloadSigning::TlsOnly => Some(builder),
        PayloadSigning::Checksummed => Some(builder.with_checksum_algorithm(Checksum::CRC64NVME)),
    }
}

fn unusable(url: &StoreUrl) -> impl Fn(object_store::Error) -> Error {
    let url = url.to_string();
    move |error| explain(&url, &error)
}

/// A store with unusable credentials or settings counts as unavailable.
fn unavailable(error: CodedError) -> Error {
    Error::Unavailable(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The endpoint that actually receives the requests decides.
    #[test]
    fn the_s3_specific_endpoint_takes_precedence() {
        let here = || AmazonS3Builder::new().with_endpoint("http://127.0.0.1:9000");
        assert!(unsigned_client(&here()).is_some());
        assert!(unsigned_client(&here().with_config(AmazonS3ConfigKey::S3Endpoint, "http://10.0.0.7:9000")).is_none());
        assert!(unsigned_client(&here().with_config(AmazonS3ConfigKey::S3Endpoint, "https://10.0.0.7:9000")).is_some());
    }

    /// A server that answers the first request on each connection, and resets the connection at the second.
    fn resetting_server(connections: usize) -> (String, std::thread::JoinHandle<()>) {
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
                // Closing with unread data sends a reset.
                let _ = stream.peek(&mut part[..1]);
            }
        });
        (endpoint, served)
    }

    #[test]
    fn a_reset_of_a_reused_connection_is_retried() {
        use futures_util::{StreamExt, TryStreamExt};
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(keys.path(), "[default]\naws_access_key_id = a\naws_secret_access_key = b\n").unwrap();
        let credentials = Some(CredentialsFile { file: keys.path().to_owned(), profile: None });
        let (endpoint, served) = resetting_server(4);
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
