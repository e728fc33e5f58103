//! Adds to a request what the client library cannot express, and records the reply that the library would not pass on.
//!
//! The library still builds, authorizes and sends the request, so endpoints, encryption settings, limits and retries
//! apply as usual. The amendment travels in a task-local variable, because several calls drop request extensions.

use std::future::Future;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderMap, HeaderValue, Method};
use nexus_kernel::error::{Error, Result};
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path as Key;
use object_store::{ClientOptions, ObjectStoreExt};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

use super::Inner;
use super::prefix::{ALIAS, percent_encode};

/// The most bytes of a reply that are recorded. Tag sets and copy results are far smaller.
const MAX_BODY_BYTES: usize = 256 << 10;
const COPY_SOURCES: [&str; 3] = ["x-amz-copy-source", "x-goog-copy-source", "x-ms-copy-source"];
/// The start of every header name that configures encryption at S3.
pub(super) const ENCRYPTION: &str = "x-amz-server-side-encryption";

type Failure = Box<dyn std::error::Error + Send + Sync>;

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// Changes to the requests for one key.
#[derive(Default)]
pub(crate) struct Amendment {
    /// Replaces the method.
    pub method: Option<Method>,
    /// Appends a slash to the key, which names a directory marker.
    pub is_marker: bool,
    /// Added to the query.
    pub query: Option<&'static str>,
    /// Added to the headers.
    pub headers: HeaderMap,
    /// Whether the body of the reply is recorded.
    pub records_body: bool,
}

/// A successful reply.
#[derive(Default)]
pub(crate) struct Reply {
    /// All of its headers.
    pub headers: HeaderMap,
    /// Its body, if the amendment asked for it.
    pub body: String,
}

/// Signs a request again after it was changed.
#[derive(Clone)]
pub(crate) enum Signer {
    /// With these credentials, for this region.
    S3(AwsCredentialProvider, String),
    /// With these credentials, if they are a shared key.
    Azure(AzureCredentialProvider),
    /// The authorization does not depend on the request.
    None,
}

/// Wraps a connector so that its clients apply amendments.
#[derive(Debug)]
pub(crate) struct Amending<T>(pub T);

struct Call {
    key: Key,
    amendment: Amendment,
    signer: Signer,
    /// The percent-encoded prefix that [`ALIAS`] stands for.
    aliased: Option<String>,
    reply: Mutex<Option<Reply>>,
}

impl Inner {
    /// Runs a call of the client library for `key`, and returns its result with the last reply if that succeeded.
    pub(super) async fn send<T>(
        &self,
        key: &Key,
        amendment: Amendment,
        request: impl Future<Output = T>,
    ) -> (T, Option<Reply>) {
        let aliased = self.is_aliased.then(|| percent_encode(&self.prefix));
        let (key, signer) = (key.clone(), self.signer.clone());
        let call = Arc::new(Call { key, amendment, signer, aliased, reply: Mutex::default() });
        let result = CALL.scope(call.clone(), request).await;
        (result, call.reply.lock().take())
    }

    /// Runs a call of the client library for `key`, and translates its error.
    pub(super) async fn call<T>(
        &self,
        key: &Key,
        amendment: Amendment,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        self.send(key, amendment, request).await.0.map_err(|error| self.failed(&error))
    }

    /// Sends an amended HEAD request for `key`. The reply need not be one that the client library can parse.
    pub(super) async fn try_exchange(&self, key: &Key, amendment: Amendment) -> object_store::Result<Reply> {
        match self.send(key, amendment, self.objects.head(key)).await {
            (_, Some(reply)) => Ok(reply),
            (head, None) => head.map(|_| Reply::default()),
        }
    }

    /// [`Inner::try_exchange`] with the error translated and counted.
    pub(super) async fn exchange(&self, key: &Key, amendment: Amendment) -> Result<Reply> {
        self.try_exchange(key, amendment).await.map_err(|error| self.failed(&error))
    }
}

impl Amendment {
    /// One that only adds headers.
    pub(super) fn with_headers(headers: impl IntoIterator<Item = (String, String)>) -> Result<Amendment> {
        // As bytes, since a stored value may be UTF-8, and only ASCII is accepted as a string.
        let parse =
            |(name, value): (String, String)| Some((name.try_into().ok()?, value.into_bytes().try_into().ok()?));
        let headers = headers.into_iter().map(parse).collect::<Option<_>>().ok_or(Error::Invalid)?;
        Ok(Amendment { headers, ..Amendment::default() })
    }
}

impl Reply {
    /// The value of a header.
    pub(super) fn header(&self, name: &str) -> Option<String> {
        self.headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    }
}

impl<T: HttpConnector> HttpConnector for Amending<T> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Amending(self.0.connect(options)?)))
    }
}

#[async_trait]
impl HttpService for Amending<HttpClient> {
    async fn call(&self, mut request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        // The same task also fetches access tokens.
        let Some(call) = CALL.try_with(Arc::clone).ok().filter(|call| call.is_for(&request)) else {
            return self.0.execute(request).await;
        };
        call.reply.lock().take();
        let amended = call.amend(&mut request).await;
        amended.map_err(|error| HttpError::new(HttpErrorKind::Unknown, std::io::Error::other(error)))?;
        call.record(self.0.execute(request).await?).await
    }
}

impl Call {
    fn is_for(&self, request: &HttpRequest) -> bool {
        percent_decode_str(request.uri().path()).decode_utf8_lossy().ends_with(&format!("/{}", self.key))
    }

    async fn amend(&self, request: &mut HttpRequest) -> std::result::Result<(), Failure> {
        let Amendment { method, is_marker, query, headers, .. } = &self.amendment;
        if method.is_none() && !is_marker && query.is_none() && headers.is_empty() && self.aliased.is_none() {
            return Ok(());
        }
        let resolve = |text: &str| self.aliased.as_ref().map_or(text.to_owned(), |real| text.replacen(ALIAS, real, 1));
        let mut uri = request.uri().clone().into_parts();
        let path = resolve(request.uri().path()) + if *is_marker { "/" } else { "" };
        let query = request.uri().query().into_iter().chain(*query).collect::<Vec<_>>().join("&");
        uri.path_and_query = Some(if query.is_empty() { path } else { format!("{path}?{query}") }.parse()?);
        *request.uri_mut() = uri.try_into()?;
        for name in COPY_SOURCES {
            if let Some(source) = request.headers_mut().get_mut(name) {
                *source = resolve(source.to_str()?).try_into()?;
                source.set_sensitive(true);
            }
        }
        if let Some(method) = method {
            *request.method_mut() = method.clone();
        }
        if request.method() == Method::PUT {
            request.headers_mut().entry(CONTENT_LENGTH).or_insert(HeaderValue::from(0));
        }
        // Encryption that the user has configured takes precedence over the object's.
        let is_encrypted = request.headers().keys().any(|name| name.as_str().starts_with(ENCRYPTION));
        for (name, value) in headers.iter().filter(|(name, _)| !is_encrypted || !name.as_str().starts_with(ENCRYPTION))
        {
            request.headers_mut().insert(name, value.clone());
        }
        self.signer.sign(request).await
    }

    async fn record(&self, response: HttpResponse) -> std::result::Result<HttpResponse, HttpError> {
        if !response.status().is_success() {
            return Ok(response);
        }
        let (mut head, mut body) = response.into_parts();
        let mut reply = Reply { headers: head.headers.clone(), body: String::new() };
        // The client library fails on a header that is not ASCII, such as a file name in Content-Disposition.
        for (name, _) in reply.headers.iter().filter(|(_, value)| value.to_str().is_err()) {
            head.headers.remove(name);
        }
        if self.amendment.records_body {
            let (mut stream, mut bytes) = (body.bytes_stream(), Vec::new());
            while bytes.len() < MAX_BODY_BYTES
                && let Some(piece) = stream.next().await
            {
                bytes.extend_from_slice(&piece?);
            }
            reply.body = String::from_utf8_lossy(&bytes).into_owned();
            body = bytes.into();
        }
        *self.reply.lock() = Some(reply);
        Ok(HttpResponse::from_parts(head, body))
    }
}

impl Signer {
    /// Replaces the signature of a request, if it has one.
    pub(crate) async fn sign(&self, request: &mut HttpRequest) -> std::result::Result<(), Failure> {
        let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let Some(authorization) = header("authorization") else { return Ok(()) };
        match self {
            Signer::S3(credentials, region) => {
                // The body is unchanged, so its hash is reused. It is not hexadecimal if bodies are unsigned.
                let hash = header("x-amz-content-sha256").and_then(|digits| hex::decode(digits).ok());
                for name in ["authorization", "x-amz-security-token", "x-amz-s3session-token"] {
                    request.headers_mut().remove(name);
                }
                let credential = credentials.get_credential().await?;
                let authorizer = AwsAuthorizer::new(&credential, "s3", region).with_sign_payload(hash.is_some());
                authorizer.try_authorize(request, hash.as_deref())?;
            }
            Signer::Azure(credentials) => {
                if let Some((account, _)) = authorization.strip_prefix("SharedKey ").and_then(|key| key.split_once(':'))
                {
                    request.headers_mut().remove(AUTHORIZATION);
                    let credential = credentials.get_credential().await?;
                    AzureAuthorizer::new(&credential, account).try_authorize(request)?;
                }
            }
            Signer::None => {}
        }
        Ok(())
    }
}
