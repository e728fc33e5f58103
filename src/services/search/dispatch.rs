//! Answers the requests about search.

use std::path::{Path, PathBuf};

use super::{Hit, Index, NAME, Question, Reader, Search};
use crate::api::search::{HitInfo, IndexInfo, SearchRequest, SearchResponse};
use crate::api::{Action, RawPath, Request, Response};
use crate::error::{Error, Result, invalid, refused};
use crate::parts::{Call, Dispatch, Route};

impl Dispatch for Search {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let Request::Search { ask } = request else { return None };
        let answer = move || answer(self, call, ask).map(Box::new).map(Response::Search);
        Some(Route::new(ask.describe().1, answer).needs(NAME))
    }
}

fn answer(search: &Search, call: Call<'_>, request: &SearchRequest) -> Result<SearchResponse> {
    let visible = |dir: Option<&RawPath>| -> Result<PathBuf> {
        let Some(dir) = dir else { return Ok("/".into()) };
        let dir = call.mounts.to_volume(&dir.0)?;
        call.viewpoint()?.resolve(&dir, call.mounts).map(|_| dir)
    };
    let describe = |indexes: Vec<(PathBuf, Index)>| {
        let infos = indexes.iter().map(|(dir, index)| search.describe(index, call.mounts.show(dir)));
        infos.collect::<Result<Vec<IndexInfo>>>().map(SearchResponse::Indexes)
    };
    match request {
        SearchRequest::Find { query, is_semantic, dir, limit } => {
            let (below, limit) = (visible(dir.as_ref())?, usize::try_from(*limit).unwrap_or(usize::MAX));
            let hits = find(search, call, &Question { query, is_semantic: *is_semantic, below: &below, limit })?;
            let show = |hit: Hit| HitInfo { path: call.mounts.show(&hit.path), line: hit.line, excerpt: hit.excerpt };
            Ok(SearchResponse::Hits(hits.into_iter().map(show).collect()))
        }
        SearchRequest::Add { dir } => {
            let dir = visible(Some(dir))?;
            let found = call.parts.tree.resolve(&dir)?;
            if !found.inode.is_dir() {
                return Err(invalid!("{} is not a directory", call.mounts.text(&dir)));
            }
            call.require_subtree(found.node, Action::Read)?;
            describe(vec![(dir.clone(), search.add(&dir, &call.identity()?)?)])
        }
        SearchRequest::List => describe(readable_indexes(search, call, Path::new("/"))?),
        SearchRequest::Scan { dir } => {
            let mut indexes = readable_indexes(search, call, &visible(dir.as_ref())?)?;
            if indexes.is_empty() {
                return Err(
                    refused!(NotFound, "there is no index to wait for").hint("`nexus-fuse index add DIR` makes one")
                );
            }
            for (_, index) in &mut indexes {
                *index = search.request_scan(index.id)?;
            }
            describe(indexes)
        }
        SearchRequest::Remove { dir } => {
            let (dir, identity) = (call.mounts.to_volume(&dir.0)?, call.identity()?);
            let mut indexes = search.indexes(&dir)?.into_iter();
            let found =
                indexes.find(|(at, index)| *at == dir && (call.caller.is_admin() || index.added_by == identity));
            let (_, index) = found.ok_or_else(|| {
                refused!(NotFound, "{} has no index that you can remove", call.mounts.text(&dir))
                    .hint("see `nexus-fuse index ls`")
            })?;
            search.remove(index.id).map(|()| SearchResponse::Done)
        }
        SearchRequest::GetEndpoint => search.endpoint().map(SearchResponse::Endpoint),
        SearchRequest::SetEndpoint { endpoint } => {
            search.set_endpoint(endpoint.as_ref())?;
            search.endpoint().map(SearchResponse::Endpoint)
        }
    }
}

/// Excerpts are read through the caller's view, so that guards and the audit log see each file that is shown.
fn find(search: &Search, call: Call<'_>, question: &Question<'_>) -> Result<Vec<Hit>> {
    if call.caller.is_admin() {
        return search.answer(question, &|_| true, &Reader::Direct);
    }
    let (viewpoint, view) = (call.viewpoint()?, call.open_own_view()?);
    let is_visible = |path: &Path| {
        let key = call.parts.tree.resolve(path).and_then(|found| call.parts.tree.key(found.node));
        key.and_then(|key| viewpoint.could_read(&key, path)) == Ok(true)
    };
    let hits =
        Reader::through(&view, &call.parts.tree).and_then(|reader| search.answer(question, &is_visible, &reader));
    view.closer()();
    hits
}

/// An index's figures tell of all its files, so only those who may read them all learn of it.
fn readable_indexes(search: &Search, call: Call<'_>, overlapping: &Path) -> Result<Vec<(PathBuf, Index)>> {
    let mut readable = Vec::new();
    for (dir, index) in search.indexes(overlapping)? {
        match call.parts.tree.resolve(&dir).and_then(|found| call.require_subtree(found.node, Action::Read)) {
            Err(error @ Error::Store(_)) => return Err(error),
            Err(_) if !call.caller.is_admin() => {}
            _ => readable.push((dir, index)),
        }
    }
    Ok(readable)
}
