//! Answers the requests about triggers.

use super::Services;
use crate::api::triggers::{TriggerRequest, TriggerResponse};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;

impl Services {
    pub(super) fn answer_triggers(
        &self,
        _caller: &Caller,
        _request: &TriggerRequest,
        _mounts: &MountMap,
    ) -> Result<TriggerResponse> {
        Ok(TriggerResponse::Done)
    }
}
