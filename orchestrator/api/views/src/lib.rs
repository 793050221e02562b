//! Typed, read-only views of API objects. A view has only the fields that some reader uses.
//!
//! An object may come from an older or a newer release, from a backup, or from any Kubernetes cluster. Every field is
//! therefore optional, null counts as absent, unknown fields are ignored, and enumerations are strings.
//!
//! # Reading an object
//!
//! 1. Find the view of its kind. If that lacks a field, add one line to its `views!` block. The JSON name is the field's
//!    name in camel case, unless `as "podIP"` gives another.
//! 2. Call [`decode`], or [`decode_at`] for a part of the object. A field of another type is a [`FieldError`] with its
//!    path. Fail for that object: never treat it as absent, and erase nothing because of it.
//! 3. Call [`decode_lossy`] only to describe an object, as a diagnosis does, or after [`check`] has accepted it. It
//!    skips each field that does not fit.
//! 4. Ask the view, as with [`Pod::is_ready`], [`Pod::has_terminated`] or [`Pod::list_claims`]. If two readers need the
//!    same answer, add a method here.
//! 5. To change an object, edit its JSON, which keeps the unknown fields.

#[macro_use]
mod decode;

mod access;
mod cluster;
mod container;
mod event;
pub mod gateway;
mod ingress;
mod machine;
mod network;
mod object;
mod pod;
pub mod route;
pub mod snapshot;
pub mod stack;
mod storage;
#[cfg(test)]
mod tests;
mod workload;

use podium_types::GroupResource;
use serde_json::Value;

pub use access::*;
pub use cluster::*;
pub use container::*;
pub use decode::{Decode, FieldError, decode, decode_at, decode_lossy, deserialize};
pub use event::*;
pub use ingress::*;
pub use machine::*;
pub use network::*;
pub use object::*;
pub use pod::*;
pub use storage::*;
pub use workload::*;

/// Checks the metadata of an object and, for the kinds that a restore decides on, all fields of its view.
pub fn check(resource: &GroupResource, json: &Value) -> Result<(), FieldError> {
    match (&*resource.group, &*resource.resource) {
        ("", "persistentvolumeclaims") => decode::<Claim>(json).map(drop),
        ("", "persistentvolumes") => decode::<PersistentVolume>(json).map(drop),
        ("", "pods") => decode::<Pod>(json).map(drop),
        ("", "services") => decode::<Service>(json).map(drop),
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "cronjobs" | "jobs") => decode::<Workload>(json).map(drop),
        ("apiextensions.k8s.io", "customresourcedefinitions") => decode::<Crd>(json).map(drop),
        ("podium.dev", "allotments" | "replicatedvolumes") => decode::<Storage>(json).map(drop),
        ("rbac.authorization.k8s.io", "clusterrolebindings" | "rolebindings") => {
            decode::<RoleBinding>(json).map(drop)
        }
        _ => decode::<PartialObject>(json).map(drop),
    }
}
