//! One object of a restore, and the order of creation.

use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, kinds, object, ownership, trash};
use podium_views::{WorkloadStatus, decode_lossy};
use serde_json::Value;

use crate::select::volume_key;
use crate::{Mark, Origin, RestoreError};

#[derive(Debug, Clone)]
pub struct Item {
    /// The key of the original.
    pub key: ObjectKey,
    pub original: Value,
    /// The object to create, without its mark.
    pub object: Value,
    /// The object that had the name when the plan was made.
    pub live: Option<Value>,
    pub mark: Mark,
    pub role: Role,
    pub volume: VolumePlan,
    pub state: State,
    /// How the result differs from the original, and what else the user should know.
    pub notes: Vec<String>,
    /// Whether the saved status cannot be restored.
    pub(crate) lacks_status: bool,
    /// Whether the object was changed or removed after its creation, as its operator may do.
    pub(crate) was_changed_by_owner: bool,
    /// The fields that the API server did not store, because the CRD lacks them.
    pub(crate) dropped_fields: Vec<String>,
    /// The UID of the claim that this run has given the data.
    pub(crate) filled_claim_uid: Option<String>,
    /// Within a stage, items with the same number are created concurrently.
    pub(crate) wave: usize,
}

/// Why an object is part of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The user asked for it.
    Named,
    /// It belongs to a named object.
    Content,
    /// Another object needs it, so it is restored if it is missing.
    Dependency,
}

/// How a claim gets its volume. The values are PersistentVolumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumePlan {
    /// No data is restored, or the item is no claim.
    None,
    /// The files are copied to a volume that no pod has used since the restore reserved it.
    Copy,
    /// The files of an earlier copy are compared with the source, and not changed. A difference is
    /// [`RestoreError::OutdatedCopy`].
    Verify,
    /// The volume exists, and is bound again.
    Rebind(Value),
    /// The saved volume is created again.
    Create(Value),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Planned,
    /// The object in the way goes to the trash first.
    Replace,
    /// The object exists, but may lack its data or owner references.
    Created,
    Restored,
    /// An object with the same content exists.
    Unchanged,
    /// Another object, or another version of this one, has the name.
    Exists {
        /// `None` if it was not made by a restore.
        origin: Option<Origin>,
        /// Whether it keeps requested data from being restored.
        has_other_data: bool,
    },
    /// An object with the name is being deleted.
    Terminating,
    /// The user left it out.
    Excluded,
    Skipped(&'static str),
    Failed(RestoreError),
}

/// The order of creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Namespaces, CRDs and classes.
    ClusterScoped,
    Roles,
    /// Without these, a workload would start with new data or without isolation.
    Data,
    Configuration,
    Workloads,
    Custom,
    /// These would call servers that do not run yet.
    Extensions,
}

impl Stage {
    /// Returns the stage in which the objects of a resource are created.
    #[must_use]
    pub fn for_resource(resource: &GroupResource) -> Self {
        let Some(built_in) = kinds::stored(resource) else { return Self::Custom };
        match &*resource.resource {
            "roles" | "serviceaccounts" => Self::Roles,
            "accesspolicies"
            | "configmaps"
            | "networkpolicies"
            | "persistentvolumeclaims"
            | "secrets" => Self::Data,
            "controllerrevisions"
            | "cronjobs"
            | "daemonsets"
            | "deployments"
            | "jobs"
            | "pods"
            | "replicasets"
            | "replicationcontrollers"
            | "statefulsets" => Self::Workloads,
            "apiservices" | "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => {
                Self::Extensions
            }
            "clusterrolebindings" => Self::Configuration,
            _ if built_in.namespaced() => Self::Configuration,
            _ => Self::ClusterScoped,
        }
    }
}

impl Item {
    /// Whether the object still needs work.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(self.state, State::Planned | State::Replace | State::Created)
    }

    #[must_use]
    pub fn is_in_place(&self) -> bool {
        matches!(self.state, State::Restored | State::Unchanged)
    }

    /// Whether the restore fails because of an object that `--replace` would move.
    #[must_use]
    pub fn has_conflict(&self) -> bool {
        match self.state {
            State::Exists { has_other_data, .. } => {
                has_other_data || (self.role == Role::Named && !self.is_container())
            }
            State::Terminating | State::Failed(RestoreError::OutdatedCopy) => true,
            _ => false,
        }
    }

    /// Whether this item makes the restore fail.
    #[must_use]
    pub fn is_unresolved(&self) -> bool {
        self.has_conflict()
            || matches!(
                (&self.state, self.role),
                (State::Failed(_), _) | (State::Skipped(_), Role::Named)
            )
    }

    /// Whether all workloads of the namespace wait for this item. If only a webhook is down, its server may be one of
    /// them.
    pub(crate) fn blocks_namespace(&self) -> bool {
        let is_transient = matches!(&self.state, State::Failed(error) if error.is_transient());
        self.stage() == Stage::Data
            && self.is_unresolved()
            && (!is_transient || self.key.resource == resources::NETWORK_POLICIES)
    }

    /// The key of the restored object.
    #[must_use]
    pub fn new_key(&self) -> ObjectKey {
        object::key_of(self.key.resource.clone(), &self.object)
    }

    #[must_use]
    pub fn is_claim(&self) -> bool {
        self.key.resource == resources::PERSISTENT_VOLUME_CLAIMS
    }

    /// Whether it is a Namespace or CRD, whose deletion would take other objects along.
    #[must_use]
    pub fn is_container(&self) -> bool {
        [resources::NAMESPACES, resources::CUSTOM_RESOURCE_DEFINITIONS].contains(&self.key.resource)
    }

    #[must_use]
    pub fn stage(&self) -> Stage {
        Stage::for_resource(&self.key.resource)
    }

    /// Whether an operator may rewrite or remove the object. A claim's data must stay.
    pub(crate) fn has_operator(&self) -> bool {
        !self.is_claim() && ownership::find_custom_owner(&self.original).is_some()
    }

    pub(crate) fn accept_change_by_owner(&mut self) {
        if !std::mem::replace(&mut self.was_changed_by_owner, true) {
            self.notes.push(
                "it belongs to an operator, and has been changed or removed since it was restored"
                    .to_owned(),
            );
        }
    }

    pub(crate) fn is_history(&self) -> bool {
        trash::is_history(&self.key.resource, &self.original)
    }

    /// Whether it is a Secret or a ConfigMap. A ServiceAccount's token is not data, because it is issued anew.
    pub(crate) fn has_values(&self) -> bool {
        [resources::SECRETS, resources::CONFIG_MAPS].contains(&self.key.resource)
            && self.object["type"] != "kubernetes.io/service-account-token"
    }

    /// Whether it is a claim that had a volume.
    pub(crate) fn has_volume(&self) -> bool {
        volume_key(&self.key, &self.original).is_some()
    }

    /// Whether the Job in the way would repeat work that the source of an import has finished.
    pub(crate) fn has_outdated_job(&self) -> bool {
        let count_succeeded =
            |job: &Value| decode_lossy::<WorkloadStatus>(&job["status"]).succeeded;
        let has_finished = |job: &Value| trash::has_finished(&resources::JOBS, job);
        self.key.resource == resources::JOBS
            && self.is_import()
            && self.live.as_ref().is_some_and(|live| {
                !has_finished(live)
                    && (has_finished(&self.object)
                        || count_succeeded(&self.object) > count_succeeded(live))
            })
    }

    /// Whether a replacement also writes the status. That of a deletion or backup is older than the present one, unlike
    /// an import's.
    pub(crate) fn replaces_status(&self) -> bool {
        self.is_import() && self.stage() == Stage::Custom && !self.object["status"].is_null()
    }

    pub(crate) fn is_import(&self) -> bool {
        matches!(self.mark.origin, Origin::Import { .. })
    }

    /// Whether the object in the way must be gone before the plan can continue. Any other is updated in place.
    pub(crate) fn needs_removal(&self) -> bool {
        self.state == State::Replace
            && (self.is_claim()
                || self.has_outdated_job()
                || self.live.as_ref().is_some_and(is_terminating))
    }
}

pub(crate) fn is_terminating(object: &Value) -> bool {
    object::deletion_timestamp(object).is_some()
}
