//! [`Adapter`]: hides the differences between services that take a second request to resolve. These cannot be handled
//! in the HTTP client, because each request is signed.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UpdateVersion,
};
use tokio::time::Instant;

use super::failure::is_unsupported_request;
use super::transport::{Cause, CopyStatus, Fault};
use super::url::Provider;

/// How long Azure may take for a copy, and the first and the longest pause between two checks.
const COPY_DEADLINE: Duration = Duration::from_secs(600);
const COPY_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// How the condition of a PUT to S3 is enforced; an extension of [`PutOptions`]. Without one, the service enforces the
/// condition if it can, and it is checked beforehand otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fencing {
    /// The service must enforce the condition.
    On,
    /// The condition is checked with a HEAD request, and the PUT has none. Another writer can get in between.
    Off,
}

/// A client that behaves the same for every service.
#[derive(Debug)]
pub(crate) struct Adapter<S> {
    inner: S,
    provider: Provider,
    get_form: EtagForm,
    put_form: EtagForm,
}

/// The form in which a service matches an ETag in `If-Match`. HTTP requires quotes, but Ceph matches only without.
/// Both forms name the same version, so trying the second after the first has failed is safe.
#[derive(Debug, Default)]
struct EtagForm {
    /// Set once a request has succeeded.
    is_quoted: OnceLock<bool>,
}

impl EtagForm {
    async fn send<T, F: Future<Output = Result<T>>>(&self, etag: &str, request: impl Fn(String) -> F) -> Result<T> {
        // A proxy that compresses replies marks their ETags as weak, and a weak ETag never matches.
        let bare = etag.strip_prefix("W/").unwrap_or(etag).trim_matches('"');
        let form = |is_quoted| if is_quoted { format!("\"{bare}\"") } else { bare.to_owned() };
        if let Some(is_quoted) = self.is_quoted.get() {
            return request(form(*is_quoted)).await;
        }
        let (result, is_quoted) = match request(form(true)).await {
            Err(mismatch @ Error::Precondition { .. }) => match request(form(false)).await {
                Err(error) if is_unsupported_request(&error) => return Err(mismatch),
                result => (result, false),
            },
            result => (result, true),
        };
        if result.is_ok() {
            self.is_quoted.get_or_init(|| is_quoted);
        }
        result
    }
}

impl<S: ObjectStore> Adapter<S> {
    /// Wraps a client of `provider`.
    pub(super) fn wrap(inner: S, provider: Provider) -> Arc<dyn ObjectStore> {
        Arc::new(Adapter { inner, provider, get_form: EtagForm::default(), put_form: EtagForm::default() })
    }

    async fn put_conditionally(&self, key: &Path, payload: &PutPayload, options: &PutOptions) -> Result<PutResult> {
        let PutMode::Update(UpdateVersion { e_tag: Some(etag), .. }) = &options.mode else {
            return self.inner.put_opts(key, payload.clone(), options.clone()).await;
        };
        let put = |etag| {
            let mode = PutMode::Update(UpdateVersion { e_tag: Some(etag), version: None });
            self.inner.put_opts(key, payload.clone(), PutOptions { mode, ..options.clone() })
        };
        self.put_form.send(etag, put).await
    }

    async fn check_then_put(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let current = match self.inner.head(key).await {
            Ok(meta) => Some(meta.e_tag),
            Err(Error::NotFound { .. }) => None,
            Err(error) => return Err(error),
        };
        let bare = |etag: &Option<String>| {
            etag.as_deref().map(|etag| etag.strip_prefix("W/").unwrap_or(etag).trim_matches('"').to_owned())
        };
        let path = key.to_string();
        match &options.mode {
            PutMode::Create if current.is_some() => Err(Error::AlreadyExists { path, source: "it exists".into() }),
            PutMode::Update(version) if current.as_ref().map(bare) != Some(bare(&version.e_tag)) => {
                Err(Error::Precondition { path, source: "it has changed".into() })
            }
            _ => self.inner.put_opts(key, payload, PutOptions { mode: PutMode::Overwrite, ..options }).await,
        }
    }

    /// Azure may accept a copy and carry it out later. The target's size says nothing about its progress.
    async fn await_copy(&self, target: &Path) -> Result<()> {
        let (started, mut pause) = (Instant::now(), COPY_PAUSES.0);
        let problem = loop {
            let head = self.inner.get_opts(target, GetOptions::new().with_head(true)).await?;
            match head.extensions.get::<CopyStatus>() {
                None => return Ok(()),
                Some(CopyStatus::Failed) => break "the service reports that the copy failed",
                Some(CopyStatus::Pending) if started.elapsed() > COPY_DEADLINE => break "the copy does not finish",
                Some(CopyStatus::Pending) => tokio::time::sleep(pause).await,
            }
            pause = COPY_PAUSES.1.min(pause * 2);
        };
        Err(Error::Generic { store: "Azure", source: problem.into() })
    }
}

impl<S: ObjectStore> fmt::Display for Adapter<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

#[async_trait]
impl<S: ObjectStore> ObjectStore for Adapter<S> {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if self.provider != Provider::S3 || options.mode == PutMode::Overwrite {
            return self.inner.put_opts(key, payload, options).await;
        }
        let fencing = options.extensions.get::<Fencing>().copied();
        if fencing != Some(Fencing::Off) {
            let result = self.put_conditionally(key, &payload, &options).await;
            let cause = result.as_ref().err().and_then(|error| Some(Fault::behind(error)?.cause));
            if fencing.is_some() || cause != Some(Cause::NoConditions) {
                return result;
            }
        }
        self.check_then_put(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        let Some(etag) = options.if_match.clone().filter(|_| self.provider == Provider::S3) else {
            return self.inner.get_opts(key, options).await;
        };
        let get = |etag| self.inner.get_opts(key, GetOptions { if_match: Some(etag), ..options.clone() });
        self.get_form.send(&etag, get).await
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await?;
        if self.provider == Provider::Azure { self.await_copy(to).await } else { Ok(()) }
    }
}
