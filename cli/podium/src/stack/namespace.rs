//! The objects in a stack's namespace, and their API paths.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_client::exit::ExitReason;
use podium_compose::names;
use podium_remedy::remedy;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::objects::{CLAIM, Object, WORKLOADS};
use crate::cluster::objects::{Pod, Service, Trouble, Workload};
use crate::connect::Api;
use crate::connect::api::{self, decode, escaped};
use crate::progress;

pub(super) const POLICY: &str = "NetworkPolicy";
/// The kinds whose objects pods mount.
pub(super) const CONTENTS: [&str; 2] = ["Secret", "ConfigMap"];
/// The other kinds of a stack.
pub(super) const NETWORKING: [&str; 3] = ["Ingress", "Service", POLICY];
/// The kinds whose objects stay for as long as a pod or an old revision names them.
pub(super) const KEPT_WHILE_USED: [&str; 3] = ["Secret", "ConfigMap", POLICY];
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Namespace<'a> {
    pub(super) api: &'a Api,
    pub(super) name: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccessReview {
    status: AccessReviewStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccessReviewStatus {
    allowed: bool,
}

/// Returns the path of a kind's collection, in one namespace or in all.
pub(super) fn collection_path(kind: &str, namespace: Option<&str>) -> String {
    let group = match kind {
        "Deployment" | "DaemonSet" | "ReplicaSet" | "ControllerRevision" => "/apis/apps/v1",
        "Job" => "/apis/batch/v1",
        "HorizontalPodAutoscaler" => "/apis/autoscaling/v2",
        "NetworkPolicy" | "Ingress" => "/apis/networking.k8s.io/v1",
        "Gateway" => "/apis/gateway.networking.k8s.io/v1",
        "AddressPool" | "Trouble" => "/apis/podium.dev/v1",
        _ => "/api/v1",
    };
    let resource = match kind {
        "NetworkPolicy" => "networkpolicies".to_owned(),
        "Ingress" => "ingresses".to_owned(),
        _ => format!("{}s", kind.to_ascii_lowercase()),
    };
    match namespace {
        Some(namespace) => format!("{group}/namespaces/{namespace}/{resource}"),
        None => format!("{group}/{resource}"),
    }
}

/// Turns a lack of permission into `None`, for checks that only an administrator can make.
pub(super) fn if_permitted<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if ExitReason::of(&error) == ExitReason::Denied => Ok(None),
        result => result.map(Some),
    }
}

/// Whether the user may create a cluster-wide resource of `podium.dev`, such as `addresspools`.
pub(super) fn may_create(api: &Api, resource: &str, subresource: &str) -> anyhow::Result<bool> {
    let attributes = json!({"verb": "create", "group": "podium.dev", "resource": resource, "subresource": subresource});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": {"resourceAttributes": attributes}});
    let response =
        api.send("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review)?;
    Ok(decode::<AccessReview>(&response)?.status.allowed)
}

/// Lists the objects of several kinds. Each has its `kind`, which the items of a list lack.
pub(super) fn list_kinds<T: DeserializeOwned>(
    api: &Api,
    kinds: &[&str],
    namespace: Option<&str>,
    query: &str,
) -> anyhow::Result<Vec<T>> {
    let mut objects = Vec::new();
    for kind in kinds {
        let path = collection_path(kind, namespace);
        for mut object in api.items(&format!("{path}{query}"))? {
            object["kind"] = json!(kind);
            objects.push(decode(&object).with_context(|| path.clone())?);
        }
    }
    Ok(objects)
}

impl Namespace<'_> {
    pub(super) fn path(&self, kind: &str, name: &str) -> String {
        format!("{}/{}", collection_path(kind, Some(self.name)), escaped(name))
    }

    pub(super) fn list<T: DeserializeOwned>(&self, kinds: &[&str]) -> anyhow::Result<Vec<T>> {
        list_kinds(self.api, kinds, Some(self.name), "")
    }

    /// Lists the objects that have the stack's label.
    pub(super) fn list_labelled<T: DeserializeOwned>(
        &self,
        kinds: &[&str],
    ) -> anyhow::Result<Vec<T>> {
        let query =
            format!("?labelSelector={}", escaped(&format!("{}={}", names::STACK, self.name)));
        list_kinds(self.api, kinds, Some(self.name), &query)
    }

    pub(super) fn list_own_workloads(&self) -> anyhow::Result<Vec<Workload>> {
        self.list_labelled(&WORKLOADS)
    }

    /// Returns the workloads of these services, or of all if none is named.
    pub(super) fn select_workloads(&self, services: &[String]) -> anyhow::Result<Vec<Object>> {
        let mut workloads: Vec<Object> = self.list_labelled(&WORKLOADS)?;
        workloads.retain(|workload| workload.belongs_to(self.name));
        if workloads.is_empty() {
            return Err(super::list::not_found(self.name));
        }
        let is_named =
            |workload: &Object, service: &str| workload.name() == names::service(service);
        if let Some(unknown) = services
            .iter()
            .find(|service| !workloads.iter().any(|workload| is_named(workload, service)))
        {
            let known: Vec<&str> = workloads.iter().map(Object::name).collect();
            return Err(ExitReason::NotFound.because(format!(
                "stack {} has no service {unknown}; it has {}. A service of a profile exists only after a deployment with --profile",
                self.name,
                known.join(", ")
            )));
        }
        workloads.retain(|workload| {
            services.is_empty() || services.iter().any(|service| is_named(workload, service))
        });
        Ok(workloads)
    }

    pub(super) fn read_workload(&self, service: &str) -> anyhow::Result<Object> {
        Ok(self.select_workloads(&[service.to_owned()])?.swap_remove(0))
    }

    /// Returns the path of the Namespace object.
    pub(super) fn own_path(&self) -> String {
        format!("/api/v1/namespaces/{}", self.name)
    }

    pub(super) fn list_own_pods(&self) -> anyhow::Result<Vec<Pod>> {
        self.list_labelled(&["Pod"])
    }

    pub(super) fn list_own_services(&self) -> anyhow::Result<Vec<Service>> {
        self.list_labelled(&["Service"])
    }

    /// Lists the objects of a kind in all other stacks, or none if the user may not.
    pub(super) fn list_in_other_stacks<T: DeserializeOwned>(
        &self,
        kind: &str,
    ) -> anyhow::Result<Vec<T>> {
        let selector = format!("{0},{0}!={1}", names::STACK, self.name);
        let query = format!("?labelSelector={}", escaped(&selector));
        Ok(if_permitted(list_kinds(self.api, &[kind], None, &query))?.unwrap_or_default())
    }

    /// Removes an object from the stack, and leaves it in the namespace.
    pub(super) fn release(&self, object: &Object) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"labels": {names::STACK: null}}});
        self.patch(&object.kind, object.name(), &patch)
    }

    /// Applies a strategic merge patch.
    pub(super) fn patch(&self, kind: &str, name: &str, patch: &Value) -> anyhow::Result<()> {
        let response = self.api.request(
            "PATCH",
            &self.path(kind, name),
            "application/strategic-merge-patch+json",
            patch.to_string().as_bytes(),
        )?;
        api::text(&response)
            .with_context(|| format!("cannot update {}/{name}", kind.to_ascii_lowercase()))?;
        Ok(())
    }

    /// Lists all objects of the kinds that a stack has, whether or not they belong to it.
    pub(super) fn list_all(&self) -> anyhow::Result<Vec<Object>> {
        self.list(&[&WORKLOADS[..], &NETWORKING, &CONTENTS, &[CLAIM]].concat())
    }

    /// Deletes these very objects, and waits until they and their pods are gone.
    pub(super) fn delete(&self, objects: &[&Object], deadline: Instant) -> anyhow::Result<()> {
        for object in objects.iter().filter(|object| !object.metadata.is_terminating()) {
            let policy = if object.is_one_of(&WORKLOADS) { "Foreground" } else { "Background" };
            let options =
                json!({"propagationPolicy": policy, "preconditions": {"uid": object.metadata.uid}});
            let response = self.api.request(
                "DELETE",
                &self.path(&object.kind, object.name()),
                "application/json",
                options.to_string().as_bytes(),
            )?;
            if response.status != 404 {
                api::text(&response)
                    .with_context(|| format!("cannot delete {}", object.describe()))?;
            }
        }
        for object in objects {
            let is_gone = || {
                let found: Option<Object> =
                    self.api.find_as(&self.path(&object.kind, object.name()))?;
                Ok(found
                    .is_none_or(|found| found.metadata.uid != object.metadata.uid)
                    .then_some(()))
            };
            let limit = deadline.saturating_duration_since(Instant::now());
            if progress::during(&format!("deleting {}", object.describe()), || {
                progress::until(limit, POLL_INTERVAL, is_gone)
            })?
            .is_none()
            {
                let message = remedy!(
                    "{describe} is still terminating; see `podium why -n {namespace}`, and run the command again",
                    describe = object.describe(),
                    namespace = self.name
                ).to_string();
                return Err(ExitReason::Late.because(message));
            }
        }
        Ok(())
    }

    /// Returns the cluster's diagnosis of an object, unless that is fine.
    pub(super) fn diagnose(&self, kind: &str, name: &str) -> Option<String> {
        let path = self.path("Trouble", &format!("{}.{name}", kind.to_ascii_lowercase()));
        let Trouble { severity, cause, next, .. } = self.api.read_as(&path).ok()?;
        (severity != "Fine").then(|| format!("  {cause}\n  Next: {next}"))
    }
}
