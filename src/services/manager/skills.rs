//! Answers the requests about skills.

use super::Services;
use crate::api::skills::{SkillRequest, SkillResponse};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;

impl Services {
    pub(super) fn answer_skills(
        &self,
        _caller: &Caller,
        _request: &SkillRequest,
        _mounts: &MountMap,
    ) -> Result<SkillResponse> {
        Ok(SkillResponse::Done)
    }
}
