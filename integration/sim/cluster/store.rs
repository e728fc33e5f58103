//! [`Store`]: an S3 server that keeps its objects in memory, and can fill up, refuse requests, and lose objects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use nexus::config::StoreUrl;
use nexus_kernel::BlobId;
use nexus_sim_os::{Host, HostSettings, Link};
use parking_lot::Mutex;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::SimpleAuth;
use s3s::dto::{self, ETag, ETagCondition};
use s3s::service::S3ServiceBuilder;
use s3s::{Body, S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use tokio::net::TcpListener;

/// The bucket that the members use. The others are copies of it.
pub(crate) const BUCKET: &str = "team";
pub(super) const REGION: &str = "us-east-1";
const PREFIX: &str = "files";
const PORT: u16 = 9000;
/// Both the access key and the secret key.
const KEY: &str = "nexus-test";
const MAX_LISTED_KEYS: usize = 1000;

/// What an object holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ObjectKind {
    Backup,
    Content,
}

#[derive(Clone)]
struct Object {
    bytes: Bytes,
    version: u64,
    modified: SystemTime,
}

type Bucket = BTreeMap<String, Object>;

#[derive(Default)]
struct State {
    buckets: BTreeMap<String, Bucket>,
    versions: u64,
    /// The faults, which concern only [`BUCKET`].
    quota_bytes: Option<u64>,
    /// After this many more uploads, somebody else takes all the room that is left.
    uploads_until_full: Option<u32>,
    is_refusing: bool,
    response_delay: Duration,
    lost: Bucket,
}

#[derive(Clone)]
pub(crate) struct Store {
    pub host: Host,
    state: Arc<Mutex<State>>,
}

impl Store {
    pub(super) fn start(link: Link) -> Store {
        nexus_sim_os::set_environment("AWS_ACCESS_KEY_ID", KEY);
        nexus_sim_os::set_environment("AWS_SECRET_ACCESS_KEY", KEY);
        nexus_sim_os::set_environment("AWS_EC2_METADATA_DISABLED", "true");
        let host = Host::new(HostSettings { name: "store".to_owned(), disk_bytes: 1 << 20, link });
        let store = Store { host, state: Arc::default() };
        store.state.lock().buckets.insert(BUCKET.to_owned(), Bucket::new());
        let served = store.clone();
        host.spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime can be started").block_on(served.serve());
        });
        store
    }

    async fn serve(self) {
        let listener = TcpListener::bind((self.host.address(), PORT)).await.expect("the port is free");
        let mut builder = S3ServiceBuilder::new(self.clone());
        builder.set_access(self);
        builder.set_auth(SimpleAuth::from_single(KEY, KEY));
        let service = builder.build();
        loop {
            let (socket, _) = listener.accept().await.expect("a simulated accept does not fail");
            let service = service.clone();
            tokio::spawn(async move {
                // A client may disconnect at any time.
                let _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service).await;
            });
        }
    }

    pub(super) fn endpoint(&self) -> String {
        format!("http://{}:{PORT}", self.host.address())
    }

    pub(super) fn url(bucket: &str) -> StoreUrl {
        format!("s3://{bucket}/{PREFIX}").parse().expect("the URL is valid")
    }

    /// Copies the members' bucket at this instant. Returns the name of the copy.
    pub(crate) fn copy(&self) -> String {
        let mut state = self.state.lock();
        let name = format!("copy{}", state.buckets.len());
        let copy = state.buckets[BUCKET].clone();
        state.buckets.insert(name.clone(), copy);
        name
    }

    pub(crate) fn has_backup(&self, bucket: &str) -> bool {
        self.state.lock().buckets[bucket].keys().any(|key| kind_of(key) == Some(ObjectKind::Backup))
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    pub(super) fn set_quota(&self, quota_bytes: Option<u64>) {
        self.state.lock().quota_bytes = quota_bytes;
    }

    pub(crate) fn fill_after(&self, uploads: Option<u32>) {
        self.state.lock().uploads_until_full = uploads;
    }

    /// The keys of all objects in the members' bucket.
    pub(crate) fn keys(&self) -> Vec<String> {
        self.state.lock().buckets[BUCKET].keys().cloned().collect()
    }

    pub(super) fn set_refusing(&self, is_refusing: bool) {
        self.state.lock().is_refusing = is_refusing;
    }

    /// Delays each request. Unlike a slow link, this lets clients connect at once.
    pub(crate) fn set_response_delay(&self, delay: Duration) {
        self.state.lock().response_delay = delay;
    }

    /// The keys of the objects of a kind, oldest first.
    pub(crate) fn keys_of(&self, kind: ObjectKind) -> Vec<String> {
        self.keys().into_iter().filter(|key| kind_of(key) == Some(kind)).collect()
    }

    /// Loses an object of a kind, if there is one. `choice` counts from the oldest, and wraps around.
    pub(super) fn lose(&self, kind: ObjectKind, choice: usize) {
        let keys = self.keys_of(kind);
        if !keys.is_empty() {
            self.lose_key(&keys[choice % keys.len()]);
        }
    }

    pub(crate) fn lose_key(&self, key: &str) {
        tracing::info!("the store loses {key}");
        let state = &mut *self.state.lock();
        state.lost.extend(state.buckets.get_mut(BUCKET).expect("the bucket exists").remove_entry(key));
    }

    /// Puts the lost objects back, except those that were deleted or replaced meanwhile.
    pub(crate) fn return_lost(&self) {
        let state = &mut *self.state.lock();
        state.buckets.get_mut(BUCKET).expect("the bucket exists").append(&mut state.lost);
    }
}

fn kind_of(key: &str) -> Option<ObjectKind> {
    let id = u64::from_str_radix(key.rsplit_once("/blobs/")?.1, 16).ok()?;
    Some(if id <= BlobId::BEFORE_CONTENT.0 { ObjectKind::Backup } else { ObjectKind::Content })
}

impl State {
    fn used_bytes(&self) -> u64 {
        self.buckets[BUCKET].values().map(|object| object.bytes.len() as u64).sum()
    }

    fn bucket(&mut self, name: &str) -> S3Result<&mut Bucket> {
        if self.is_refusing && name == BUCKET {
            return Err(s3_error!(ServiceUnavailable));
        }
        self.buckets.get_mut(name).ok_or_else(|| s3_error!(NoSuchBucket))
    }

    fn get(&mut self, bucket: &str, key: &str) -> S3Result<Object> {
        self.bucket(bucket)?.get(key).cloned().ok_or_else(|| s3_error!(NoSuchKey))
    }

    fn put(&mut self, input: &dto::PutObjectInput, bytes: Bytes) -> S3Result<ETag> {
        let old = self.bucket(&input.bucket)?.get(&input.key).map(Object::e_tag);
        let matches =
            |condition: &ETagCondition| old.is_some() && (condition.is_any() || condition.as_etag() == old.as_ref());
        if input.if_match.is_some() && old.is_none() {
            return Err(s3_error!(NoSuchKey));
        }
        if !input.if_match.as_ref().is_none_or(matches) || input.if_none_match.as_ref().is_some_and(matches) {
            return Err(s3_error!(PreconditionFailed));
        }
        if let Some(uploads) = self.uploads_until_full.filter(|_| input.bucket == BUCKET) {
            self.uploads_until_full = uploads.checked_sub(1);
            if uploads == 0 {
                self.quota_bytes = Some(self.used_bytes());
            }
        }
        if input.bucket == BUCKET
            && self.quota_bytes.is_some_and(|quota| self.used_bytes() + bytes.len() as u64 > quota)
        {
            let free_bytes = self.quota_bytes.unwrap_or(0).saturating_sub(self.used_bytes());
            tracing::info!("{} does not fit: it has {} bytes, and {free_bytes} are free", input.key, bytes.len());
            let mut error = S3Error::new(S3ErrorCode::Custom("QuotaExceeded".into()));
            error.set_status_code(403.try_into().expect("the status is valid"));
            return Err(error);
        }
        self.delete(&input.bucket, &input.key)?;
        self.versions += 1;
        let object = Object { bytes, version: self.versions, modified: SystemTime::now() };
        let e_tag = object.e_tag();
        self.bucket(&input.bucket)?.insert(input.key.clone(), object);
        Ok(e_tag)
    }

    fn delete(&mut self, bucket: &str, key: &str) -> S3Result<()> {
        self.bucket(bucket)?.remove(key);
        if bucket == BUCKET {
            self.lost.remove(key);
        }
        Ok(())
    }
}

impl Object {
    fn e_tag(&self) -> ETag {
        ETag::Strong(self.version.to_string())
    }
}

#[async_trait::async_trait]
impl S3Access for Store {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        tracing::debug!("{} {}", context.s3_op().name(), context.uri());
        let delay = self.state.lock().response_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        context.credentials().map(drop).ok_or_else(|| s3_error!(AccessDenied))
    }
}

#[async_trait::async_trait]
impl S3 for Store {
    async fn put_object(&self, request: S3Request<dto::PutObjectInput>) -> S3Result<S3Response<dto::PutObjectOutput>> {
        let mut input = request.input;
        let mut bytes = Vec::new();
        if let Some(mut body) = input.body.take() {
            while let Some(piece) = body.next().await {
                bytes.extend_from_slice(&piece.map_err(|_| s3_error!(IncompleteBody))?);
            }
        }
        let e_tag = self.state.lock().put(&input, bytes.into())?;
        Ok(S3Response::new(dto::PutObjectOutput { e_tag: Some(e_tag), ..Default::default() }))
    }

    async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> S3Result<S3Response<dto::GetObjectOutput>> {
        let input = request.input;
        let object = self.state.lock().get(&input.bucket, &input.key)?;
        let size = object.bytes.len() as u64;
        let range = input.range.map(|range| range.check(size)).transpose()?;
        let content_range = range.as_ref().map(|range| format!("bytes {}-{}/{size}", range.start, range.end - 1));
        let range = range.unwrap_or(0..size);
        let bytes = object.bytes.slice(range.start as usize..range.end as usize);
        Ok(S3Response::new(dto::GetObjectOutput {
            content_length: Some(bytes.len() as i64),
            content_range,
            e_tag: Some(object.e_tag()),
            last_modified: Some(object.modified.into()),
            body: Some(Body::from(bytes).into()),
            ..Default::default()
        }))
    }

    async fn head_object(
        &self,
        request: S3Request<dto::HeadObjectInput>,
    ) -> S3Result<S3Response<dto::HeadObjectOutput>> {
        let object = self.state.lock().get(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(dto::HeadObjectOutput {
            content_length: Some(object.bytes.len() as i64),
            e_tag: Some(object.e_tag()),
            last_modified: Some(object.modified.into()),
            ..Default::default()
        }))
    }

    async fn delete_object(
        &self,
        request: S3Request<dto::DeleteObjectInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectOutput>> {
        self.state.lock().delete(&request.input.bucket, &request.input.key)?;
        Ok(S3Response::new(dto::DeleteObjectOutput::default()))
    }

    async fn delete_objects(
        &self,
        request: S3Request<dto::DeleteObjectsInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectsOutput>> {
        let mut deleted = Vec::new();
        for object in request.input.delete.objects {
            self.state.lock().delete(&request.input.bucket, &object.key)?;
            deleted.push(dto::DeletedObject { key: Some(object.key), ..Default::default() });
        }
        Ok(S3Response::new(dto::DeleteObjectsOutput { deleted: Some(deleted), ..Default::default() }))
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<dto::ListObjectsV2Input>,
    ) -> S3Result<S3Response<dto::ListObjectsV2Output>> {
        let input = request.input;
        let prefix = input.prefix.unwrap_or_default();
        let after = input.continuation_token.or(input.start_after).unwrap_or_default();
        let limit = input.max_keys.map_or(MAX_LISTED_KEYS, |keys| keys as usize);
        let mut state = self.state.lock();
        let bucket = state.bucket(&input.bucket)?;
        let mut found = bucket.iter().filter(|(key, _)| key.starts_with(&prefix) && **key > after);
        let mut contents = Vec::new();
        for (key, object) in found.by_ref().take(limit) {
            contents.push(dto::Object {
                key: Some(key.clone()),
                size: Some(object.bytes.len() as i64),
                e_tag: Some(object.e_tag()),
                last_modified: Some(object.modified.into()),
                ..Default::default()
            });
        }
        let next = found.next().and(contents.last()).and_then(|last| last.key.clone());
        Ok(S3Response::new(dto::ListObjectsV2Output {
            is_truncated: Some(next.is_some()),
            next_continuation_token: next,
            contents: Some(contents),
            ..Default::default()
        }))
    }

    async fn list_multipart_uploads(
        &self,
        _: S3Request<dto::ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<dto::ListMultipartUploadsOutput>> {
        Ok(S3Response::new(dto::ListMultipartUploadsOutput::default()))
    }
}
