//! The nested zones that a removed member is still in: finds them, warns of them, and removes it there.

use nexus_control::{NestedMembership, calls};
use nexus_errors::{CodedError, CodedResult, error};
use serde_json::{Value, json};

use super::Removal;
use crate::commands::zone::common::Target;
use crate::output::{shell_word, warn};

/// The node behind a member of a zone.
pub(super) struct Node<'a> {
    outer: &'a Target,
    /// The member, as the user named it.
    name: &'a str,
    writer: u32,
}

/// The zones below the outer one that the node is or may be in.
pub(super) struct NestedZones<'a> {
    node: &'a Node<'a>,
    zones: Vec<NestedZone>,
}

struct NestedZone {
    membership: NestedMembership,
    /// `None` unless the removal was tried.
    removal: Option<CodedResult<Removal>>,
}

impl<'a> Node<'a> {
    /// Identifies a member of `outer`.
    pub(super) fn identify(outer: &'a Target, name: &'a str) -> CodedResult<Node<'a>> {
        let writer = outer.call(|zone| calls::member_writer(zone, name.to_owned()))?;
        Ok(Node { outer, name, writer })
    }

    /// Asks the daemon. If that fails, the outer zone itself is reported as unchecked.
    pub(super) fn nested_zones(&self) -> NestedZones<'_> {
        let found = self.outer.call(|zone| calls::nested_memberships(zone, self.writer));
        let found = found.unwrap_or_else(|error| {
            vec![NestedMembership {
                name: self.outer.zone.name.clone(),
                id: self.outer.zone.id.clone(),
                unchecked: Some(error.to_string()),
                ..NestedMembership::default()
            }]
        });
        let zones = found.into_iter().map(|membership| NestedZone { membership, removal: None }).collect();
        NestedZones { node: self, zones }
    }
}

impl NestedZones<'_> {
    /// Calls `remove` with each zone that the node is in, and its member id there. A failure does not stop the others.
    pub(super) fn remove_all(&mut self, remove: impl Fn(&Target, &str) -> CodedResult<Removal>) {
        for zone in &mut self.zones {
            if let Some(member) = &zone.membership.member {
                let target = Target::named(self.node.outer.volume.clone(), &zone.membership.id);
                zone.removal = Some(target.and_then(|target| remove(&target, member)));
            }
        }
    }

    /// The removals that succeeded.
    pub(super) fn removals(&self) -> impl Iterator<Item = &Removal> {
        self.zones.iter().filter_map(NestedZone::removed)
    }

    /// One object for each zone.
    pub(super) fn to_json(&self) -> Value {
        let mut objects = Vec::new();
        for zone in &self.zones {
            objects.push(json!({
                "zone": zone.membership.name,
                "id": zone.membership.id,
                "path": self.node.outer.show(&zone.membership.path.0),
                "member": zone.membership.member,
                "unchecked": zone.membership.unchecked,
                "removed": zone.removed().map(|removal| &removal.outcome.json),
                "error": zone.error().map(ToString::to_string),
            }));
        }
        Value::Array(objects)
    }

    /// Prints a warning for each zone to which the node keeps, or may keep, its access.
    pub(super) fn warn(&self) {
        let name = self.node.name;
        for zone in &self.zones {
            let NestedMembership { name: zone_name, id, path, member, unchecked } = &zone.membership;
            let path = self.node.outer.show(&path.0);
            if let Some(error) = zone.error() {
                warn(&format!("cannot remove {name} from the nested zone {zone_name}: {error}"));
            }
            if let Some(member) = member
                && zone.removed().is_none()
            {
                // A path selects the volume too. It is relative if the outer zone is not mounted.
                let is_usable = path.starts_with('/') && !path.contains(char::REPLACEMENT_CHARACTER);
                let word = shell_word(if is_usable { &path } else { id });
                warn(&format!(
                    "{name} is still a member of the nested zone {zone_name}, and can read and change its files: \
                     remove it with `nexus-fuse zone remove-member {word} {member}`"
                ));
            }
            if let Some(why) = unchecked {
                let place = match member.is_some() || *id == self.node.outer.zone.id {
                    true => format!("zones inside zone {zone_name}"),
                    false => format!("the nested zone {zone_name} at {path}, or zones inside it"),
                };
                warn(&format!(
                    "{name} may still be a member of {place}: {why}. Check with `nexus-fuse zone status` on a member \
                     of zone {zone_name}"
                ));
            }
        }
    }

    /// Fails unless the node is known to be in none of the zones.
    pub(super) fn check_none_left(&self) -> CodedResult<()> {
        let mut left = Vec::new();
        for zone in &self.zones {
            if zone.removed().is_none() || zone.membership.unchecked.is_some() {
                left.push(zone.membership.name.as_str());
            }
        }
        if left.is_empty() {
            return Ok(());
        }
        Err(error!(
            InvalidState,
            "{} is removed from zone {}, but may still have access to or below these zones: {}",
            self.node.name,
            self.node.outer.zone.name,
            left.join(", ")
        ))
    }
}

impl NestedZone {
    fn removed(&self) -> Option<&Removal> {
        self.removal.as_ref()?.as_ref().ok()
    }

    fn error(&self) -> Option<&CodedError> {
        self.removal.as_ref()?.as_ref().err()
    }
}
