//! Moves what is in the way to the trash, and stops the pods that use it.

use std::sync::OnceLock;

use podium_types::kind::resources;
use podium_types::reservation::{self, Reservations};
use podium_types::{ObjectKey, Propagation, object, trash};
use podium_views::{Conditions, CrdSpec, READY, decode_at};
use serde_json::{Value, json};

use crate::destination::{get, list, to_objects};
use crate::item::is_terminating;
use crate::reserve::{list_namespaces, update_reservations};
use crate::{
    Destination, Item, Progress, Reference, Request, RestoreError, State, VolumePlan, rewrite,
    workload,
};

/// The time for a deletion to finish, on top of a pod's grace period.
const DELETION_SECONDS: i64 = 180;
/// The time for an operator to remove its own finalizer.
const FINALIZER_SECONDS: i64 = 10;

pub(crate) struct Remover<'a, D> {
    pub(crate) cluster: &'a D,
    /// The trash entry of all that this run replaces. Its ID is the UID of its first object.
    pub(crate) trash_entry_id: OnceLock<String>,
}

impl<D: Destination> Remover<'_, D> {
    /// Removes the claims and the Terminating objects in the way.
    pub(crate) async fn clear(
        &self,
        items: &[Item],
        reservations: &Reservations,
    ) -> Result<(), RestoreError> {
        let obstacles: Vec<&Value> = items
            .iter()
            .filter(|item| item.needs_removal())
            .filter_map(|item| item.live.as_ref())
            .collect();
        // A claim stays Terminating while pods use it, so a rejected deletion stops none.
        for live in &obstacles {
            self.delete(live, Propagation::Background).await?;
        }
        self.stop_users(items, reservations).await?;
        for live in obstacles {
            self.wait_until_gone(live).await?;
        }
        Ok(())
    }

    /// Deletes the pods that use data which is being replaced, unless the restore's scheduling gate already holds them.
    /// Their successors wait until the reservation is released. Pods without a controller are created again here.
    pub(crate) async fn stop_users(
        &self,
        items: &[Item],
        reservations: &Reservations,
    ) -> Result<(), RestoreError> {
        let is_changing = |item: &&Item| {
            // A reservation holds the UID of the replaced object, and is empty if the name was free.
            let is_replaced = |uid: &String| !uid.is_empty() || item.volume == VolumePlan::Copy;
            (item.is_pending() || item.state == State::Restored)
                && reservations.get(&item.new_key()).is_some_and(is_replaced)
        };
        let changing: Vec<Item> = items.iter().filter(is_changing).cloned().collect();
        let mut pods = Vec::new();
        for namespace in list_namespaces(&changing) {
            pods.extend(list(self.cluster, Reference::core("Pod", namespace, "")).await?);
        }
        let has_finished = |pod: &Value| trash::has_finished(&resources::PODS, pod);
        let must_stop = |pod: &Value, item: &Item| {
            workload::uses(pod, &item.new_key()) && (item.is_claim() || !has_finished(pod))
        };
        pods.retain(|pod| {
            !reservation::is_gated(pod) && changing.iter().any(|item| must_stop(pod, item))
        });
        let mut reservations = reservations.clone();
        for pod in &pods {
            // The reservation and the trash let a later run create a pod again that has no controller.
            if object::controller_of(pod).is_none() && !has_finished(pod) && !is_terminating(pod) {
                let add = |all: &mut Reservations| {
                    all.insert(object::key_of(resources::PODS, pod), object::uid(pod).to_owned());
                };
                reservations
                    .extend(update_reservations(self.cluster, object::namespace(pod), &add).await?);
            }
            self.cluster.report(Progress::SideEffect(&format!("stopping {}", describe(pod))));
            self.send_deletion(pod, Propagation::Background, None).await?;
        }
        for pod in &pods {
            // If it still runs, it writes to a volume that is being replaced.
            if changing.iter().any(|item| item.is_claim() && must_stop(pod, item)) {
                self.remove_if_unreachable(pod).await?;
            }
        }
        for pod in &pods {
            self.wait_until_gone(pod).await?;
        }
        self.restart_pods(&reservations, &pods).await
    }

    /// Ends the deletion of a pod whose node is down, and so cannot confirm that it has stopped.
    async fn remove_if_unreachable(&self, pod: &Value) -> Result<(), RestoreError> {
        let Some(name) = pod["spec"]["nodeName"].as_str() else { return Ok(()) };
        let node = get(self.cluster, Reference::core("Node", "", name)).await?.unwrap_or_default();
        let conditions: Conditions = decode_at(&node, &["status", "conditions"])
            .map_err(|field| RestoreError::Unreadable { object: describe(&node), field })?;
        if conditions.find(READY).is_some_and(|ready| !ready.is_unknown()) {
            return Ok(());
        }
        let change = format!("not waiting for {}, because {name} does not respond", describe(pod));
        self.cluster.report(Progress::SideEffect(&change));
        match self.cluster.send(Request::ForceDelete(pod)).await {
            Err(RestoreError::Rejected { code: 404 | 409, .. }) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Creates the stopped pods without a controller again, and releases their reservations.
    async fn restart_pods(
        &self,
        reservations: &Reservations,
        stopped_pods: &[Value],
    ) -> Result<(), RestoreError> {
        for (key, uid) in reservations.iter().filter(|(key, _)| key.resource == resources::PODS) {
            let stopped = stopped_pods.iter().find(|pod| object::uid(pod) == uid);
            match self.restart_pod(key, uid, stopped).await {
                Ok(()) | Err(RestoreError::Rejected { code: 409, .. }) => {
                    update_reservations(self.cluster, &key.namespace, &|all| {
                        all.retain(|name, _| name != key);
                    })
                    .await?;
                }
                Err(error @ RestoreError::Interrupted(_)) => return Err(error),
                Err(error) => self.cluster.report(Progress::SideEffect(&format!(
                    "cannot create pod/{} again: {error}",
                    key.name
                ))),
            }
        }
        Ok(())
    }

    /// Creates a pod again. `stopped` is `None` if an earlier run has stopped it; the trash then has its spec.
    async fn restart_pod(
        &self,
        key: &ObjectKey,
        uid: &str,
        stopped: Option<&Value>,
    ) -> Result<(), RestoreError> {
        let live = get(self.cluster, Reference::core("Pod", &key.namespace, &key.name)).await?;
        let pod = match (live, stopped) {
            (Some(live), _) if !is_terminating(&live) => return Ok(()),
            (Some(live), _) => self.wait_until_gone(&live).await.map(|()| live)?,
            (None, Some(stopped)) => stopped.clone(),
            (None, None) => {
                let contents = self.cluster.send(Request::ReadTrash(&[uid])).await?;
                contents["entries"][uid]
                    .get(key.storage_key())
                    .cloned()
                    .ok_or(RestoreError::InvalidTrash)?
            }
        };
        let successor = rewrite::strip(&resources::PODS, &pod);
        self.cluster.send(Request::Create { object: &successor, dry_run: false }).await.map(drop)
    }

    /// Deletes an object if the trash can keep it.
    pub(crate) async fn delete(
        &self,
        live: &Value,
        propagation: Propagation,
    ) -> Result<(), RestoreError> {
        if is_terminating(live) {
            return Ok(());
        }
        let entry = self.trash_entry_id.get().map_or(object::uid(live), String::as_str);
        if self.send_deletion(live, propagation, Some(entry)).await? {
            self.record_entry(entry);
        }
        Ok(())
    }

    /// Updates an object if the trash can keep its old version.
    pub(crate) async fn overwrite(&self, object: &Value) -> Result<Value, RestoreError> {
        let entry =
            self.trash_entry_id.get().cloned().unwrap_or_else(|| self.cluster.generate_id());
        let stored = self.cluster.send(Request::Overwrite { object, entry: &entry }).await?;
        self.record_entry(&entry);
        Ok(stored)
    }

    fn record_entry(&self, entry: &str) {
        if self.trash_entry_id.set(entry.to_owned()).is_ok() {
            self.cluster.report(Progress::Replacing { entry });
        }
    }

    /// Returns false if the object was already gone.
    async fn send_deletion(
        &self,
        object: &Value,
        propagation: Propagation,
        entry: Option<&str>,
    ) -> Result<bool, RestoreError> {
        match self.cluster.send(Request::Delete { object, propagation, entry }).await {
            Err(RestoreError::Rejected { code: 404 | 409, .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Waits for a deletion to finish, and removes operators' finalizers that hold it up.
    pub(crate) async fn wait_until_gone(&self, deleted: &Value) -> Result<(), RestoreError> {
        let grace_seconds =
            object::i64_at(deleted, &["spec", "terminationGracePeriodSeconds"]).unwrap_or_default();
        for second in 1..DELETION_SECONDS.saturating_add(grace_seconds) {
            let live = get(self.cluster, Reference::from_object(deleted)).await?;
            let Some(live) = live.filter(|live| object::uid(live) == object::uid(deleted)) else {
                return Ok(());
            };
            self.cluster.report(Progress::Waiting(&describe(&live)));
            if second % FINALIZER_SECONDS == 0 {
                let contents = self.list_contents(&live).await?;
                for object in contents.iter().chain([&live]) {
                    self.remove_finalizers(object).await?;
                }
                for pod in contents.iter().filter(|object| object["kind"] == "Pod") {
                    self.remove_if_unreachable(pod).await?;
                }
            }
            self.cluster.sleep().await;
        }
        Err(RestoreError::StillDeleting(describe(deleted)))
    }

    /// Lists the objects that the deletion of a Namespace or CRD takes along.
    async fn list_contents(&self, container: &Value) -> Result<Vec<Value>, RestoreError> {
        match Reference::from_object(container).kind {
            "Namespace" => {
                let contents =
                    self.cluster.send(Request::ListContents(object::name(container))).await?;
                Ok(to_objects(Some(contents)))
            }
            "CustomResourceDefinition" => {
                let spec: CrdSpec = decode_at(container, &["spec"]).map_err(|field| {
                    RestoreError::Unreadable { object: describe(container), field }
                })?;
                let served = spec.versions.iter().find(|version| version.served);
                let version = served.map_or("", |version| &version.name);
                let api_version = format!("{}/{version}", spec.group);
                let kind = &spec.names.kind;
                list(
                    self.cluster,
                    Reference { api_version: &api_version, kind, namespace: "", name: "" },
                )
                .await
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Removes the finalizers of operators, which were often deleted with the object. The cluster's own finalizers
    /// protect data, and stay.
    async fn remove_finalizers(&self, live: &Value) -> Result<(), RestoreError> {
        let (kept, removed): (Vec<&str>, Vec<&str>) =
            object::finalizers(live).partition(|finalizer| is_built_in(finalizer));
        if removed.is_empty() || !is_terminating(live) {
            return Ok(());
        }
        self.cluster.report(Progress::SideEffect(&format!(
            "removing the finalizer {} from {}",
            removed.join(", "),
            describe(live)
        )));
        let patch = json!({"metadata": {"resourceVersion": object::resource_version(live), "finalizers": kept}});
        match self.cluster.send(Request::Patch(Reference::from_object(live), &patch)).await {
            Err(RestoreError::Rejected { code: 404 | 409, .. }) => Ok(()),
            result => result.map(drop),
        }
    }
}

fn is_built_in(finalizer: &str) -> bool {
    let domain = finalizer.split('/').next().unwrap_or_default();
    ["orphan", "foregroundDeletion"].contains(&finalizer)
        || ["kubernetes.io", ".k8s.io", "podium.dev"].iter().any(|ending| domain.ends_with(ending))
}

fn describe(object: &Value) -> String {
    let Reference { kind, name, .. } = Reference::from_object(object);
    format!("{}/{name}", kind.to_ascii_lowercase())
}
