//! Answers the requests about hooks.

use super::Services;
use crate::api::hooks::{HookRequest, HookResponse};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;

impl Services {
    pub(super) fn answer_hooks(
        &self,
        _caller: &Caller,
        _request: &HookRequest,
        _mounts: &MountMap,
    ) -> Result<HookResponse> {
        Ok(HookResponse::Done)
    }
}
