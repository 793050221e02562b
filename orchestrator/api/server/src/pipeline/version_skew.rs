//! Prevents updates from dropping fields while machines run different Podium versions. A field is preserved if this API
//! server, or the node that sends the update, is too old to know it.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::schema::UnknownFields;
use podium_types::version_gate::{MachineVersion, Table, Version};
use serde_json::Value;

use super::Target;
use crate::authentication::User;

/// How the Podium release of the writing client compares with this server's.
#[derive(Clone, Copy)]
pub(super) enum Skew {
    /// No skew is known or relevant. The stored object's unknown fields are kept.
    None,
    /// The node runs this older release. The stored object's unknown fields are kept, and so are the fields introduced
    /// after that release.
    Older(Version),
    /// The node runs a newer release and writes a status. Fields unknown to this server are taken from its request.
    Newer,
}

impl Skew {
    /// Determines the writer's version skew. Only nodes report their release, and only `podium.dev` kinds have a
    /// recorded release for every field.
    pub(super) fn detect(user: &User, target: &Target<'_>, state: &View) -> Self {
        let Some(node) = user.as_node() else { return Self::None };
        if target.resource.storage_resource().group != resources::MACHINES.group {
            return Self::None;
        }
        let machine = state.get(&ObjectKey::new(resources::MACHINES, "", node).storage_key());
        let Some(version) = machine.and_then(|record| MachineVersion::from_machine(&record.value))
        else {
            return Self::None;
        };
        if version.reported < Version::current() {
            Self::Older(version.reported)
        } else if version.reported > Version::current() && target.subresource_name() == "status" {
            Self::Newer
        } else {
            Self::None
        }
    }

    /// Restores the fields that were dropped in decoding or that the writer does not know. `requested` returns the
    /// object before decoding.
    pub(super) fn preserve(
        self,
        target: &Target<'_>,
        object: &mut Value,
        stored: &Value,
        requested: impl FnOnce() -> Option<Value>,
    ) {
        let unknown = UnknownFields::new(&target.resource.definition.versions[0].kind.schema);
        match self {
            Self::None => unknown.preserve(object, stored),
            Self::Older(version) => {
                unknown
                    .including(&Table::built_in().fields_after(version))
                    .preserve(object, stored);
            }
            Self::Newer => unknown.preserve(object, requested().as_ref().unwrap_or(stored)),
        }
    }
}
