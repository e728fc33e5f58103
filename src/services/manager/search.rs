//! Answers the requests about search.

use super::Services;
use crate::api::search::{SearchRequest, SearchResponse};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;

impl Services {
    pub(super) fn answer_search(
        &self,
        _caller: &Caller,
        _request: &SearchRequest,
        _mounts: &MountMap,
    ) -> Result<SearchResponse> {
        Ok(SearchResponse::Done)
    }
}
