//! One call of the API, as data.
//!
//! Controllers plan steps, and the parts of a node make them; `podium_api::step_executor` carries them out through the same pipeline
//! that serves every other client, so validation, admission and the authorizer see them all.

use serde_json::Value;

use crate::{GroupResource, ObjectKey};

/// How the dependents of a deleted object are treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// The object goes at once, the collector removes its dependents afterwards.
    Background,
    /// The object stays, marked, until its blocking dependents are gone.
    Foreground,
    /// Dependents stay, without the reference.
    Orphan,
}

/// One call of the API.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Create `object`. Its name is set and is a function of the decision, so making the same decision twice is refused as
    /// `AlreadyExists`.
    Create {
        /// The resource to create it in.
        resource: GroupResource,
        /// The whole object; `metadata.namespace` says where.
        object: Value,
    },
    /// Replace the object, or its subresource, if it is still as it was: `object` carries uid and resourceVersion.
    Update {
        /// The object.
        key: ObjectKey,
        /// `status`, `finalize`; `None` for the object itself.
        subresource: Option<&'static str>,
        /// The whole object.
        object: Value,
    },
    /// JSON merge patch (RFC 7386). It always carries `metadata.uid`, and `metadata.resourceVersion` where what it sets was
    /// decided from what was there; without one it applies to whatever the object is now.
    Patch {
        /// The object.
        key: ObjectKey,
        /// As for [`Step::Update`].
        subresource: Option<&'static str>,
        /// The patch.
        patch: Value,
    },
    /// Delete the object if it still has this uid.
    Delete {
        /// The object.
        key: ObjectKey,
        /// Precondition.
        uid: String,
        /// `DeleteOptions.gracePeriodSeconds`; `None` for the kind's default.
        grace_seconds: Option<i64>,
        /// `DeleteOptions.propagationPolicy`.
        propagation: Propagation,
    },
    /// Delete a pod if it still has this uid and its disruption budget can spare it.
    Evict {
        /// The pod.
        pod: ObjectKey,
        /// Precondition.
        uid: String,
    },
    /// Put pods on nodes. One that is refused does not keep the others from being bound.
    Bind {
        /// Which pod goes where.
        pods: Vec<Binding>,
    },
}

/// A pod, and the node that it goes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The pod.
    pub pod: ObjectKey,
    /// It is bound only if it has this uid (empty: whatever it has), and is neither bound nor terminating yet.
    pub uid: String,
    /// Name of the node.
    pub node: String,
}
