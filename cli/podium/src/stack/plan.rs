//! The changes that a deployment makes. The API server checks each with a dry run before the first is made.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use podium_compose::{Stack, names};
use podium_types::stack_annotations::DNS_NETWORKS;
use podium_views::Autoscaler;
use serde_json::{Value, json};

use super::namespace::{CONTENTS, Namespace, collection_path, if_permitted};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::project::Warnings;
use crate::cluster::objects::{Service, Workload};
use crate::connect::api;

const JSON: &str = "application/json";
const STORAGE_CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const DRY_RUN: &str = "?dryRun=All";
/// `kubectl rollout restart` sets it. Removing it would restart the pods once more.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// Attempts of an update that conflicts with the writes of controllers.
const ATTEMPTS: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Update,
    /// Delete and create again.
    Replace,
    Keep,
}

pub(super) struct Change {
    pub(super) desired: Object,
    pub(super) live: Option<Object>,
    pub(super) action: Action,
    replicas: Replicas,
}

/// The source of a Deployment's replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replicas {
    File,
    Autoscaler,
    /// It stays at zero, because its pods have finished.
    Finished,
}

pub(super) struct Plan {
    pub(super) objects: Vec<Change>,
    /// In the order of [`Stack::workloads`].
    pub(super) workloads: Vec<Change>,
    /// The stack's objects that the project no longer has, including claims.
    pub(super) obsolete: Vec<Object>,
    /// The stack's claims that the project now declares as external. A removal of the stack must not delete them.
    pub(super) released: Vec<Object>,
    /// A claim that a workload mounts has been deleted, and is created again.
    pub(super) recreates_claim: bool,
}

pub(super) struct Planner<'a> {
    pub(super) namespace: &'a Namespace<'a>,
    /// A dry run needs a namespace that exists. This is the stack's, or one that stands in for it.
    pub(super) dry_run_namespace: &'a str,
    pub(super) live: &'a [Object],
    /// The workloads that this deployment has applied already. One that has exited since then does not run again.
    pub(super) applied: &'a BTreeSet<String>,
    /// An earlier plan of this deployment had [`Plan::recreates_claim`].
    pub(super) has_recreated_claim: bool,
    /// The result of [`list_removed_services`].
    pub(super) removed_services: Vec<Service>,
    pub(super) warnings: &'a Warnings,
}

impl Planner<'_> {
    /// `inactive` has the services that the profiles leave out, which stay as they are.
    pub(super) fn plan(
        &self,
        stack: &Stack,
        extra: Option<Object>,
        inactive: &BTreeSet<String>,
    ) -> anyhow::Result<Plan> {
        let autoscalers: Vec<Autoscaler> = self.namespace.list(&["HorizontalPodAutoscaler"])?;
        let objects =
            extra.map(Ok).into_iter().chain(stack.objects.iter().map(Object::from_desired));
        let objects = objects
            .map(|object| self.plan_change(object?, Replicas::File))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let recreates_claim = self.warn_of_lost_claims(&objects) || self.has_recreated_claim;
        let mut workloads = Vec::new();
        for workload in &stack.workloads {
            let is_autoscaled = autoscalers
                .iter()
                .any(|autoscaler| autoscaler.spec.scale_target_ref.name == workload.object.name());
            let desired = Object::from_desired(&workload.object)?;
            let live =
                self.live.iter().find(|live| is_same(live, &desired)).and_then(Object::as_workload);
            let is_applied = self.applied.contains(workload.object.name());
            let is_task =
                workload.must_complete || (desired.kind == "Deployment" && !workload.is_server);
            let stays_finished = is_applied || (is_task && !recreates_claim);
            let finished = live.filter(|live| live.has_finished());
            let replicas = match finished {
                Some(live) if stays_finished && live.revision() == workload.revision => {
                    Replicas::Finished
                }
                _ if is_autoscaled => Replicas::Autoscaler,
                _ => Replicas::File,
            };
            let mut change = self
                .plan_change(desired, replicas)
                .with_context(|| workload.location.to_string())?;
            // As in Docker, a service that has exited starts again, unless it is a task.
            if change.desired.kind == "Job" && finished.is_some() && !stays_finished {
                change.action = Action::Replace;
            }
            self.check_pod(&change).with_context(|| workload.location.to_string())?;
            workloads.push(change);
        }
        let desired: Vec<&Object> =
            objects.iter().chain(&workloads).map(|change| &change.desired).collect();
        let obsolete = find_obsolete(self.live, &desired, self.namespace.name, inactive);
        let released = find_released(self.live, &stack.external_claims, self.namespace.name);
        Ok(Plan { objects, workloads, obsolete, released, recreates_claim })
    }

    /// Returns whether a claim that a workload mounts has been deleted, and is created again. The tasks that prepared it
    /// must then run again.
    fn warn_of_lost_claims(&self, changes: &[Change]) -> bool {
        let mounted = list_mounted_claims(self.live.iter());
        let created = changes
            .iter()
            .filter(|change| change.action == Action::Create)
            .map(|change| &change.desired);
        let lost: Vec<&str> = created
            .filter(|object| object.kind == CLAIM)
            .map(Object::name)
            .filter(|name| mounted.contains(name))
            .collect();
        if !lost.is_empty() {
            self.warnings.warn(&format!(
                "the volume {} was deleted, and starts anew; `podium trash list` shows whether its data is still there",
                lost.join(", ")
            ));
        }
        !lost.is_empty()
    }

    /// A claim of an unknown class would never be bound, and its service would stop for it.
    fn check_storage_class(&self, object: &Object) -> anyhow::Result<()> {
        let class = object.as_claim().map_or("", |claim| &claim.spec.storage_class_name);
        if class.is_empty() {
            return Ok(());
        }
        let Some(classes) = if_permitted(self.namespace.api.items_as(STORAGE_CLASSES))? else {
            return Ok(());
        };
        let names: Vec<&str> = classes.iter().map(Object::name).collect();
        ensure!(
            names.contains(&class),
            "{}: storage_class {class:?} does not exist; there are {}",
            object.describe(),
            names.join(", ")
        );
        Ok(())
    }

    fn plan_change(&self, desired: Object, replicas: Replicas) -> anyhow::Result<Change> {
        let live = self.live.iter().find(|live| is_same(live, &desired)).cloned();
        let mut change = Change { action: Action::Create, desired, live, replicas };
        let name = change.desired.describe();
        if let Some(live) = &change.live {
            // The translation has checked what a claim stands for. One that was restored from another stack is adopted.
            ensure!(
                live.kind == CLAIM || live.belongs_to(self.namespace.name),
                "{name} exists, but is not part of the stack; delete it, or rename the service"
            );
            change.action = match choose_action(&change.desired, live) {
                Action::Update => {
                    let (before, after) = change
                        .update(self.namespace, DRY_RUN)
                        .with_context(|| format!("the cluster rejects {name}"))?;
                    if differs(&before, &after) { Action::Update } else { Action::Keep }
                }
                action => action,
            };
        }
        if matches!(change.action, Action::Create | Action::Replace) {
            self.check_storage_class(&change.desired)?;
            self.try_create(&change.desired)
                .with_context(|| format!("the cluster rejects {name}"))?;
        }
        Ok(change)
    }

    fn try_create(&self, object: &Object) -> anyhow::Result<()> {
        let mut body = object.json.clone();
        body["metadata"]["namespace"] = json!(self.dry_run_namespace);
        // The Service of a renamed service is deleted before its node ports are taken.
        let ports = object.as_service().into_iter().flat_map(|service| &service.spec.ports);
        for (index, port) in ports.enumerate() {
            if self.removed_services.iter().any(|service| service.holds_node_port(port)) {
                body["spec"]["ports"][index]["nodePort"] = Value::Null;
            }
        }
        let path =
            format!("{}{DRY_RUN}", collection_path(&object.kind, Some(self.dry_run_namespace)));
        let response =
            self.namespace.api.request("POST", &path, JSON, body.to_string().as_bytes())?;
        // A name is found to be taken only after validation and admission.
        if response.status == 409 { Ok(()) } else { api::text(&response).map(drop) }
    }

    /// Pod Security, limit ranges and quotas apply to pods, so they would otherwise fail only after the old pods have stopped.
    fn check_pod(&self, change: &Change) -> anyhow::Result<()> {
        let try_pod = |workload: &Object| {
            let mut pod = workload.json["spec"]["template"].clone();
            pod["apiVersion"] = json!("v1");
            pod["kind"] = json!("Pod");
            pod["metadata"]["name"] = json!(workload.name());
            self.try_create(&pod.try_into()?)
        };
        if change.action == Action::Keep {
            return Ok(());
        }
        let Err(error) = try_pod(&change.desired) else { return Ok(()) };
        // A quota without room for one more of the running pods says nothing about their replacement.
        if change.live.as_ref().is_some_and(|live| try_pod(live).is_err())
            && !self.namespace.list::<Object>(&["ResourceQuota"])?.is_empty()
        {
            self.warnings.warn(&format!(
                "cannot check the new pods of {}: {error:#}",
                change.desired.name()
            ));
            return Ok(());
        }
        Err(error.context("the cluster rejects the service's pods"))
    }
}

impl Plan {
    pub(super) fn list_desired_objects(&self) -> Vec<&Object> {
        self.objects.iter().map(|change| &change.desired).collect()
    }

    /// Gives a service that was rolled back its earlier names and published ports.
    pub(super) fn restore_services(
        &self,
        namespace: &Namespace<'_>,
        service: &str,
    ) -> anyhow::Result<()> {
        let updates = self.objects.iter().filter(|change| change.action == Action::Update);
        let updated =
            updates.filter_map(|change| change.live.as_ref()).map(|live| (live, Action::Update));
        // The obsolete Services of a service that stays are deleted before its update.
        let deleted = self.obsolete.iter().map(|live| (live, Action::Create));
        for (earlier, action) in updated.chain(deleted) {
            if earlier.kind != "Service" || earlier.metadata.service() != service {
                continue;
            }
            let metadata = &earlier.json["metadata"];
            let desired = json!({"apiVersion": "v1", "kind": "Service", "spec": earlier.json["spec"],
                "metadata": {"name": metadata["name"], "labels": metadata["labels"], "annotations": metadata["annotations"]}});
            let desired = desired.try_into()?;
            Change { desired, live: None, action, replicas: Replicas::File }.apply(namespace)?;
        }
        Ok(())
    }
}

impl Change {
    /// Makes the change. An object to replace must have been deleted.
    pub(super) fn apply(&self, namespace: &Namespace<'_>) -> anyhow::Result<()> {
        let result = match self.action {
            Action::Keep => return Ok(()),
            Action::Update => self.update(namespace, "").map(drop),
            Action::Create | Action::Replace => namespace
                .api
                .send(
                    "POST",
                    &collection_path(&self.desired.kind, Some(namespace.name)),
                    &self.desired.json,
                )
                .map(drop),
        };
        result.with_context(|| format!("cannot {} {}", self.verb(), self.desired.describe()))
    }

    pub(super) fn verb(&self) -> &'static str {
        match self.action {
            Action::Create => "create",
            Action::Update => "update",
            Action::Replace => "replace",
            Action::Keep => "keep",
        }
    }

    /// Replaces the whole spec, so that nothing of a manual edit or a rollback remains. Returns the object before and after.
    fn update(&self, namespace: &Namespace<'_>, query: &str) -> anyhow::Result<(Value, Value)> {
        let path = namespace.path(&self.desired.kind, self.desired.name());
        for _ in 0..ATTEMPTS {
            let live = namespace.api.read(&path)?;
            let body = merge(&self.desired.json, &live, self.replicas)?;
            let response = namespace.api.request(
                "PUT",
                &format!("{path}{query}"),
                JSON,
                body.to_string().as_bytes(),
            )?;
            if response.status != 409 {
                return Ok((live, api::json(&response)?));
            }
        }
        bail!("another client keeps changing it")
    }
}

fn is_same(left: &Object, right: &Object) -> bool {
    left.kind == right.kind && left.name() == right.name()
}

/// Returns [`Action::Update`] if only the API server can tell whether the object would change.
fn choose_action(desired: &Object, live: &Object) -> Action {
    match desired.kind.as_str() {
        CLAIM => Action::Update,
        _ if live.metadata.is_terminating() => Action::Replace,
        // A cluster IP cannot be added or removed.
        "Service"
            if desired.as_service().map(Service::is_headless)
                != live.as_service().map(Service::is_headless) =>
        {
            Action::Replace
        }
        "Job" => match (desired.as_workload(), live.as_workload()) {
            (Some(desired), Some(live))
                if desired.revision() == live.revision()
                    && !live.is_stopped()
                    && !live.status.conditions.is_true("Failed") =>
            {
                Action::Keep
            }
            _ => Action::Replace,
        },
        "Secret" | "ConfigMap"
            if ["data", "binaryData"]
                .iter()
                .all(|field| desired.json[field] == live.json[field]) =>
        {
            Action::Keep
        }
        _ => Action::Update,
    }
}

/// Returns the live object with the desired content. Other clients' labels and annotations stay, and so do the
/// unknown fields outside that content.
fn merge(desired: &Value, live: &Value, replicas: Replicas) -> anyhow::Result<Value> {
    let mut merged = live.clone();
    if let Some(annotations) =
        merged["metadata"].get_mut("annotations").and_then(Value::as_object_mut)
    {
        annotations.retain(|key, _| !names::OPTIONAL_ANNOTATIONS.contains(&key.as_str()));
    }
    for field in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][field].as_object().into_iter().flatten() {
            merged["metadata"][field][key] = value.clone();
        }
    }
    let kind = desired["kind"].as_str().unwrap_or_default();
    match kind {
        CLAIM => merged["spec"]["resources"] = desired["spec"]["resources"].clone(),
        kind if CONTENTS.contains(&kind) => merged["data"] = desired["data"].clone(),
        _ => merged["spec"] = desired["spec"].clone(),
    }
    let restarted_at = podium_types::object::annotation(&live["spec"]["template"], RESTARTED_AT)
        .unwrap_or_default();
    if WORKLOADS.contains(&kind) && !restarted_at.is_empty() {
        merged["spec"]["template"]["metadata"]["annotations"][RESTARTED_AT] = json!(restarted_at);
    }
    if kind == "Deployment" {
        match replicas {
            Replicas::File => {}
            // An autoscaler does not raise zero.
            Replicas::Autoscaler => {
                merged["spec"]["replicas"] =
                    json!(api::decode::<Workload>(live)?.count_wanted_replicas());
            }
            Replicas::Finished => merged["spec"]["replicas"] = json!(0),
        }
    }
    Ok(merged)
}

fn differs(before: &Value, after: &Value) -> bool {
    ["/spec", "/data", "/metadata/labels", "/metadata/annotations"]
        .iter()
        .any(|field| before.pointer(field) != after.pointer(field))
}

pub(super) fn list_mounted_claims<'a>(
    objects: impl Iterator<Item = &'a Object>,
) -> BTreeSet<&'a str> {
    let workloads = objects.filter_map(Object::as_workload);
    workloads.flat_map(|workload| workload.spec.template.spec.list_named_claims()).collect()
}

/// Returns the stack's claims that the project declares as `external`.
fn find_released(live: &[Object], external: &BTreeSet<String>, stack: &str) -> Vec<Object> {
    let own_claims = live.iter().filter(|object| object.kind == CLAIM && object.belongs_to(stack));
    own_claims.filter(|claim| external.contains(claim.name())).cloned().collect()
}

/// Returns the stack's Services that the translation no longer has.
pub(super) fn list_removed_services(
    live: &[Object],
    stack: &Stack,
    name: &str,
    inactive: &BTreeSet<String>,
) -> anyhow::Result<Vec<Service>> {
    let desired = stack.objects.iter().filter(|object| object.kind() == "Service");
    let desired: Vec<Object> = desired.map(Object::from_desired).collect::<Result<_, _>>()?;
    let removed = find_obsolete(live, &Vec::from_iter(&desired), name, inactive);
    Ok(removed.iter().filter_map(Object::as_service).cloned().collect())
}

fn find_obsolete(
    live: &[Object],
    desired: &[&Object],
    stack: &str,
    inactive: &BTreeSet<String>,
) -> Vec<Object> {
    let inactive: BTreeSet<String> =
        inactive.iter().map(|service| names::service(service)).collect();
    let inactive_workloads =
        live.iter().filter(|object| inactive.contains(object.metadata.service()));
    let templates = inactive_workloads
        .clone()
        .filter_map(Object::as_workload)
        .map(|workload| &workload.spec.template);
    let networks: BTreeSet<&str> = templates
        .filter_map(|pod| pod.metadata.annotation(DNS_NETWORKS))
        .flat_map(|list| list.split(','))
        .collect();
    let mounted = list_mounted_claims(desired.iter().copied().chain(inactive_workloads));
    let unused = live.iter().filter(|object| match object.kind.as_str() {
        CLAIM => !mounted.contains(object.name()),
        "Service" => !networks.contains(object.name()),
        _ => true,
    });
    let own = unused
        .filter(|object| object.belongs_to(stack) && !inactive.contains(object.metadata.service()));
    own.filter(|object| !desired.iter().any(|desired| is_same(desired, object))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: &str, name: &str, stack: &str) -> Object {
        parse(
            json!({"kind": kind, "metadata": {"name": name, "labels": {names::STACK: stack, names::SERVICE: name}, "annotations": {names::OBJECT: name}}}),
        )
    }

    fn parse(json: Value) -> Object {
        json.try_into().unwrap()
    }

    #[test]
    fn only_the_stacks_own_active_objects_are_obsolete() {
        let mut owned = object("ConfigMap", "copy", "shop");
        owned.metadata.owner_references = api::decode(&json!([{"kind": "Deployment"}])).unwrap();
        let live = [
            object("Deployment", "web", "shop"),
            object("Job", "web", "shop"),
            object("Deployment", "foreign", "other"),
            object("Deployment", "debug-tools", "shop"),
            owned,
        ];
        let obsolete =
            find_obsolete(&live, &[&live[0]], "shop", &["debug_tools".to_owned()].into());
        assert_eq!(obsolete, [live[1].clone()]);
    }

    #[test]
    fn job_runs_again_only_if_it_changed_or_failed() {
        let job = |revision: &str, condition: &str| {
            parse(
                json!({"kind": "Job", "spec": {"template": {"metadata": {"annotations": {names::REVISION: revision}}}},
                "status": {"conditions": [{"type": condition, "status": "True"}]}}),
            )
        };
        assert_eq!(choose_action(&job("a", ""), &job("a", "Complete")), Action::Keep);
        assert_eq!(choose_action(&job("a", ""), &job("a", "Failed")), Action::Replace);
        assert_eq!(choose_action(&job("b", ""), &job("a", "Complete")), Action::Replace);
    }

    #[test]
    fn headless_service_is_replaced_to_get_a_cluster_ip() {
        let service =
            |address: &str| parse(json!({"kind": "Service", "spec": {"clusterIP": address}}));
        assert_eq!(choose_action(&service(""), &service("None")), Action::Replace);
        assert_eq!(choose_action(&service(""), &service("10.96.0.9")), Action::Update);
    }

    #[test]
    fn stopped_service_gets_its_autoscalers_replicas_back_and_a_finished_one_none() {
        let desired = json!({"kind": "Deployment", "spec": {"replicas": 1}});
        let live = json!({"metadata": {"annotations": {names::STOPPED_REPLICAS: "4"}}, "spec": {"replicas": 0}});
        let merge =
            |replicas| merge(&desired, &live, replicas).unwrap()["spec"]["replicas"].clone();
        assert_eq!(
            [Replicas::File, Replicas::Autoscaler, Replicas::Finished].map(merge),
            [1, 4, 0]
        );
    }

    #[test]
    fn claim_that_became_external_leaves_the_stack() {
        let live = [
            object(CLAIM, "own", "shop"),
            object(CLAIM, "external", "shop"),
            object(CLAIM, "foreign", "other"),
        ];
        let external = ["external", "foreign"].map(str::to_owned).into();
        assert_eq!(find_released(&live, &external, "shop"), [live[1].clone()]);
    }

    #[test]
    fn claim_is_never_replaced_and_keeps_its_volume() {
        let desired = json!({"kind": CLAIM, "spec": {"resources": "larger"}});
        let live = json!({"kind": CLAIM, "metadata": {"deletionTimestamp": "now"}, "spec": {"volumeName": "pv", "resources": "small"}});
        let terminating = parse(json!({"kind": CLAIM, "metadata": live["metadata"]}));
        assert_eq!(choose_action(&object(CLAIM, "data", "shop"), &terminating), Action::Update);
        assert_eq!(
            merge(&desired, &live, Replicas::File).unwrap()["spec"],
            json!({"volumeName": "pv", "resources": "larger"})
        );
    }

    #[test]
    fn update_drops_manual_edits_but_keeps_a_restart_and_an_autoscalers_replicas() {
        let desired = json!({"kind": "Deployment", "spec": {"replicas": 1}});
        let template = json!({"metadata": {"annotations": {RESTARTED_AT: "then"}}});
        let live = json!({"metadata": {"annotations": {"podium.dev/roll-back": "true", "own": "kept"}},
            "spec": {"replicas": 5, "paused": true, "template": template}});
        let merged = merge(&desired, &live, Replicas::Autoscaler).unwrap();
        assert_eq!(merged["spec"], json!({"replicas": 5, "template": template}));
        assert_eq!(merged["metadata"]["annotations"], json!({"own": "kept"}));
        assert_eq!(merge(&desired, &live, Replicas::File).unwrap()["spec"]["replicas"], 1);
    }
}
