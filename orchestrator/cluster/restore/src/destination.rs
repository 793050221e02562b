//! The I/O of a restore.

use podium_types::{Propagation, object};
use serde_json::Value;

use crate::{Item, RestoreError};

/// The cluster that receives the objects, and the user who watches.
pub trait Destination {
    /// Returns the object, or an array for a list. A kind that is not served gives 404.
    fn send(&self, request: Request<'_>) -> impl Future<Output = Result<Value, RestoreError>>;

    /// Sends independent requests, and returns their results in order.
    fn send_all(
        &self,
        requests: &[Request<'_>],
    ) -> impl Future<Output = Vec<Result<Value, RestoreError>>> {
        async {
            let mut results = Vec::new();
            for request in requests.iter().copied() {
                results.push(self.send(request).await);
            }
            results
        }
    }

    /// Whether every machine runs 0.4.0 or later. Older API servers ignore reservations, statuses and trash entries in
    /// requests.
    fn is_current(&self) -> bool;

    /// Waits for a second.
    fn sleep(&self) -> impl Future<Output = ()>;

    /// Returns 32 hexadecimal digits that no other run uses.
    fn generate_id(&self) -> String;

    fn report(&self, _progress: Progress<'_>) {}

    /// Checks that the data of the pending items can be copied, and fits beside all existing volumes. It is called for
    /// each plan, before any change.
    fn approve(&self, _items: &[Item]) -> Result<(), RestoreError> {
        Ok(())
    }

    /// Carries out an item's [`VolumePlan`](crate::VolumePlan) for `claim`. Adapts `volume`, the PersistentVolume that
    /// is then created, if there is one. A repeated run calls it again.
    fn copy_data(
        &self,
        _item: &Item,
        _claim: &Value,
        _volume: Option<&mut Value>,
    ) -> impl Future<Output = Result<(), RestoreError>> {
        std::future::ready(Ok(()))
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    Get(Reference<'a>),
    /// The name is ignored, and an empty namespace means all.
    List(Reference<'a>),
    /// Lists the objects of all kinds in a namespace.
    ListContents(&'a str),
    /// Creates an object with [`podium_types::trash::RESTORE_PARAMETER`].
    Create {
        object: &'a Value,
        dry_run: bool,
    },
    /// Updates an object, whose old version goes to this entry of the trash.
    Overwrite {
        object: &'a Value,
        entry: &'a str,
    },
    UpdateStatus(&'a Value),
    /// A JSON merge patch.
    Patch(Reference<'a>, &'a Value),
    /// Deletes an object if it still has its UID.
    Delete {
        object: &'a Value,
        propagation: Propagation,
        entry: Option<&'a str>,
    },
    /// Deletes a pod with its UID, without waiting for its node to stop it.
    ForceDelete(&'a Value),
    ListTrash,
    ReadTrash(&'a [&'a str]),
    PurgeTrash(&'a [&'a str]),
}

#[derive(Debug, Clone, Copy)]
pub enum Progress<'a> {
    /// The restore waits until this object is gone.
    Waiting(&'a str),
    Created {
        done: usize,
        total: usize,
    },
    /// Replaced objects go to this entry of the trash.
    Replacing {
        entry: &'a str,
    },
    /// A change to an object that is not being restored.
    SideEffect(&'a str),
}

/// Identifies an object. The namespace is ignored for a cluster-scoped kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> Reference<'a> {
    #[must_use]
    pub fn from_object(object: &'a Value) -> Self {
        let text = |field: &str| object[field].as_str().unwrap_or_default();
        Self {
            api_version: text("apiVersion"),
            kind: text("kind"),
            namespace: object::namespace(object),
            name: object::name(object),
        }
    }

    /// Refers to an object of the core API group.
    #[must_use]
    pub fn core(kind: &'a str, namespace: &'a str, name: &'a str) -> Self {
        Self { api_version: "v1", kind, namespace, name }
    }
}

pub(crate) async fn get(
    cluster: &impl Destination,
    object: Reference<'_>,
) -> Result<Option<Value>, RestoreError> {
    ignore_not_found(cluster.send(Request::Get(object)).await)
}

pub(crate) async fn list(
    cluster: &impl Destination,
    collection: Reference<'_>,
) -> Result<Vec<Value>, RestoreError> {
    Ok(to_objects(ignore_not_found(cluster.send(Request::List(collection)).await)?))
}

pub(crate) fn to_objects(response: Option<Value>) -> Vec<Value> {
    match response {
        Some(Value::Array(objects)) => objects,
        object => object.into_iter().collect(),
    }
}

pub(crate) fn ignore_not_found(
    result: Result<Value, RestoreError>,
) -> Result<Option<Value>, RestoreError> {
    match result {
        Err(RestoreError::Rejected { code: 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}
