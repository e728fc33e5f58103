//! Uploads a blob atomically: a small one in one request, a large one in concurrent parts.

mod ballast;
pub(super) mod multipart_cleanup;

use bytes::{Bytes, BytesMut};
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::{BlobSource, BoxFuture};
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStoreExt, PutMode, PutPayload, PutResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::super::transfer::PartMemory;
use super::failure::{explain, is_unsupported_request};
use super::fence::Fence;
use super::versioning::Age;
use super::{CloudStore, Remote};

/// The part size. S3 requires at least 5 MiB, and allows 10,000 parts.
const PART: usize = 8 << 20;
/// The largest single-request upload: a full segment plus the overhead of encryption.
const MAX_SINGLE_PUT_BYTES: usize = PART + (64 << 10);
/// The memory charged for a request with a mapped body: an upper bound on its connection's buffers.
const MAPPED_BODY_BYTES: u64 = 1 << 20;

type Upload = Box<dyn MultipartUpload>;
type Sending = FuturesUnordered<BoxFuture<'static, Result<()>>>;

/// Uploads a blob, if this daemon holds the claim.
pub(super) async fn put(store: &CloudStore, id: BlobId, source: &mut dyn BlobSource) -> Result<()> {
    let counters = &store.remote.counters;
    if source.is_content() && counters.is_ballast_in_use.load(Ordering::Relaxed) {
        return Err(Error::Unavailable(format!("{} is full, and space is being freed there", store.remote.name)));
    }
    if source.len() <= MAX_SINGLE_PUT_BYTES as u64 {
        put_whole(store, id, source).await?;
    } else {
        check_claim(store).await?;
        put_parts(store, id, source).await?;
    }
    counters.is_full.store(false, Ordering::Relaxed);
    Ok(())
}

/// Starts checking the claim right away, not only when the future is polled.
fn check_claim(store: &CloudStore) -> BoxFuture<'static, Result<()>> {
    store.spawn(CloudStore::check_claim(store.remote.clone(), store.fence.clone()))
}

async fn put_whole(store: &CloudStore, id: BlobId, source: &mut dyn BlobSource) -> Result<()> {
    let reserved = store.memory.take_part(if source.map() { MAPPED_BODY_BYTES } else { source.len() }).await;
    // The check runs while the bytes are read.
    let check = check_claim(store);
    let bytes = next_part(source, MAX_SINGLE_PUT_BYTES)?;
    check_len(id, bytes.len() as u64, source)?;
    let remote = store.remote.clone();
    let len = bytes.len() as u64;
    let put = async move {
        let put = remote.put_new(&remote.blob(id), bytes.into()).await;
        drop(reserved);
        put.map_err(|error| remote.upload_failed(&error))?;
        remote.counters.bytes_up.fetch_add(len, Ordering::Relaxed);
        Ok(())
    };
    // A backup takes effect just by existing, and nothing may be written where a directory store's disk is missing.
    // Both must wait for the check.
    let is_harmless = source.is_content() && store.leftovers.is_none();
    if is_harmless && store.fence.as_ref().is_some_and(Fence::is_fresh) {
        let (check, put) = join(check, store.spawn(put)).await;
        return check.and(put);
    }
    check.await?;
    store.spawn(put).await
}

impl Remote {
    /// Creates an object in one request. Fails if it exists.
    pub(super) async fn put_new(&self, key: &Key, body: PutPayload) -> object_store::Result<()> {
        let stored = self.put_unsigned_or_signed(key, body).await?;
        self.note_version(stored.version.as_deref(), Age::New).await;
        Ok(())
    }

    async fn put_unsigned_or_signed(&self, key: &Key, body: PutPayload) -> object_store::Result<PutResult> {
        let options = || self.conditional(PutMode::Create);
        let unsigned_client =
            self.unsigned_client.as_ref().filter(|_| !self.is_unsigned_refused.load(Ordering::Relaxed));
        if let Some(unsigned_client) = unsigned_client {
            self.counters.puts.fetch_add(1, Ordering::Relaxed);
            match unsigned_client.put_opts(key, body.clone(), options()).await {
                Err(error) if is_unsupported_request(&error) => {}
                other => return other,
            }
        }
        self.counters.puts.fetch_add(1, Ordering::Relaxed);
        let stored = self.objects.put_opts(key, body, options()).await?;
        if unsigned_client.is_some() && !self.is_unsigned_refused.swap(true, Ordering::Relaxed) {
            tracing::info!("{}: the service rejects unsigned bodies; signing them from now on", self.name);
        }
        Ok(stored)
    }
}

async fn put_parts(store: &CloudStore, id: BlobId, source: &mut dyn BlobSource) -> Result<()> {
    let upload = store.spawn(begin(store.remote.clone(), id)).await?;
    put_begun(store, id, source, upload).await
}

/// Sends all parts of an upload and completes it, or aborts it on failure.
async fn put_begun(store: &CloudStore, id: BlobId, source: &mut dyn BlobSource, mut upload: Upload) -> Result<()> {
    let mut sending = Sending::new();
    let sent = send_parts(store, id, source, &mut upload, &mut sending).await;
    // A part that arrives after the abort could be left behind.
    while sending.next().await.is_some() {}
    let remote = store.remote.clone();
    let end = store.spawn(async move {
        let done = match sent {
            Ok(()) => {
                remote.counters.puts.fetch_add(1, Ordering::Relaxed);
                upload.complete().await.map(drop).map_err(|error| remote.upload_failed(&error))
            }
            Err(error) => Err(error),
        };
        if done.is_err()
            && let Err(left) = upload.abort().await
        {
            tracing::warn!(
                "cannot abort the upload of blob {:016x}, so its parts remain: {}",
                id.0,
                explain(&remote.name, &left)
            );
        }
        done
    });
    end.await
}

/// Starts a multipart upload while checking that the blob does not exist. That is enough, because no other writer uses
/// this id.
async fn begin(remote: Arc<Remote>, id: BlobId) -> Result<Upload> {
    let key = remote.blob(id);
    remote.counters.puts.fetch_add(1, Ordering::Relaxed);
    let (existing, begun) = join(remote.len(id), remote.objects.put_multipart(&key)).await;
    let refused = match existing {
        Err(Error::NotFound) => return begun.map_err(|error| remote.upload_failed(&error)),
        Ok(_) => Error::Exists,
        Err(error) => error,
    };
    if let Ok(mut upload) = begun
        && let Err(left) = upload.abort().await
    {
        tracing::warn!("cannot abort the upload of blob {:016x}: {}", id.0, explain(&remote.name, &left));
    }
    Err(refused)
}

/// Sends all parts. After a failure, those in `sending` are still in flight.
async fn send_parts(
    store: &CloudStore,
    id: BlobId,
    source: &mut dyn BlobSource,
    upload: &mut Upload,
    sending: &mut Sending,
) -> Result<()> {
    let mut total = 0;
    loop {
        // Any finished part frees memory, whichever upload it belongs to.
        let reserved = store.memory.take_part(source.len().min(PART as u64)).await;
        while let Some(Some(ended)) = sending.next().now_or_never() {
            ended?;
        }
        let part = next_part(source, PART)?;
        if part.is_empty() {
            break;
        }
        total += part.len() as u64;
        sending.push(send_part(store, upload, part, reserved));
    }
    while let Some(ended) = sending.next().await {
        ended?;
    }
    check_len(id, total, source)
}

/// Starts sending a part. The future resolves when it is stored.
fn send_part(
    store: &CloudStore,
    upload: &mut Upload,
    part: Bytes,
    reserved: PartMemory,
) -> BoxFuture<'static, Result<()>> {
    let (remote, len) = (store.remote.clone(), part.len() as u64);
    remote.counters.puts.fetch_add(1, Ordering::Relaxed);
    let sending = upload.put_part(PutPayload::from(part));
    store.spawn(async move {
        let sent = sending.await;
        drop(reserved);
        sent.map_err(|error| remote.upload_failed(&error))?;
        remote.counters.bytes_up.fetch_add(len, Ordering::Relaxed);
        Ok(())
    })
}

/// Reads the next `size` bytes of a source, or fewer at its end.
fn next_part(source: &mut dyn BlobSource, size: usize) -> Result<Bytes> {
    let most = source.len().min(size as u64) as usize;
    let first = source.next(size)?;
    // Most sources return everything at once.
    if first.len() >= most || first.is_empty() {
        return Ok(first);
    }
    let mut part = BytesMut::with_capacity(most);
    part.extend_from_slice(&first);
    while part.len() < size {
        let piece = source.next(size - part.len())?;
        if piece.is_empty() {
            break;
        }
        part.extend_from_slice(&piece);
    }
    Ok(part.freeze())
}

fn check_len(id: BlobId, read_bytes: u64, source: &dyn BlobSource) -> Result<()> {
    if read_bytes == source.len() {
        return Ok(());
    }
    Err(Error::Io(format!("blob {:016x}: read {read_bytes} bytes, expected {}", id.0, source.len())))
}

#[cfg(test)]
mod tests;
