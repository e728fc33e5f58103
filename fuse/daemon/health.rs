//! The health conditions of attached buckets.

use nexus::state::{Condition, ConditionKind};

use crate::attach::Listed;

/// The conditions of these attachments. `obstacle` says why none can be mounted, if that is so.
pub(super) fn attachment_conditions(attachments: &[Listed], obstacle: Option<&str>) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for attached in attachments {
        let (url, target) = (&attached.spec.url, attached.target.to_string_lossy());
        let mut report = |kind, message: String| conditions.push(Condition::new(kind, message).of_store(&target));
        if !attached.is_served {
            let why = obstacle.unwrap_or("the daemon's log says why; fix that and mount again, or detach it");
            report(ConditionKind::AttachmentNotMounted, format!("bucket {url} is not mounted at {target}: {why}"));
        }
        if attached.waiting_files > 0 {
            let message = format!(
                "{} files in {target} could not be uploaded to {url}, and are only on this disk: the uploads are \
                 retried, and the daemon's log says why they fail",
                attached.waiting_files
            );
            report(ConditionKind::AttachmentUploadsPending, message);
        }
    }
    conditions
}
