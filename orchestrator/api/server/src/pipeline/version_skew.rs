//! Prevents updates from dropping fields while machines run different Podium versions. A field is preserved if this API server, or the node
//! that sends the update, is too old to know it.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::schema::UnknownFields;
use podium_types::version_gate::{MachineVersion, Table, Version};
use serde_json::Value;

use super::Target;
use crate::authentication::User;

/// The release of a writer relative to this server's.
#[derive(Clone, Copy)]
pub(super) enum Skew {
    /// The stored object's unknown fields stay.
    None,
    /// So do the fields that were introduced after this version.
    Older(Version),
    /// The node writes a status, and its request decides the fields that this server does not know.
    Newer,
}

impl Skew {
    /// Only nodes report a release, and the table dates all fields only for `podium.dev` kinds.
    pub(super) fn of(user: &User, target: &Target<'_>, state: &View) -> Self {
        let version = user
            .as_node()
            .filter(|_| target.resource.stored_as().group == resources::MACHINES.group)
            .and_then(|node| {
                state.get(&ObjectKey::new(resources::MACHINES, "", node).storage_key())
            })
            .and_then(|record| MachineVersion::of(&record.value));
        match version.map(|it| it.reported) {
            Some(it) if it < Version::current() => Self::Older(it),
            Some(it) if it > Version::current() && target.subresource_name() == "status" => {
                Self::Newer
            }
            _ => Self::None,
        }
    }

    /// Restores the fields that a decoded object has lost. `requested` returns the object before decoding.
    pub(super) fn preserve(
        self,
        target: &Target<'_>,
        object: &mut Value,
        stored: &Value,
        requested: impl FnOnce() -> Option<Value>,
    ) {
        let unknown = UnknownFields::of(&target.resource.definition.forms[0].kind.schema);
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
