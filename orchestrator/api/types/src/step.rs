//! The `Step` type: one API write (such as a create, patch or delete) described as a value, so that code without I/O
//! can request it.
//!
//! Controllers and node components produce steps. `podium_api::step_executor` executes them through the same pipeline
//! as any other client's requests, so validation, admission and authorization apply.

use serde_json::Value;

use crate::{GroupResource, ObjectKey};

/// The deletion propagation policy for an object's dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// The object is deleted immediately, and the garbage collector deletes its dependents afterwards.
    Background,
    /// The object stays terminating until its blocking dependents are deleted.
    Foreground,
    /// Dependents are kept, and their owner reference is removed.
    Orphan,
}

/// One API write request.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Creates `object`. Its name is deterministic, so repeating the request fails with `AlreadyExists` instead of
    /// creating a duplicate.
    Create {
        resource: GroupResource,
        /// The full object, including `metadata.namespace`.
        object: Value,
    },
    /// Replaces the object or a subresource. The UID and resourceVersion in `object` are preconditions.
    Update {
        key: ObjectKey,
        /// The subresource, such as `status` or `finalize`. `None` for the object itself.
        subresource: Option<&'static str>,
        object: Value,
    },
    /// Applies a JSON merge patch (RFC 7386). The patch always includes `metadata.uid`. It includes
    /// `metadata.resourceVersion` if it depends on the observed state, and otherwise applies to the latest version.
    Patch {
        key: ObjectKey,
        /// The subresource, such as `status` or `finalize`. `None` for the object itself.
        subresource: Option<&'static str>,
        patch: Value,
    },
    /// Deletes the object if it still has this UID.
    Delete {
        key: ObjectKey,
        /// The UID that the object must still have.
        uid: String,
        /// `DeleteOptions.gracePeriodSeconds`; `None` for the kind's default.
        grace_seconds: Option<i64>,
        /// `DeleteOptions.propagationPolicy`.
        propagation: Propagation,
    },
    /// Evicts a pod if it still has this UID and its PodDisruptionBudget allows it.
    Evict {
        pod: ObjectKey,
        /// The UID that the pod must still have.
        uid: String,
    },
    /// Binds pods to nodes. A rejected binding does not block the others.
    Bind { pods: Vec<Binding> },
}

/// The assignment of a pod to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    pub pod: ObjectKey,
    /// UID precondition; empty matches any. The pod must also be neither bound nor terminating.
    pub uid: String,
    /// Name of the node.
    pub node: String,
}
