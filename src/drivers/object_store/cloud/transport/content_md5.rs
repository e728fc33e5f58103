//! [`WithMd5`]: gives every upload to S3 a checksum of its body, without which a bucket with Object Lock refuses it.
//!
//! The client library adds a CRC to some uploads, but not every service accepts that. All of them know `Content-MD5`.

use std::fmt;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::TryStreamExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};

use super::super::bucket::Signer;
use super::operation::Operation;

const HEADER: &str = "content-md5";
const CRC_HEADER: &str = "x-amz-checksum-crc64nvme";

/// Wraps a connector, or one of its clients.
pub(crate) struct WithMd5<T> {
    pub inner: T,
    /// Amazon wants the header signed. This is set once the client that has the credentials is built.
    pub signer: Arc<OnceLock<Signer>>,
}

impl<T: fmt::Debug> fmt::Debug for WithMd5<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<T: HttpConnector> HttpConnector for WithMd5<T> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(WithMd5 { inner: self.inner.connect(options)?, signer: self.signer.clone() }))
    }
}

#[async_trait]
impl HttpService for WithMd5<HttpClient> {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_upload = matches!(Operation::of(&request), Operation::Write | Operation::UploadPart);
        let has_checksum = [HEADER, CRC_HEADER].iter().any(|name| request.headers().contains_key(*name));
        if is_upload
            && !has_checksum
            && let Some(signer) = self.signer.get()
        {
            let mut digest = Md5::new();
            let mut pieces = HttpResponseBody::new(request.body().clone()).bytes_stream();
            while let Some(piece) = pieces.try_next().await? {
                digest.update(&piece);
            }
            let value = STANDARD.encode(digest.finalize()).try_into().map_err(failed)?;
            request.headers_mut().insert(HEADER, value);
            signer.sign(&mut request).await.map_err(failed)?;
        }
        self.inner.execute(request).await
    }
}

fn failed(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, std::io::Error::other(error))
}
