//! Replies of S3, Google and Azure, played back to the real clients by a scripted loopback server.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::error::{Error, Result};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path as Key;
use object_store::{ClientOptions, GetOptions, ObjectStore, ObjectStoreExt, PutMode};
use parking_lot::Mutex;

use super::super::adapter::Adapter;
use super::super::failure::{DENIED, explain};
use super::super::limits::{Limited, Limiter};
use super::super::{CloudOptions, Provider};
use super::Connector;

/// Every request is for a key with words that also occur in error replies.
const KEY: &str = "SlowDown/InternalError/NoSuchBucket/AccessDenied";
const COPIED: &str = "<CopyObjectResult><ETag>\"e\"</ETag></CopyObjectResult>";

/// Clients of a server that sends queued replies, and repeats the last one.
struct Service {
    objects: Arc<dyn ObjectStore>,
    pages: Arc<dyn PaginatedListStore>,
    replies: Arc<Mutex<VecDeque<String>>>,
    /// The head of each request, in lower case.
    requests: Arc<Mutex<Vec<String>>>,
    runtime: tokio::runtime::Runtime,
}

impl Service {
    fn new(provider: Provider) -> Service {
        Service::with_deadline(provider, Duration::from_secs(30))
    }

    fn with_deadline(provider: Provider, deadline: Duration) -> Service {
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (replies, requests) = (Arc::<Mutex<VecDeque<String>>>::default(), Arc::<Mutex<Vec<String>>>::default());
        let (queue, log) = (replies.clone(), requests.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
                while stream.read_line(&mut head).unwrap() > 2 {}
                let head = head.to_ascii_lowercase();
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                stream.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
                log.lock().push(head);
                let mut queue = queue.lock();
                let reply = if queue.len() > 1 { queue.pop_front() } else { queue.front().cloned() };
                stream.get_mut().write_all(reply.unwrap().as_bytes()).unwrap();
            }
        });
        let connector = Connector::new(&CloudOptions { deadline, ..CloudOptions::default() }, &Arc::default());
        let client = ClientOptions::new().with_allow_http(true);
        macro_rules! build {
            ($builder:expr) => {{
                let builder = $builder.with_client_options(client).with_retry(connector.resume_config());
                let store = builder.with_http_connector(connector).build().unwrap();
                (Adapter::wrap(store.clone(), provider), Arc::new(store) as Arc<dyn PaginatedListStore>)
            }};
        }
        let key = r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
        let (objects, pages) = match provider {
            Provider::Azure => build!(
                MicrosoftAzureBuilder::new()
                    .with_account("a")
                    .with_access_key("a2V5")
                    .with_container_name("b")
                    .with_endpoint(endpoint)
            ),
            Provider::Gcs => build!(
                GoogleCloudStorageBuilder::new()
                    .with_service_account_key(key)
                    .with_bucket_name("b")
                    .with_base_url(&endpoint)
            ),
            _ => build!(
                AmazonS3Builder::new()
                    .with_access_key_id("a")
                    .with_secret_access_key("b")
                    .with_bucket_name("b")
                    .with_endpoint(endpoint)
            ),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Service { objects, pages, replies, requests, runtime }
    }

    /// Runs a call against these replies. Returns its result and the number of requests.
    fn play<T>(&self, replies: &[&str], call: impl Future<Output = object_store::Result<T>>) -> (Result<T>, usize) {
        *self.replies.lock() = replies.iter().map(ToString::to_string).collect();
        self.requests.lock().clear();
        let result = self.runtime.block_on(call).map_err(|error| explain("s3://b", &error));
        (result, self.requests.lock().len())
    }

    fn create(&self, replies: &[&str]) -> (Result<()>, usize) {
        self.play(replies, async {
            self.objects.put_opts(&KEY.into(), "x".into(), PutMode::Create.into()).await.map(drop)
        })
    }

    fn copy(&self, replies: &[&str]) -> (Result<()>, usize) {
        self.play(replies, self.objects.copy(&"from".into(), &KEY.into()))
    }

    fn delete(&self, replies: &[&str]) -> (Result<()>, usize) {
        self.play(replies, self.objects.delete(&KEY.into()))
    }

    /// The keys and prefixes of a page that follows the token `t 1`, and the next token.
    fn page(&self, body: &str) -> Result<(Vec<String>, Option<String>)> {
        let options = PaginatedListOptions { page_token: Some("t 1".into()), ..PaginatedListOptions::default() };
        let page = self.play(&[&reply(200, "", body)], self.pages.list_paginated(None, options)).0?;
        let keys = page.result.objects.into_iter().map(|meta| meta.location).chain(page.result.common_prefixes);
        Ok((keys.map(String::from).collect(), page.page_token))
    }
}

fn reply(status: u16, headers: &str, body: &str) -> String {
    let usual = "etag: \"e\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close";
    format!("HTTP/1.1 {status} X\r\n{usual}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
}

fn ok(body: &str) -> String {
    reply(200, "", body)
}

fn error(status: u16, code: &str) -> String {
    let fields = format!("<Code>{code}</Code><Message>about\u{1b} {KEY}</Message><Key>{KEY}</Key>");
    reply(status, "", &format!("\u{feff}<?xml version=\"1.0\"?>\n<Error>{fields}</Error>"))
}

#[test]
fn transient_errors_are_retried() {
    let service = Service::new(Provider::S3);
    let errors = [
        (200, "ServiceUnavailable"),
        (307, "TemporaryRedirect"),
        (400, "RequestTimeout"),
        (400, "IncompleteBody"),
        (400, "BadDigest"),
        (403, "RequestLimitExceeded"),
        (408, ""),
        (409, "ConditionalRequestConflict"),
        (409, "OperationAborted"),
        (409, ""),
        (429, ""),
        (499, ""),
        (500, "InternalError"),
        (502, ""),
        (503, "SlowDown"),
        (504, ""),
    ];
    // The empty reply is a connection that is closed without an answer.
    for failure in errors.map(|(status, code)| error(status, code)).into_iter().chain([String::new()]) {
        assert_eq!(service.create(&[&failure, &ok("")]), (Ok(()), 2), "{failure}");
    }
}

#[test]
fn closing_a_store_shortens_a_retry_in_progress() {
    let deadline = Duration::from_secs(60);
    let (service, limiter) = (Service::with_deadline(Provider::S3, deadline), Limiter::new(Default::default()));
    let (objects, key, started) = (Limited::new(service.objects.clone(), limiter.clone()), KEY.into(), Instant::now());
    let close = async {
        while service.requests.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        limiter.begin_closing();
    };
    let put = async { futures_util::future::join(objects.put(&key, "x".into()), close).await.0 };
    assert!(service.play(&[""], put).0.is_err());
    assert!(started.elapsed() < deadline / 2, "{:?}", started.elapsed());
}

#[test]
fn a_long_outage_is_waited_out_once_until_the_service_replies() {
    let deadline = Duration::from_secs(5);
    let service = Service::with_deadline(Provider::S3, deadline);
    let time_to_fail = || {
        let started = Instant::now();
        assert!(service.create(&[""]).0.is_err());
        started.elapsed()
    };
    assert!(time_to_fail() >= deadline);
    assert!(time_to_fail() < deadline);
    assert_eq!(service.create(&[&ok("")]), (Ok(()), 1));
    assert!(time_to_fail() >= deadline);
}

#[test]
fn retries_end_at_the_deadline_and_honour_retry_after() {
    let deadline = Duration::from_millis(400);
    let (service, started) = (Service::with_deadline(Provider::S3, deadline), Instant::now());
    let (result, _) = service.create(&[&error(503, "SlowDown")]);
    assert!(result.unwrap_err().to_string().contains("throttling") && started.elapsed() >= deadline);
    let (service, started) = (Service::new(Provider::Gcs), Instant::now());
    assert_eq!(service.create(&[&reply(429, "retry-after: 1\r\n", ""), &ok("")]), (Ok(()), 2));
    assert!(started.elapsed() >= Duration::from_secs(1));
}

#[test]
fn refusals_are_explained_at_once_and_only_a_denial_is_final() {
    let service = Service::new(Provider::Azure);
    let capped =
        "<Error><Code>AccessDenied</Code><Message>Cannot upload files, storage cap exceeded.</Message></Error>";
    for (refusal, advice) in [
        (reply(301, "x-amz-bucket-region: eu-west-1\r\n", ""), "--region eu-west-1"),
        (error(400, "ExpiredToken"), "renew them"),
        (error(400, "XMinioAdminBucketQuotaExceeded"), "raise the quota"),
        (error(400, "Unheard"), "HTTP 400 Unheard: about\\x1b SlowDown"),
        (reply(400, "", r#"{"error": {"code": 400, "message": "bad name"}}"#), "(HTTP 400: bad name)"),
        (error(401, ""), "credentials are refused"),
        (error(403, "AccessDenied"), DENIED),
        (error(403, "QuotaExceeded"), "raise the quota"),
        (reply(403, "", capped), "raise the quota"),
        (error(403, "RequestTimeTooSkewed"), "clock is wrong"),
        (error(403, "AccountProblem"), "is disabled"),
        (reply(403, "", "<html><body>blocked</body></html>"), "(HTTP 403)"),
        (error(404, "NoSuchBucket"), "no such bucket"),
        (reply(404, "x-ms-error-code: ContainerNotFound\r\n", ""), "no such container"),
        (error(409, "BlobImmutableDueToPolicy"), "is locked"),
        (error(409, "InvalidBucketState"), "InvalidBucketState"),
        (error(412, "LeaseIdMissing"), "is locked"),
        (error(501, "NotImplemented"), "--no-fencing"),
        (error(507, "XMinioStorageFull"), "raise the quota"),
    ] {
        let (Err(Error::Unavailable(text)), 1) = service.create(&[&refusal, &ok("")]) else { panic!("{refusal}") };
        assert!(text.contains(advice) && !text.contains(['<', '{', '\u{1b}']), "{text}");
        assert_eq!(text.ends_with(DENIED), advice == DENIED, "{text}");
    }
    for exists in [error(409, "BlobAlreadyExists"), error(412, "ConditionNotMet")] {
        assert_eq!(service.create(&[&exists]), (Err(Error::Exists), 1));
    }
}

#[test]
fn a_key_does_not_change_what_a_reply_means() {
    let (service, key) = (Service::new(Provider::S3), Key::from(KEY));
    let (result, _) = service.play(&[&error(404, "NoSuchKey")], service.objects.get(&key));
    assert_eq!(result.err(), Some(Error::NotFound));
    let deleted = ok(&format!("<DeleteResult><Deleted><Key>{KEY}</Key></Deleted></DeleteResult>"));
    assert_eq!(service.delete(&[&deleted, &error(403, "AccessDenied")]), (Ok(()), 1));
}

#[test]
fn a_copy_succeeds_only_with_a_complete_result() {
    for provider in [Provider::S3, Provider::Gcs] {
        let service = Service::new(provider);
        let cut = ok(COPIED).replace("</CopyObjectResult>", "");
        for failure in [error(200, "Unheard"), ok(""), ok("  \n"), ok("<CopyObjectResult/>"), ok(&COPIED[..35]), cut] {
            assert_eq!(service.copy(&[&failure, &ok(&format!("  \n{COPIED}"))]), (Ok(()), 2), "{failure}");
            assert!(service.requests.lock().iter().all(|head| head.contains("content-length: 0\r\n")));
        }
        assert_eq!(service.copy(&[&error(200, "NoSuchKey")]), (Err(Error::NotFound), 1));
        assert!(service.copy(&[&error(200, "AccessDenied")]).0.unwrap_err().to_string().ends_with(DENIED));
    }
}

#[test]
fn an_upload_is_complete_only_with_a_complete_result() {
    let service = Service::new(Provider::S3);
    let upload = || async {
        let mut upload = service.objects.put_multipart(&KEY.into()).await?;
        upload.put_part("x".into()).await?;
        upload.complete().await.map(|result| result.e_tag)
    };
    let begun = ok("<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>");
    let done = ok(&format!(
        "<CompleteMultipartUploadResult><Key>{KEY}</Key><ETag>SlowDown</ETag></CompleteMultipartUploadResult>"
    ));
    let replies = [&*begun, &ok(""), &error(200, "InternalError"), &ok(""), &done, &error(403, "AccessDenied")];
    assert_eq!(service.play(&replies, upload()), (Ok(Some("SlowDown".to_owned())), 5));
    for failure in [error(200, "InvalidPart"), error(404, "NoSuchUpload")] {
        assert!(matches!(service.play(&[&begun, &ok(""), &failure], upload()), (Err(Error::Unavailable(_)), 3)));
    }
}

#[test]
fn errors_of_single_keys_fail_a_bulk_delete() {
    let service = Service::new(Provider::S3);
    let failed = |code| ok(&format!("<DeleteResult><Error><Key>other</Key><Code>{code}</Code></Error></DeleteResult>"));
    let replies = [&*failed("InternalError"), &ok("<DeleteResult>"), &failed("NoSuchKey")];
    assert_eq!(service.delete(&replies), (Ok(()), 3));
    assert!(service.delete(&[&failed("AccessDenied")]).0.unwrap_err().to_string().ends_with(DENIED));

    let service = Service::new(Provider::Azure);
    let part = |status, code| {
        let body =
            format!("--b\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} X\r\nx-ms-error-code: {code}\r\n\r\n--b--\r\n");
        reply(202, "content-type: multipart/mixed; boundary=b\r\n", &body)
    };
    assert_eq!(service.delete(&[&part(503, "ServerBusy"), &reply(202, "", "--b--"), &part(202, "")]), (Ok(()), 3));
    assert_eq!(service.delete(&[&part(404, "BlobNotFound")]), (Err(Error::NotFound), 1));
    assert!(
        service.delete(&[&part(404, "ContainerNotFound")]).0.unwrap_err().to_string().contains("no such container")
    );
}

#[test]
fn an_azure_copy_is_awaited() {
    let service = Service::new(Provider::Azure);
    let copy = |state| reply(202, &format!("x-ms-copy-status: {state}\r\n"), "");
    let head = |state| reply(200, &format!("x-ms-copy-status: {state}\r\n"), "");
    assert_eq!(service.copy(&[&copy("failed"), &copy("pending"), &head("pending"), &head("success")]), (Ok(()), 4));
    for state in ["failed", "aborted"] {
        assert!(service.copy(&[&copy("pending"), &head(state)]).0.unwrap_err().to_string().contains("copy failed"));
    }
}

#[test]
fn every_legal_form_of_a_page_is_read() {
    let service = Service::with_deadline(Provider::S3, Duration::ZERO);
    let object = |key| {
        format!("<Contents><Key>{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
    };
    let prefix = |key| format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
    let token = |token| format!("<NextContinuationToken>{token}</NextContinuationToken>");
    let (more, last) = ("<IsTruncated>true</IsTruncated>", "<IsTruncated>false</IsTruncated>");
    let page = |content: &str| service.page(&format!("<ListBucketResult xmlns=\"x\">{content}</ListBucketResult>"));
    for (content, keys, next) in [
        (String::new(), vec![], None),
        (format!("{more}{}", token("a+/= &amp;")), vec![], Some("a+/= &")),
        (format!("{}{}", object("a"), token("")), vec!["a"], None),
        (format!("{}{last}{}", object("a"), token("stale")), vec!["a"], None),
        (format!("{}{}", prefix("p/"), token("2")), vec!["p"], Some("2")),
        (format!("{}{}{}", object(" a "), prefix("p/"), object("b+%41")), vec![" a ", "b+%41", "p"], None),
        (format!("{}{}", object("a//b"), object("&lt;Error&gt;")), vec!["<Error>"], None),
        (
            format!("{}{}<EncodingType>url</EncodingType>", object("a+%2B%26%C3%A4"), prefix("p%20/")),
            vec!["a +&ä", "p "],
            None,
        ),
    ] {
        let expected = (keys.into_iter().map(String::from).collect(), next.map(String::from));
        assert_eq!(page(&content), Ok(expected), "{content}");
    }
    for content in [more.to_owned(), format!("{more}{}", token("t 1"))] {
        assert!(page(&content).is_err(), "{content}");
    }
    for body in
        ["", "<html><body>Sign in</body></html>", "<Error><Code>InternalError</Code></Error>", "<ListBucketResult>"]
    {
        assert!(service.page(body).is_err(), "{body}");
    }
    let azure = Service::new(Provider::Azure);
    let page = |marker| azure.page(&format!("\u{feff}<EnumerationResults><Blobs />{marker}</EnumerationResults>"));
    assert_eq!(page("<NextMarker />"), Ok((vec![], None)));
    assert_eq!(page("<NextMarker>2!a</NextMarker>"), Ok((vec![], Some("2!a".to_owned()))));
}

#[test]
fn the_form_of_etag_that_matches_is_found_and_remembered() {
    let (service, key) = (Service::new(Provider::S3), Key::from(KEY));
    let get =
        || async { service.objects.get_opts(&key, GetOptions::new().with_if_match(Some("\"e\""))).await.map(drop) };
    let mismatch = error(412, "PreconditionFailed");
    assert_eq!(service.play(&[&mismatch, &error(400, "InvalidArgument")], get()), (Err(Error::Conflict), 2));
    assert_eq!(service.play(&[&mismatch, &ok("x")], get()), (Ok(()), 2));
    assert!(service.requests.lock()[0].contains("if-match: \"e\"\r\n"));
    assert_eq!(service.play(&[&mismatch], get()), (Err(Error::Conflict), 1));
    assert!(service.requests.lock()[0].contains("if-match: e\r\n"));
}

#[test]
fn a_range_may_be_answered_with_the_whole_object() {
    let (service, key) = (Service::new(Provider::S3), Key::from(KEY));
    assert_eq!(service.play(&[&ok("abc")], service.objects.get_range(&key, 0..3)).0, Ok("abc".into()));
    assert!(service.play(&[&ok("abc")], service.objects.get_range(&key, 1..3)).0.is_err());
    assert_eq!(
        service.play(&[&error(416, "InvalidRange")], service.objects.get_range(&key, 5..6)).0,
        Err(Error::Conflict)
    );
}
