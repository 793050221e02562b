//! The objects in a stack's namespace, and their API paths.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_client::exit::ExitReason;
use podium_compose::{Existing, names};
use serde_json::{Value, json};

use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::connect::api::{self, escaped};
use crate::progress;

pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const POLICY: &str = "NetworkPolicy";
pub(super) const WORKLOADS: [&str; 3] = ["Deployment", "DaemonSet", "Job"];
/// The kinds whose objects pods mount.
pub(super) const CONTENTS: [&str; 2] = ["Secret", "ConfigMap"];
/// The other kinds of a stack.
pub(super) const NETWORKING: [&str; 2] = ["Service", POLICY];
/// The kinds whose objects stay for as long as a pod or an old revision names them.
pub(super) const KEPT_WHILE_USED: [&str; 3] = ["Secret", "ConfigMap", POLICY];
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Namespace<'a> {
    pub(super) api: &'a Api,
    pub(super) name: &'a str,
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

pub(super) fn kind_of(object: &Value) -> &str {
    text(object, "/kind")
}

pub(super) fn name_of(object: &Value) -> &str {
    text(object, "/metadata/name")
}

pub(super) fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["labels"][key].as_str().unwrap_or_default()
}

pub(super) fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["annotations"][key].as_str().unwrap_or_default()
}

pub(super) fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Whether an object is part of the stack. One with an owner has only inherited the label.
pub(super) fn belongs_to(object: &Value, stack: &str) -> bool {
    label(object, names::STACK) == stack && list(object, "/metadata/ownerReferences").is_empty()
}

/// Returns `kind/name`, as kubectl writes it.
pub(super) fn describe(object: &Value) -> String {
    format!("{}/{}", kind_of(object).to_ascii_lowercase(), name_of(object))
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
    Ok(
        api.send("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review)?["status"]
            ["allowed"]
            == true,
    )
}

/// Lists the objects of several kinds. Each has its `kind`, which the items of a list lack.
pub(super) fn list_kinds(
    api: &Api,
    kinds: &[&str],
    namespace: Option<&str>,
    query: &str,
) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for kind in kinds {
        for mut object in api.items(&format!("{}{query}", collection_path(kind, namespace)))? {
            object["kind"] = json!(kind);
            objects.push(object);
        }
    }
    Ok(objects)
}

impl Namespace<'_> {
    pub(super) fn path(&self, kind: &str, name: &str) -> String {
        format!("{}/{}", collection_path(kind, Some(self.name)), escaped(name))
    }

    pub(super) fn list(&self, kinds: &[&str]) -> anyhow::Result<Vec<Value>> {
        list_kinds(self.api, kinds, Some(self.name), "")
    }

    /// Lists the objects that have the stack's label.
    pub(super) fn list_labelled(&self, kinds: &[&str]) -> anyhow::Result<Vec<Value>> {
        let query =
            format!("?labelSelector={}", escaped(&format!("{}={}", names::STACK, self.name)));
        list_kinds(self.api, kinds, Some(self.name), &query)
    }

    /// Lists the objects of a kind in all other stacks, or none if the user may not.
    pub(super) fn list_in_other_stacks(&self, kind: &str) -> anyhow::Result<Vec<Value>> {
        let selector = format!("{0},{0}!={1}", names::STACK, self.name);
        let query = format!("?labelSelector={}", escaped(&selector));
        Ok(if_permitted(list_kinds(self.api, &[kind], None, &query))?.unwrap_or_default())
    }

    /// Removes an object from the stack, and leaves it in the namespace.
    pub(super) fn release(&self, object: &Value) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"labels": {names::STACK: null}}});
        self.patch(kind_of(object), name_of(object), &patch)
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
    pub(super) fn list_all(&self) -> anyhow::Result<Vec<Value>> {
        self.list(&[&WORKLOADS[..], &NETWORKING, &CONTENTS, &[CLAIM]].concat())
    }

    /// Deletes these very objects, and waits until they and their pods are gone.
    pub(super) fn delete(&self, objects: &[&Value], deadline: Instant) -> anyhow::Result<()> {
        for object in objects.iter().filter(|object| !is_terminating(object)) {
            let policy =
                if WORKLOADS.contains(&kind_of(object)) { "Foreground" } else { "Background" };
            let options = json!({"propagationPolicy": policy, "preconditions": {"uid": object["metadata"]["uid"]}});
            let response = self.api.request(
                "DELETE",
                &self.path(kind_of(object), name_of(object)),
                "application/json",
                options.to_string().as_bytes(),
            )?;
            if response.status != 404 {
                api::text(&response)
                    .with_context(|| format!("cannot delete {}", describe(object)))?;
            }
        }
        for object in objects {
            let is_gone = || {
                let found = self.api.find(&self.path(kind_of(object), name_of(object)))?;
                Ok(found
                    .is_none_or(|found| found["metadata"]["uid"] != object["metadata"]["uid"])
                    .then_some(()))
            };
            let limit = deadline.saturating_duration_since(Instant::now());
            if progress::during(&format!("deleting {}", describe(object)), || {
                progress::until(limit, POLL_INTERVAL, is_gone)
            })?
            .is_none()
            {
                let message = format!(
                    "{} is still terminating; see `podium why -n {}`, and run the command again",
                    describe(object),
                    self.name
                );
                return Err(ExitReason::Late.because(message));
            }
        }
        Ok(())
    }

    /// Returns the cluster's diagnosis of an object, unless that is fine.
    pub(super) fn diagnose(&self, kind: &str, name: &str) -> Option<String> {
        let trouble = self
            .api
            .read(&self.path("Trouble", &format!("{}.{name}", kind.to_ascii_lowercase())))
            .ok()?;
        (trouble["severity"] != "Fine")
            .then(|| format!("  {}\n  Next: {}", text(&trouble, "/cause"), text(&trouble, "/next")))
    }
}

/// Extracts what the translation needs to know of a namespace's objects.
pub(super) fn summarize(objects: &[Value]) -> anyhow::Result<Existing> {
    let mut existing = Existing::default();
    for object in objects {
        let keys = ["data", "binaryData"]
            .iter()
            .filter_map(|field| object[field].as_object())
            .flat_map(|data| data.keys().cloned());
        match kind_of(object) {
            CLAIM => existing.claims.push(serde_json::from_value(object.clone())?),
            "Secret" => drop(existing.secrets.insert(name_of(object).to_owned(), keys.collect())),
            "ConfigMap" => {
                drop(existing.config_maps.insert(name_of(object).to_owned(), keys.collect()));
            }
            kind if WORKLOADS.contains(&kind) && !label(object, names::STACK).is_empty() => {
                let template = serde_json::from_value(object["spec"]["template"].clone())?;
                existing.templates.insert(name_of(object).to_owned(), template);
            }
            _ => {}
        }
    }
    Ok(existing)
}
