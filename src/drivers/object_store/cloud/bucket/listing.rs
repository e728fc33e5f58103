//! Listings of a [`Bucket`](super::Bucket), made the same for all services.

use futures_util::future::join;
use nexus_kernel::error::{Error, Result};
use object_store::list::PaginatedListOptions;
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStoreExt};

use super::super::limits::{Direction, Urgency};
use super::super::transport::ListingFilter;
use super::super::url::Provider;
use super::amend::Amendment;
use super::prefix::ALIAS;
use super::{Inner, count};

/// The most keys in one page.
pub const PAGE_KEYS: usize = 1000;

/// An object in a listing.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct ObjectInfo {
    /// Its key relative to the bucket's prefix, without a trailing slash.
    pub key: String,
    /// Its size in bytes.
    pub size: u64,
    /// When it was stored: seconds since 1970 and nanoseconds.
    pub modified: (i64, u32),
    /// Identifies this version of the object.
    pub etag: Option<String>,
}

/// One page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Objects.
    pub objects: Vec<ObjectInfo>,
    /// The common prefixes (subdirectories), without the trailing slash.
    pub prefixes: Vec<String>,
    /// Keys and prefixes that cannot be addressed, such as `a//b`, exactly as the service sent them.
    pub odd: Vec<String>,
    /// The continuation token. `None` on the last page.
    pub next: Option<String>,
}

/// An ETag in quotes, as headers have it. Azure's listings leave them out.
pub(super) fn quoted(etag: Option<String>) -> Option<String> {
    etag.map(|etag| if etag.ends_with('"') { etag } else { format!("\"{etag}\"") })
}

impl Inner {
    pub(super) fn relative(&self, key: &Key) -> String {
        let key = key.as_ref();
        let rest = key.strip_prefix(if self.is_aliased { ALIAS } else { &self.prefix });
        rest.unwrap_or(key).trim_start_matches('/').to_owned()
    }

    fn info(&self, meta: ObjectMeta) -> ObjectInfo {
        let modified = (meta.last_modified.timestamp(), meta.last_modified.timestamp_subsec_nanos());
        ObjectInfo { key: self.relative(&meta.location), size: meta.size, modified, etag: quoted(meta.e_tag) }
    }

    pub(super) async fn head(&self, key: &Key) -> Result<ObjectInfo> {
        count(&self.counters.heads);
        self.call(key, Amendment::default(), self.objects.head(key)).await.map(|meta| self.info(meta))
    }

    pub(super) async fn page(
        &self,
        prefix: String,
        delimited: bool,
        token: Option<String>,
        max_keys: usize,
    ) -> Result<Page> {
        // For Azure, the client library omits the object whose key equals the prefix.
        let lacks = self.provider == Provider::Azure && token.is_none() && !prefix.is_empty() && !prefix.ends_with('/');
        let listed = self.listed(self.full(&prefix), delimited, token, max_keys);
        if !lacks {
            return listed.await;
        }
        let (page, itself) = join(listed, self.head(&self.key(&prefix)?)).await;
        let mut page = page?;
        match itself {
            Err(Error::NotFound) => {}
            itself => page.objects.insert(0, itself?),
        }
        Ok(page)
    }

    async fn listed(&self, prefix: String, delimited: bool, token: Option<String>, max_keys: usize) -> Result<Page> {
        let filter =
            if self.is_aliased { ListingFilter::replacing(&self.prefix, ALIAS) } else { ListingFilter::default() };
        count(&self.counters.lists);
        let (result, next) = match &self.pages {
            Some(pages) => {
                let mut options = PaginatedListOptions {
                    delimiter: delimited.then_some("/".into()),
                    max_keys: Some(max_keys.min(PAGE_KEYS)),
                    page_token: token,
                    ..PaginatedListOptions::default()
                };
                options.extensions.insert(filter.clone());
                let _permit = self.limiter.begin(Direction::Down, 0, Urgency::Demand).await;
                let page = pages.list_paginated(Some(&prefix), options).await.map_err(|error| self.failed(&error))?;
                (page.result, page.page_token)
            }
            None => (self.whole(&prefix, delimited).await?, None),
        };
        let objects = result.objects.into_iter().map(|meta| self.info(meta));
        let prefixes = result.common_prefixes.iter().map(|key| self.relative(key)).collect();
        Ok(Page { objects: objects.collect(), prefixes, odd: filter.removed(), next })
    }

    /// Lists a store that does not support pagination.
    async fn whole(&self, prefix: &str, delimited: bool) -> Result<object_store::ListResult> {
        use futures_util::TryStreamExt;
        let dir = Key::from(prefix.rsplit_once('/').map_or("", |(dir, _)| dir));
        let mut result = if delimited {
            self.objects.list_with_delimiter(Some(&dir)).await.map_err(|error| self.failed(&error))?
        } else {
            let objects: std::result::Result<Vec<_>, _> = self.objects.list(Some(&dir)).try_collect().await;
            let objects = objects.map_err(|error| self.failed(&error))?;
            object_store::ListResult { common_prefixes: Vec::new(), objects, extensions: Default::default() }
        };
        result.objects.retain(|meta| meta.location.as_ref().starts_with(prefix));
        result.common_prefixes.retain(|key| key.as_ref().starts_with(prefix));
        Ok(result)
    }
}
