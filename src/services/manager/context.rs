//! Answers the requests about context.

use super::Services;
use crate::api::context::{ContextRequest, ContextResponse};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;

impl Services {
    pub(super) fn answer_context(
        &self,
        _caller: &Caller,
        _request: &ContextRequest,
        _mounts: &MountMap,
    ) -> Result<ContextResponse> {
        Ok(ContextResponse::Done)
    }
}
