//! Copies within a bucket. A rename deletes the source afterwards, so a copy succeeds only once the new object is seen.

use std::time::Duration;

use http::Method;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::util::text::printable;
use object_store::path::Path as Key;
use object_store::{CopyMode, CopyOptions};

use super::super::url::Provider;
use super::amend::{Amendment, Reply};
use super::properties::{Properties, elements};
use super::{Bucket, Inner, count};

/// The largest object that S3 copies in one request.
const MAX_COPY_BYTES: u64 = 5 << 30;
/// How often Azure is asked whether a copy has finished, and the pause in between.
const POLLS: (u32, Duration) = (600, Duration::from_secs(1));

impl Bucket {
    /// Whether the service can copy an object of `size` bytes.
    pub fn copies(&self, size: u64) -> bool {
        self.inner.provider != Provider::S3 || size <= MAX_COPY_BYTES
    }

    /// Copies an object with all its properties, replacing any object at `to`.
    pub fn copy(&self, from: &str, to: &str) -> Result<()> {
        let (inner, from, to) = (self.inner.clone(), self.inner.key(from)?, self.inner.key(to)?);
        self.run(async move {
            let (source, properties) = inner.inspect(&from).await?;
            inner.copy(&from, &to, properties.for_copy(inner.provider), source.header("etag")).await.map(drop)
        })
    }

    /// Copies an object's content and gives the copy `properties`. The two keys may be the same.
    pub fn copy_content(&self, from: &str, to: &str, properties: &Properties) -> Result<()> {
        let (inner, from, to) = (self.inner.clone(), self.inner.key(from)?, self.inner.key(to)?);
        let (mut blob, mut headers): (Vec<_>, Vec<_>) =
            properties.to_headers(inner.provider).into_iter().partition(|(name, _)| name.starts_with("x-ms-blob-"));
        let directives: &[&str] = match inner.provider {
            Provider::S3 if properties.tags.is_empty() => &["x-amz-metadata-directive"],
            Provider::S3 => &["x-amz-metadata-directive", "x-amz-tagging-directive"],
            Provider::Gcs => &["x-goog-metadata-directive"],
            Provider::Azure | Provider::Folder | Provider::Memory => &[],
        };
        headers.extend(directives.iter().map(|name| (name.to_string(), "REPLACE".to_owned())));
        self.run(async move {
            let copy = inner.copy(&from, &to, headers, None).await?;
            // Azure's Copy Blob cannot change the content type and the like. Set Blob Properties replaces them all.
            if blob.iter().any(|(name, is)| copy.header(name.trim_start_matches("x-ms-blob-")).as_ref() != Some(is)) {
                blob.extend(copy.header("content-md5").map(|hash| ("x-ms-blob-content-md5".to_owned(), hash)));
                let (method, query) = (Some(Method::PUT), Some("comp=properties"));
                count(&inner.counters.puts);
                inner.exchange(&to, Amendment { method, query, ..Amendment::with_headers(blob)? }).await?;
            }
            Ok(())
        })
    }
}

impl Inner {
    /// Copies, and returns the reply to a HEAD request that found the copy complete.
    async fn copy(
        &self,
        from: &Key,
        to: &Key,
        headers: Vec<(String, String)>,
        source: Option<String>,
    ) -> Result<Reply> {
        count(&self.counters.puts);
        let amendment = Amendment { records_body: true, ..Amendment::with_headers(headers)? };
        let options = CopyOptions::new().with_mode(CopyMode::Overwrite);
        let (copied, reply) = self.send(to, amendment, self.objects.copy_opts(from, to, options)).await;
        copied.map_err(|error| self.failed(&error))?;
        if self.provider == Provider::Memory {
            return Ok(Reply::default());
        }
        let reply = reply.unwrap_or_default();
        let mut outcome = Outcome::Pending;
        for _ in 0..POLLS.0 {
            let head = match self.head_reply(to, false).await {
                Err(Error::NotFound) => None,
                head => Some(head?),
            };
            outcome = head.as_ref().map_or(Outcome::Failed, |head| Outcome::of(&reply, head, source.as_deref()));
            match (outcome, head) {
                (Outcome::Complete, Some(head)) => return Ok(head),
                (Outcome::Pending, _) => tokio::time::sleep(POLLS.1).await,
                _ => break,
            }
        }
        count(&self.counters.failures);
        let (from, to) = (self.relative(from), self.relative(to));
        let what = if outcome == Outcome::Pending { "has not finished" } else { "did not confirm" };
        Err(Error::Io(format!(
            "{}: the service {what} the copy of {} to {}; the original is kept, so try again",
            self.name,
            printable(&from),
            printable(&to)
        )))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Complete,
    Pending,
    Failed,
}

impl Outcome {
    /// Judges a copy by its `reply`, a later `head` of the target, and the ETag of the `source`.
    fn of(reply: &Reply, head: &Reply, source: Option<&str>) -> Outcome {
        // Azure copies in the background: <https://learn.microsoft.com/rest/api/storageservices/copy-blob>.
        if let Some(id) = reply.header("x-ms-copy-id") {
            return match head.header("x-ms-copy-status").filter(|_| head.header("x-ms-copy-id") == Some(id)).as_deref()
            {
                Some("success") => Outcome::Complete,
                Some("pending") => Outcome::Pending,
                _ => Outcome::Failed,
            };
        }
        let bare = |etag: &str| etag.trim().trim_start_matches("W/").trim_matches('"').to_owned();
        let result = elements(&reply.body, "ETag").next().or_else(|| reply.header("etag"));
        let is_copy =
            |found: String| result.as_deref().into_iter().chain(source).any(|etag| bare(etag) == bare(&found));
        match result.is_some() && !reply.body.contains("<Error") && head.header("etag").is_some_and(is_copy) {
            true => Outcome::Complete,
            false => Outcome::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(headers: &[(&str, &str)], body: &str) -> Reply {
        let headers = headers.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        Reply { headers: Amendment::with_headers(headers).unwrap().headers, body: body.to_owned() }
    }

    #[test]
    fn a_copy_counts_only_if_the_target_is_its_result() {
        let result = "<CopyObjectResult><ETag>&#34;new&#34;</ETag></CopyObjectResult>";
        for (body, found, outcome) in [
            (result, "\"new\"", Outcome::Complete),
            (result, "\"source\"", Outcome::Complete),
            (result, "\"old\"", Outcome::Failed),
            ("", "\"old\"", Outcome::Failed),
            ("<CopyObjectResult><ETag>\"ol", "\"old\"", Outcome::Failed),
            ("<Error><Code>ServiceUnavailable</Code></Error>", "\"source\"", Outcome::Failed),
        ] {
            let judged = Outcome::of(&reply(&[], body), &reply(&[("etag", found)], ""), Some("\"source\""));
            assert_eq!(judged, outcome, "{body} {found}");
        }
    }

    #[test]
    fn an_azure_copy_counts_only_once_it_has_succeeded() {
        for (id, status, outcome) in [
            ("1", "success", Outcome::Complete),
            ("1", "pending", Outcome::Pending),
            ("1", "aborted", Outcome::Failed),
            ("0", "success", Outcome::Failed),
        ] {
            let head = reply(&[("x-ms-copy-id", id), ("x-ms-copy-status", status), ("content-length", "9")], "");
            assert_eq!(Outcome::of(&reply(&[("x-ms-copy-id", "1")], ""), &head, None), outcome, "{id} {status}");
        }
    }
}
