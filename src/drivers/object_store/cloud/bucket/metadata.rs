//! Requests that read an object's properties, and that create or delete directory markers.

use futures_util::future::join;
use http::Method;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::util::text::printable;
use object_store::path::Path as Key;
use object_store::{PutOptions, PutPayload};

use super::super::failure::explain;
use super::super::url::Provider;
use super::amend::{Amendment, Reply};
use super::properties::{Properties, parse_tags};
use super::{Bucket, Inner, count};

impl Bucket {
    /// The properties of an object, with its tags.
    pub fn properties(&self, key: &str) -> Result<Properties> {
        let (inner, key) = (self.inner.clone(), self.inner.key(key)?);
        self.run_cancellable(async move {
            // Not every S3 service reports the number of tags in its reply to HEAD.
            if inner.provider != Provider::S3 {
                return Ok(inner.inspect(&key).await?.1);
            }
            let (head, tags) = join(inner.head_reply(&key, false), inner.tags(&key, "tagging=")).await;
            let head = head?;
            let mut properties = Properties::from_reply(inner.provider, &head);
            properties.tags = inner.required_tags(&key, head.header("x-amz-tagging-count"), tags)?;
            Ok(properties)
        })
    }

    /// The modification time in an object's metadata.
    pub fn mtime(&self, key: &str) -> Result<Option<(i64, u32)>> {
        Ok(self.untagged(key, false)?.mtime)
    }

    /// The properties of a directory's marker. [`Error::NotFound`] if it has none.
    pub fn marker_properties(&self, dir: &str) -> Result<Properties> {
        if self.inner.provider == Provider::S3 { self.untagged(dir, true) } else { Err(Error::NotFound) }
    }

    fn untagged(&self, key: &str, is_marker: bool) -> Result<Properties> {
        let (inner, key) = (self.inner.clone(), self.inner.key(key)?);
        self.run_cancellable(async move {
            Ok(Properties::from_reply(inner.provider, &inner.head_reply(&key, is_marker).await?))
        })
    }

    /// Creates or replaces the empty object `<dir>/` that shows an empty directory to others. Returns `false`, and does
    /// nothing, at providers other than S3.
    pub fn make_marker(&self, dir: &str, properties: &Properties) -> Result<bool> {
        let (inner, key) = (self.inner.clone(), self.inner.key(dir)?);
        if inner.provider != Provider::S3 {
            return Ok(false);
        }
        let amendment =
            Amendment { is_marker: true, ..Amendment::with_headers(properties.to_headers(inner.provider))? };
        self.run(async move {
            count(&inner.counters.puts);
            let put = inner.objects.put_opts(&key, PutPayload::new(), PutOptions::default());
            match inner.send(&key, amendment, put).await {
                // Some services send no ETag for a marker, which the client library treats as a failure.
                (_, Some(_)) => Ok(true),
                (put, None) => put.map(|_| true).map_err(|error| inner.failed(&error)),
            }
        })
    }

    /// Deletes a directory's marker, if there is one. Returns `false`, and does nothing, at providers other than S3.
    pub fn drop_marker(&self, dir: &str) -> Result<bool> {
        let (inner, key) = (self.inner.clone(), self.inner.key(dir)?);
        if inner.provider != Provider::S3 {
            return Ok(false);
        }
        self.run(async move { inner.delete(&key, true).await.map(|()| true) })
    }
}

impl Inner {
    pub(super) async fn head_reply(&self, key: &Key, is_marker: bool) -> Result<Reply> {
        count(&self.counters.heads);
        self.exchange(key, Amendment { is_marker, ..Amendment::default() }).await
    }

    /// The reply to HEAD, and the properties in it. They include the tags at Azure only.
    pub(super) async fn inspect(&self, key: &Key) -> Result<(Reply, Properties)> {
        let head = self.head_reply(key, false).await?;
        let mut properties = Properties::from_reply(self.provider, &head);
        if let Some(reported) = head.header("x-ms-tag-count").filter(|reported| reported != "0") {
            properties.tags = self.required_tags(key, Some(reported), self.tags(key, "comp=tags").await)?;
        }
        Ok((head, properties))
    }

    async fn tags(&self, key: &Key, query: &'static str) -> object_store::Result<Vec<(String, String)>> {
        count(&self.counters.gets);
        let amendment =
            Amendment { method: Some(Method::GET), query: Some(query), records_body: true, ..Amendment::default() };
        Ok(parse_tags(&self.try_exchange(key, amendment).await?.body))
    }

    /// Many services have no tags, and many keys may not read them. So a failure counts only if the object is
    /// `reported` to have some, and a later attempt can get them.
    fn required_tags(
        &self,
        key: &Key,
        reported: Option<String>,
        tags: object_store::Result<Vec<(String, String)>>,
    ) -> Result<Vec<(String, String)>> {
        match tags {
            Ok(tags) => Ok(tags),
            Err(error) if reported.is_none_or(|reported| reported == "0") => {
                tracing::debug!("no tags were read: {}", explain(&self.name, &error));
                Ok(Vec::new())
            }
            Err(error) => match self.failed(&error) {
                Error::AccessDenied => {
                    let key = self.relative(key);
                    tracing::warn!(
                        "{}: {} loses its tags: the credentials may not read them",
                        self.name,
                        printable(&key)
                    );
                    Ok(Vec::new())
                }
                error => Err(error),
            },
        }
    }

    /// Deletes an object or a marker. One that does not exist counts as deleted.
    pub(super) async fn delete(&self, key: &Key, is_marker: bool) -> Result<()> {
        use object_store::ObjectStoreExt;
        count(&self.counters.deletes);
        // The client library puts the key in the body of a batch request, where it cannot be amended.
        let deleted = if is_marker || self.is_aliased {
            let amendment = Amendment { method: Some(Method::DELETE), is_marker, ..Amendment::default() };
            self.exchange(key, amendment).await.map(drop)
        } else {
            self.objects.delete(key).await.map_err(|error| self.failed(&error))
        };
        if deleted == Err(Error::NotFound) { Ok(()) } else { deleted }
    }
}
