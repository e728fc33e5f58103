//! Aborts S3 multipart uploads that a killed daemon left unfinished.
//!
//! Their parts are stored, and billed, until they are aborted. The client library cannot list them, so the requests are
//! built here.

use nexus_kernel::error::{Error, Result};
use object_store::aws::{AmazonS3, AwsAuthorizer};
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody};
use object_store::path::Path as Key;
use object_store::signer::Signer;

use super::super::connect::{CloudOptions, s3_client};
use super::super::failure::{explain, explain_http};
use super::super::url::StoreUrl;

/// The most uploads handled, which is one page of a listing. The rest wait until the store is opened again.
const MAX_UPLOADS: &str = "1000";
/// The most bytes of a listing that are parsed.
const MAX_BYTES: usize = 4 << 20;

/// A client for unfinished uploads below a prefix.
pub(crate) struct MultipartCleanup {
    store: AmazonS3,
    region: String,
    http: HttpClient,
    name: String,
    /// The prefix of the blobs, with a trailing slash.
    blob_prefix: String,
}

/// An unfinished multipart upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingUpload {
    key: String,
    upload: String,
}

impl MultipartCleanup {
    /// A client for the blobs below `url` that signs for `region`.
    pub(crate) fn new(
        store: AmazonS3,
        region: String,
        url: &StoreUrl,
        options: &CloudOptions,
    ) -> Result<MultipartCleanup> {
        let name = url.to_string();
        let http = s3_client(options).map_err(|error| explain(&name, &error))?;
        let blob_prefix = if url.prefix.is_empty() { "blobs/".to_owned() } else { format!("{}/blobs/", url.prefix) };
        Ok(MultipartCleanup { store, region, http, name, blob_prefix })
    }

    /// Lists unfinished uploads of blobs. Call it before this daemon starts any.
    pub(crate) async fn list(&self) -> Result<Vec<PendingUpload>> {
        let query = [("uploads", ""), ("prefix", self.blob_prefix.as_str()), ("max-uploads", MAX_UPLOADS)];
        let listing = self.send("GET", "", &query).await?;
        Ok(parse(&listing, &self.blob_prefix))
    }

    /// Aborts an upload, which deletes its parts.
    pub(crate) async fn abort(&self, begun: &PendingUpload) -> Result<()> {
        self.send("DELETE", &begun.key, &[("uploadId", &begun.upload)]).await.map(drop)
    }

    /// Reads the bucket's lifecycle configuration, for which the client library has no call either.
    pub(crate) async fn lifecycle(&self) -> Result<String> {
        self.send("GET", "", &[("lifecycle", "")]).await
    }

    /// Sends a request for an object, or for the bucket if `key` is empty.
    async fn send(&self, method: &str, key: &str, query: &[(&str, &str)]) -> Result<String> {
        let bad =
            |what: String| Error::Unavailable(format!("{}: cannot look for unfinished uploads: {what}", self.name));
        // The presigned URL only supplies the address. The request is signed again below.
        const ANY: &str = "x";
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        let minute = std::time::Duration::from_secs(60);
        let path = if key.is_empty() { Key::from(ANY) } else { Key::parse(key).map_err(|_| Error::Invalid)? };
        let signed = self.store.signed_url(request.method().clone(), &path, minute).await;
        let mut url = signed.map_err(|error| explain(&self.name, &error))?;
        if key.is_empty() {
            let bucket = url.path().strip_suffix(ANY).map(|path| path.trim_end_matches('/').to_owned());
            url.set_path(&bucket.unwrap_or_default());
        }
        url.query_pairs_mut().clear().extend_pairs(query);
        *request.method_mut() = method.parse().map_err(|_| Error::Invalid)?;
        *request.uri_mut() = url.as_str().parse().map_err(|error| bad(format!("{error}")))?;
        let credential =
            self.store.credentials().get_credential().await.map_err(|error| explain(&self.name, &error))?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(|error| explain(&self.name, &error))?;
        let response = self.http.execute(request).await.map_err(|error| explain_http(&self.name, &error))?;
        let body = response.into_body().bytes().await.map_err(|error| bad(error.to_string()))?;
        let body = body.get(..body.len().min(MAX_BYTES)).unwrap_or_default();
        Ok(String::from_utf8_lossy(body).into_owned())
    }
}

/// Extracts the uploads of blobs below `blob_prefix` from a listing, and ignores all others.
fn parse(listing: &str, blob_prefix: &str) -> Vec<PendingUpload> {
    let within = |text: &str, tag: &str| {
        let (_, rest) = text.split_once(&format!("<{tag}>"))?;
        let (inner, _) = rest.split_once(&format!("</{tag}>"))?;
        Some(quick_xml::escape::unescape(inner).ok()?.into_owned())
    };
    let is_blob = |name: &str| name.len() == 16 && name.bytes().all(|digit| digit.is_ascii_hexdigit());
    let mut found = Vec::new();
    for upload in listing.split("<Upload>").skip(1) {
        let (Some(key), Some(upload)) = (within(upload, "Key"), within(upload, "UploadId")) else { continue };
        // The listing may encode the prefix differently, but a blob's name is plain hex.
        match key.rsplit('/').next() {
            Some(name) if is_blob(name) && !upload.is_empty() => {
                found.push(PendingUpload { key: format!("{blob_prefix}{name}"), upload });
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use super::super::super::connect::connect_parts;
    use super::super::super::credentials_file::CredentialsFile;
    use super::*;

    const LISTING: &str = "<?xml version=\"1.0\"?><ListMultipartUploadsResult><Bucket>b</Bucket>\
        <Upload><Key>p/blobs/00000abc00000001</Key><UploadId>one.two_3-4</UploadId></Upload>\
        <Upload><Key>p/blobs/notes.txt</Key><UploadId>theirs</UploadId></Upload>\
        <Upload><UploadId>no key</UploadId></Upload>\
        <Upload><Key>p/blobs/00000abc00000002</Key><UploadId>5</UploadId></Upload>\
        <IsTruncated>false</IsTruncated></ListMultipartUploadsResult>";

    #[test]
    fn uploads_of_blobs_are_found_in_a_listing_and_nothing_else() {
        let keys: Vec<_> = parse(LISTING, "p/blobs/").into_iter().map(|begun| (begun.key, begun.upload)).collect();
        let expected = [("p/blobs/00000abc00000001", "one.two_3-4"), ("p/blobs/00000abc00000002", "5")];
        assert_eq!(keys, expected.map(|(key, upload)| (key.to_owned(), upload.to_owned())));
        for text in ["", "<Upload>", "<Upload><Key>", "<Upload><Key>blobs/00000abc00000001</Key><UploadId></UploadId>"]
        {
            assert_eq!(parse(text, "blobs/"), [], "{text}");
        }
    }

    /// The server answers each request with a listing, and reports its request line and whether it was signed.
    #[test]
    fn requests_follow_the_s3_api() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", server.local_addr().unwrap());
        let (sent, requests) = mpsc::channel();
        let server_thread = std::thread::spawn(move || {
            for _ in 0..2 {
                let (mut stream, _) = server.accept().unwrap();
                let (mut text, mut part) = (String::new(), [0; 4096]);
                while !text.contains("\r\n\r\n") {
                    let n = stream.read(&mut part).unwrap();
                    text.push_str(std::str::from_utf8(&part[..n]).unwrap());
                }
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", LISTING.len());
                stream.write_all(head.as_bytes()).unwrap();
                stream.write_all(LISTING.as_bytes()).unwrap();
                let signed = text.to_ascii_lowercase().contains("authorization: aws4-hmac-sha256");
                sent.send((text.lines().next().unwrap_or_default().to_owned(), signed)).unwrap();
            }
        });
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(keys.path(), "[default]\naws_access_key_id = a\naws_secret_access_key = b\n").unwrap();
        let credentials = Some(CredentialsFile { file: keys.path().to_owned(), profile: None });
        let region = Some("eu-west-1".to_owned());
        let options = CloudOptions { endpoint: Some(endpoint), region, credentials, ..CloudOptions::default() };
        let url: StoreUrl = "s3://b/p".parse().unwrap();
        let (store, region) = connect_parts(&url, &options, &std::sync::Arc::default()).unwrap().s3.unwrap();
        let multipart_cleanup = MultipartCleanup::new(store, region, &url, &options).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let found = runtime.block_on(multipart_cleanup.list()).unwrap();
        assert_eq!(found.len(), 2);
        runtime.block_on(multipart_cleanup.abort(&found[0])).unwrap();
        server_thread.join().unwrap();
        let sent: Vec<_> = requests.iter().collect();
        let list = "GET /b?uploads=&prefix=p%2Fblobs%2F&max-uploads=1000 HTTP/1.1";
        let abort = "DELETE /b/p/blobs/00000abc00000001?uploadId=one.two_3-4 HTTP/1.1";
        assert_eq!(sent, [(list.to_owned(), true), (abort.to_owned(), true)]);
    }
}
