//! [`Files`]: the buckets of s3s-fs, with cheaper downloads.
//!
//! s3s-fs reads and sends 4 KiB at a time, and switches threads for each read. That takes more processor time than the
//! daemon under test.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use s3s::dto::{self, GetObjectInput, GetObjectOutput, Range};
use s3s::{Body, S3, S3Request, S3Response, S3Result};
use s3s_fs::FileSystem;

/// A longer body is streamed.
const MAX_BUFFERED_BYTES: u64 = 32 << 20;

/// Serves the subdirectories of `dir` as buckets.
pub struct Files {
    /// Serves every request, except for the bodies of downloads.
    pub inner: FileSystem,
    /// The directory that holds the buckets.
    pub dir: PathBuf,
}

impl Files {
    async fn download(&self, request: S3Request<GetObjectInput>) -> S3Result<S3Response<GetObjectOutput>> {
        let path = self.dir.join(&request.input.bucket).join(&request.input.key);
        let range = request.input.range;
        // If the path leads to this file both before and after the call, the response's headers describe it.
        let file = File::open(&path);
        let mut response = self.inner.get_object(request).await?;
        if let Ok(file) = file
            && let Ok(Some(bytes)) = tokio::task::spawn_blocking(move || read_at_once(&file, &path, range)).await
        {
            response.output.body = Some(Body::from(bytes).into());
        }
        Ok(response)
    }
}

/// Returns a range of `file`, unless it is too long, or `path` leads to another file by now.
fn read_at_once(file: &File, path: &Path, range: Option<Range>) -> Option<Vec<u8>> {
    let metadata = file.metadata().ok()?;
    let range = match range {
        Some(range) => range.check(metadata.len()).ok()?,
        None => 0..metadata.len(),
    };
    let len = range.end - range.start;
    if len > MAX_BUFFERED_BYTES || fs::metadata(path).ok()?.ino() != metadata.ino() {
        return None;
    }
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, range.start).ok()?;
    Some(bytes)
}

/// Implements [`S3`] with [`Files::download`] and the named operations of s3s-fs.
macro_rules! forward {
    ($($operation:ident($input:ident) -> $output:ident;)*) => {
        #[async_trait::async_trait]
        impl S3 for Files {
            async fn get_object(&self, request: S3Request<GetObjectInput>) -> S3Result<S3Response<GetObjectOutput>> {
                self.download(request).await
            }

            $(async fn $operation(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                self.inner.$operation(request).await
            })*
        }
    };
}

forward! {
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    copy_object(CopyObjectInput) -> CopyObjectOutput;
    create_bucket(CreateBucketInput) -> CreateBucketOutput;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    head_bucket(HeadBucketInput) -> HeadBucketOutput;
    head_object(HeadObjectInput) -> HeadObjectOutput;
    list_buckets(ListBucketsInput) -> ListBucketsOutput;
    list_objects(ListObjectsInput) -> ListObjectsOutput;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    list_parts(ListPartsInput) -> ListPartsOutput;
    put_object(PutObjectInput) -> PutObjectOutput;
    upload_part(UploadPartInput) -> UploadPartOutput;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
}
