//! [`Limited`]: a client wrapper that makes each request wait for the store's limits.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result, UploadPart,
};

use super::{Direction, Limiter, Urgency};

/// A rate-limited client. A request's priority is the [`Urgency`] in its extensions, and defaults to demand. A retried
/// request is charged once. Reads and uploads carry the limiter in their extensions, which tells the HTTP client when
/// the store is being closed.
#[derive(Debug)]
pub(crate) struct Limited {
    inner: Arc<dyn ObjectStore>,
    limiter: Arc<Limiter>,
}

impl Limited {
    /// Wraps `inner` with the limits of `limiter`.
    pub(crate) fn new(inner: Arc<dyn ObjectStore>, limiter: Arc<Limiter>) -> Limited {
        Limited { inner, limiter }
    }
}

impl fmt::Display for Limited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

/// The bytes that a request asks for, or 0 if that is unknown.
fn wanted(range: Option<&GetRange>) -> u64 {
    match range {
        Some(GetRange::Bounded(Range { start, end })) => end.saturating_sub(*start),
        Some(GetRange::Suffix(bytes)) => *bytes,
        Some(GetRange::Offset(_)) | None => 0,
    }
}

/// A stream that holds a request permit until it is dropped.
fn limited_stream<T: Send + 'static>(
    limiter: &Arc<Limiter>,
    begin: impl FnOnce() -> BoxStream<'static, T> + Send + 'static,
) -> BoxStream<'static, T> {
    let limiter = limiter.clone();
    let begun = async move {
        let permit = limiter.begin(Direction::Down, 0, Urgency::Demand).await;
        begin().inspect(move |_| {
            let _held = &permit;
        })
    };
    begun.into_stream().flatten().boxed()
}

#[async_trait]
impl ObjectStore for Limited {
    async fn put_opts(&self, location: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        let _permit = self.limiter.begin(Direction::Up, payload.content_length() as u64, Urgency::Demand).await;
        options.extensions.insert(self.limiter.clone());
        self.inner.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        mut options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let _permit = self.limiter.begin(Direction::Up, 0, Urgency::Demand).await;
        options.extensions.insert(self.limiter.clone());
        let inner = self.inner.put_multipart_opts(location, options).await?;
        Ok(Box::new(LimitedUpload { inner, limiter: self.limiter.clone() }) as Box<dyn MultipartUpload>)
    }

    async fn get_opts(&self, location: &Path, mut options: GetOptions) -> Result<GetResult> {
        let bytes = if options.head { 0 } else { wanted(options.range.as_ref()) };
        let urgency = options.extensions.get::<Urgency>().copied().unwrap_or(Urgency::Demand);
        let permit = self.limiter.begin(Direction::Down, bytes, urgency).await;
        options.extensions.insert(self.limiter.clone());
        let mut result = self.inner.get_opts(location, options).await?;
        result.payload = match result.payload {
            GetResultPayload::Stream(stream) => {
                let held = stream.inspect(move |_| {
                    let _held = &permit;
                });
                GetResultPayload::Stream(held.boxed())
            }
            // An open local file needs no further requests.
            file => file,
        };
        Ok(result)
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let bytes = ranges.iter().map(|range| range.end.saturating_sub(range.start)).sum();
        let _permit = self.limiter.begin(Direction::Down, bytes, Urgency::Demand).await;
        self.inner.get_ranges(location, ranges).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let inner = self.inner.clone();
        limited_stream(&self.limiter, move || inner.delete_stream(locations))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (inner, prefix) = (self.inner.clone(), prefix.cloned());
        limited_stream(&self.limiter, move || inner.list(prefix.as_ref()))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        let (inner, prefix, offset) = (self.inner.clone(), prefix.cloned(), offset.clone());
        limited_stream(&self.limiter, move || inner.list_with_offset(prefix.as_ref(), &offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let _permit = self.limiter.begin(Direction::Down, 0, Urgency::Demand).await;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let _permit = self.limiter.begin(Direction::Up, 0, Urgency::Demand).await;
        self.inner.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        let _permit = self.limiter.begin(Direction::Up, 0, Urgency::Demand).await;
        self.inner.rename_opts(from, to, options).await
    }
}

/// A rate-limited multipart upload.
#[derive(Debug)]
struct LimitedUpload {
    inner: Box<dyn MultipartUpload>,
    limiter: Arc<Limiter>,
}

#[async_trait]
impl MultipartUpload for LimitedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (bytes, limiter) = (data.content_length() as u64, self.limiter.clone());
        let part = self.inner.put_part(data);
        Box::pin(async move {
            let _permit = limiter.begin(Direction::Up, bytes, Urgency::Demand).await;
            part.await
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let _permit = self.limiter.begin(Direction::Up, 0, Urgency::Demand).await;
        self.inner.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        let _permit = self.limiter.begin(Direction::Up, 0, Urgency::Demand).await;
        self.inner.abort().await
    }
}
