//! [`DirectoryStore`]: a local or network-mounted directory used as a bucket.
//!
//! The client library's [`LocalFileSystem`] does most of the work: it writes atomically and durably through a temporary
//! file `NAME#1`. This adds what it lacks: compare-and-swap, which claims need, and sorted listings.
//!
//! ```text
//! NEXUS.lock    flock(2)ed while NEXUS is compared and replaced
//! ```
//!
//! The directory is resolved again for each request, so a disk that is mounted again is found, and a missing disk is
//! not reported as "not found".

use std::fmt;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Key;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

const LOCK: &str = "NEXUS.lock";
const CLAIM: &str = "NEXUS";
const BLOBS: &str = "blobs";
/// How long to wait for another daemon's lock, which it only holds to access two small files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Stores objects as files below a directory.
#[derive(Clone, Debug)]
pub(crate) struct DirectoryStore {
    root: PathBuf,
}

impl DirectoryStore {
    /// A store in `root`, which need not exist yet.
    pub(super) fn new(root: &Path) -> DirectoryStore {
        DirectoryStore { root: root.to_owned() }
    }

    fn files(&self) -> Result<LocalFileSystem> {
        Ok(LocalFileSystem::new_with_prefix(&self.root)?.with_fsync(true))
    }

    /// Removes the temporary files of interrupted uploads. Only the owner of the claim may call this.
    pub(super) fn sweep(&self) {
        for dir in [self.root.clone(), self.root.join(BLOBS)] {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let name = name.to_string_lossy();
                if is_left_over(&name)
                    && let Err(error) = fs::remove_file(entry.path())
                {
                    tracing::warn!("cannot remove the temporary file {}: {error}", entry.path().display());
                }
            }
        }
    }

    async fn lock(&self) -> Result<File> {
        let path = self.root.join(LOCK);
        let locked = tokio::task::spawn_blocking(move || lock(&path)).await;
        locked.map_err(io::Error::other).and_then(|locked| locked).map_err(|error| Error::Generic {
            store: "directory",
            source: format!("cannot lock {LOCK} ({error}), which is needed to exclude other daemons").into(),
        })
    }
}

/// Whether a file name is that of one of our unfinished uploads.
fn is_left_over(name: &str) -> bool {
    let Some((object, number)) = name.split_once('#') else { return false };
    let is_blob = object.len() == 16 && object.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_blob || object == CLAIM) && !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

fn lock(path: &Path) -> io::Result<File> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).write(true).mode(0o600).open(path)?;
        match file.try_lock() {
            Ok(()) => {
                // The lock file may have just been deleted, along with the claim.
                match fs::metadata(path) {
                    Ok(current) => {
                        let own = file.metadata()?;
                        if (current.dev(), current.ino()) == (own.dev(), own.ino()) {
                            return Ok(file);
                        }
                    }
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    Err(_) => {}
                }
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

impl fmt::Display for DirectoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "directory {}", self.root.display())
    }
}

/// Reads the whole range at once, because the stream would deliver many small chunks.
async fn read_now(got: GetResult) -> Result<GetResult> {
    let GetResult { payload, meta, range, attributes, extensions } = got;
    let payload = match payload {
        GetResultPayload::File(file, path) => {
            let (start, len) = (range.start, range.end.saturating_sub(range.start));
            let read = tokio::task::spawn_blocking(move || {
                let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
                file.read_exact_at(&mut bytes, start).map(|()| bytes)
            });
            let read = read.await.map_err(io::Error::other).and_then(|read| read);
            let bytes = read.map_err(|error| Error::Generic {
                store: "directory",
                source: format!("cannot read {}: {error}", path.display()).into(),
            })?;
            GetResultPayload::Stream(stream::once(async move { Ok(bytes.into()) }).boxed())
        }
        other => other,
    };
    Ok(GetResult { payload, meta, range, attributes, extensions })
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn put_opts(&self, location: &Key, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let files = self.files()?;
        let PutMode::Update(version) = &options.mode else {
            return files.put_opts(location, payload, options).await;
        };
        let _lock = self.lock().await?;
        let current = match files.head(location).await {
            Ok(meta) => meta.e_tag,
            Err(Error::NotFound { .. }) => None,
            Err(error) => return Err(error),
        };
        if current.is_none() || current != version.e_tag {
            let source = "it was changed meanwhile".into();
            return Err(Error::Precondition { path: location.to_string(), source });
        }
        files.put_opts(location, payload, PutOptions { mode: PutMode::Overwrite, ..options }).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Key,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.files()?.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Key, options: GetOptions) -> Result<GetResult> {
        let head = options.head;
        let got = self.files()?.get_opts(location, options).await?;
        if head { Ok(got) } else { read_now(got).await }
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Key>>) -> BoxStream<'static, Result<Key>> {
        let root = self.root.clone();
        match self.files() {
            Ok(files) => {
                files.delete_stream(locations).inspect_ok(move |key| clean_up_after_delete(&root, key)).boxed()
            }
            Err(error) => stream::once(async move { Err(error) }).boxed(),
        }
    }

    fn list(&self, prefix: Option<&Key>) -> BoxStream<'static, Result<ObjectMeta>> {
        let found = self.files().map(|files| files.list(prefix));
        let sorted = async move {
            let mut found: Vec<ObjectMeta> = found?.try_collect().await?;
            found.sort_unstable_by(|one, other| one.location.cmp(&other.location));
            Ok::<_, Error>(stream::iter(found.into_iter().map(Ok)))
        };
        stream::once(sorted).try_flatten().boxed()
    }

    fn list_with_offset(&self, prefix: Option<&Key>, offset: &Key) -> BoxStream<'static, Result<ObjectMeta>> {
        let offset = offset.clone();
        let is_after = move |meta: &ObjectMeta| std::future::ready(meta.location > offset);
        self.list(prefix).try_filter(is_after).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Key>) -> Result<ListResult> {
        self.files()?.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Key, to: &Key, options: CopyOptions) -> Result<()> {
        self.files()?.copy_opts(from, to, options).await
    }
}

/// When the claim is deleted, also removes the lock file, and the blob directory if it is empty.
fn clean_up_after_delete(root: &Path, key: &Key) {
    if key.as_ref() == CLAIM {
        // Leftovers are harmless.
        let _ = fs::remove_file(root.join(LOCK));
        let _ = fs::remove_dir(root.join(BLOBS));
    }
}

#[cfg(test)]
mod tests {
    use object_store::UpdateVersion;

    use super::*;

    fn run<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap().block_on(work)
    }

    fn version(put: PutResult) -> UpdateVersion {
        UpdateVersion { e_tag: put.e_tag, version: put.version }
    }

    /// Exactly one of several concurrent compare-and-swaps succeeds.
    #[test]
    fn only_one_concurrent_claim_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let key = Key::from(CLAIM);
        run(async {
            let store = DirectoryStore::new(dir.path());
            let update = |version| PutOptions::from(PutMode::Update(version));
            let none = UpdateVersion { e_tag: Some("x".into()), version: None };
            assert!(matches!(store.put_opts(&key, "a".into(), update(none)).await, Err(Error::Precondition { .. })));
            let mut now = version(store.put_opts(&key, "0".into(), PutMode::Create.into()).await.unwrap());
            assert!(matches!(
                store.put_opts(&key, "0".into(), PutMode::Create.into()).await,
                Err(Error::AlreadyExists { .. })
            ));
            for round in 0..20 {
                let tries = (0..8).map(|writer| {
                    let (store, key, version) = (DirectoryStore::new(dir.path()), key.clone(), now.clone());
                    let text = format!("{round} {writer}");
                    tokio::spawn(
                        async move { store.put_opts(&key, text.into(), PutMode::Update(version).into()).await },
                    )
                });
                let mut won = Vec::new();
                for ended in futures_util::future::join_all(tries).await {
                    match ended.unwrap() {
                        Ok(put) => won.push(put),
                        Err(Error::Precondition { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
                assert_eq!(won.len(), 1, "round {round}");
                now = version(won.remove(0));
            }
            store.delete(&key).await.unwrap();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "something is left beside the claim");
        });
    }

    #[test]
    fn a_missing_directory_is_not_treated_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(&dir.path().join("disk"));
        run(async {
            let got = store.get(&Key::from("blobs/x")).await;
            assert!(matches!(got, Err(Error::Generic { .. })), "{got:?}");
            assert!(store.list(None).try_collect::<Vec<_>>().await.is_err());
            assert!(store.delete(&Key::from("blobs/x")).await.is_err());
            assert!(store.put(&Key::from("blobs/x"), "x".into()).await.is_err());
            assert!(!dir.path().join("disk").exists(), "it was made");
        });
    }

    #[test]
    fn only_interrupted_uploads_are_swept() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(BLOBS)).unwrap();
        let left = ["blobs/0123456789abcdef#1", "NEXUS#12"];
        let other = ["blobs/0123456789abcdef", "NEXUS", "song#1", "blobs/0123456789abcdef#x", "blobs/a#1"];
        for name in left.iter().chain(&other) {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        DirectoryStore::new(dir.path()).sweep();
        assert!(left.iter().all(|name| !dir.path().join(name).exists()));
        assert!(other.iter().all(|name| dir.path().join(name).exists()));
    }
}
