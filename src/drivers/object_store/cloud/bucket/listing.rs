//! Listings of a [`Bucket`](super::Bucket), made the same for all services.

use futures_util::future::join;
use nexus_kernel::error::{Error, Result};
use object_store::list::PaginatedListOptions;
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStoreExt};

use super::super::limits::{Urgency, Way};
use super::super::transport::Sieve;
use super::super::url::Provider;
use super::amend::Amendment;
use super::prefix::ALIAS;
use super::{Inner, count};

/// Keys of a page at the most.
pub const PAGE_KEYS: usize = 1000;

/// An object as listings tell of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectInfo {
    /// Its key below the bucket's prefix, without a slash at its end.
    pub key: String,
    /// Bytes.
    pub size: u64,
    /// When it was stored: seconds since 1970 and nanoseconds.
    pub modified: (i64, u32),
    /// Tells its states apart.
    pub etag: Option<String>,
}

/// A part of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Objects.
    pub objects: Vec<ObjectInfo>,
    /// What comes before the next slash in keys that have one, without that slash.
    pub prefixes: Vec<String>,
    /// Keys and prefixes that nothing can be done with, like `a//b`; whole, as the service wrote them.
    pub odd: Vec<String>,
    /// Where the listing goes on; `None` at its end.
    pub next: Option<String>,
}

/// An ETag in quotes, as headers have it. Azure's listings leave them out.
pub fn quoted(etag: Option<String>) -> Option<String> {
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
        most: usize,
    ) -> Result<Page> {
        // The client library leaves the object that is called as the prefix out of Azure's listings.
        let lacks = self.provider == Provider::Azure && token.is_none() && !prefix.is_empty() && !prefix.ends_with('/');
        let listed = self.listed(self.full(&prefix), delimited, token, most);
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

    async fn listed(&self, prefix: String, delimited: bool, token: Option<String>, most: usize) -> Result<Page> {
        let sieve = if self.is_aliased { Sieve::replacing(&self.prefix, ALIAS) } else { Sieve::default() };
        count(&self.counters.lists);
        let (result, next) = match &self.pages {
            Some(pages) => {
                let mut options = PaginatedListOptions {
                    delimiter: delimited.then_some("/".into()),
                    max_keys: Some(most.min(PAGE_KEYS)),
                    page_token: token,
                    ..PaginatedListOptions::default()
                };
                options.extensions.insert(sieve.clone());
                let _place = self.limiter.begin(Way::Down, 0, Urgency::Demand).await;
                let page = pages.list_paginated(Some(&prefix), options).await.map_err(|error| self.failed(&error))?;
                (page.result, page.page_token)
            }
            None => (self.whole(&prefix, delimited).await?, None),
        };
        let objects = result.objects.into_iter().map(|meta| self.info(meta));
        let prefixes = result.common_prefixes.iter().map(|key| self.relative(key)).collect();
        Ok(Page { objects: objects.collect(), prefixes, odd: sieve.caught(), next })
    }

    /// A listing of a store that has no pages.
    async fn whole(&self, prefix: &str, delimited: bool) -> Result<object_store::ListResult> {
        use futures_util::TryStreamExt;
        let folder = Key::from(prefix.rsplit_once('/').map_or("", |(folder, _)| folder));
        let mut result = if delimited {
            self.objects.list_with_delimiter(Some(&folder)).await.map_err(|error| self.failed(&error))?
        } else {
            let objects: std::result::Result<Vec<_>, _> = self.objects.list(Some(&folder)).try_collect().await;
            let objects = objects.map_err(|error| self.failed(&error))?;
            object_store::ListResult { common_prefixes: Vec::new(), objects, extensions: Default::default() }
        };
        result.objects.retain(|meta| meta.location.as_ref().starts_with(prefix));
        result.common_prefixes.retain(|key| key.as_ref().starts_with(prefix));
        Ok(result)
    }
}
