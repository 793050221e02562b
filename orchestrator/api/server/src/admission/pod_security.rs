//! Pod Security Admission, which enforces Kubernetes' Pod Security Standards.
//!
//! Namespace labels select the level to enforce (`pod-security.kubernetes.io/enforce`), to warn about (`warn`) and to
//! audit (`audit`), each with an optional version (`enforce-version: v1.36`). The default comes from the machine
//! config, or else is `privileged`.
//!
//! Only pods are rejected. Deployments and other objects with a pod template get warnings, because the later rejection
//! of their pods is easy to miss.

mod baseline;
mod checks;
mod level;
mod restricted;

use std::collections::BTreeMap;

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::problem::WriteRejection;
use podium_types::{ObjectKey, object};
use serde::Deserialize;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

use checks::Pod;
use level::{Policy, Standard};

pub use level::{Level, UnknownLevel};

/// Pod subresources that cannot add privileges.
const EXEMPT_SUBRESOURCES: [&str; 8] =
    ["attach", "binding", "eviction", "exec", "log", "portforward", "proxy", "status"];
/// Paths at which workload kinds have their pod template.
const TEMPLATES: [&[&str]; 3] =
    [&["spec", "template"], &["template"], &["spec", "jobTemplate", "spec", "template"]];
/// Maximum number of existing pods checked when a namespace's level is tightened. The check blocks the request, and
/// longer reports are not useful.
const PODS_MAX: usize = 3000;

#[derive(Debug)]
pub struct PodSecurity {
    default_level: Level,
}

impl PodSecurity {
    /// Creates the plugin with the default level for unlabelled namespaces.
    #[must_use]
    pub fn new(default_level: Level) -> Self {
        Self { default_level }
    }
}

impl ValidatingPlugin for PodSecurity {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        ready(self.check(review, object)).boxed()
    }
}

impl PodSecurity {
    /// Checks a pod, a workload's pod template or a Namespace's labels. Other objects are admitted.
    fn check(&self, review: AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
        if review.operation == Operation::Delete {
            return Ok(());
        }
        let resource = review.resource.storage_resource();
        if *resource == resources::PODS {
            if EXEMPT_SUBRESOURCES.contains(&review.subresource)
                || !is_significant_update(review.old, object)
            {
                return Ok(());
            }
            let is_pod = true;
            return self.check_pod(review, object, is_pod);
        }
        if !review.subresource.is_empty() {
            return Ok(());
        }
        if *resource == resources::NAMESPACES {
            return self.check_namespace(review, object);
        }
        let mut candidates = TEMPLATES.into_iter().map(|path| object::at(object, path));
        match candidates.find(|template| object::at(template, &["spec", "containers"]).is_array()) {
            Some(template) => {
                let is_pod = false;
                self.check_pod(review, template, is_pod)
            }
            None => Ok(()),
        }
    }

    /// Checks a pod or pod template against its namespace's Pod Security levels. Templates are never rejected.
    fn check_pod(
        &self,
        review: AdmissionRequest<'_>,
        pod: &Value,
        is_pod: bool,
    ) -> Result<(), Status> {
        let record = review.state.get(&ObjectKey::of_namespace(review.namespace).storage_key());
        let labels = record.map(|record| labels_of(record)).unwrap_or_default();
        let (policy, _) = Policy::read(&labels, self.default_level);
        let pod = Pod::from_object(pod);
        let find = |standard: Standard| checks::find(&pod, standard);
        if is_pod && let Some(violations) = find(policy.enforce) {
            let detail = WriteRejection::PodSecurity {
                level: &policy.enforce.to_string(),
                detail: &violations.in_detail(),
            }
            .to_string();
            return Err(Status::forbidden(&review.resource.names, pod.name(), &detail));
        }
        if let Some(violations) = find(policy.audit) {
            let resource = &review.resource.names;
            let namespace = review.namespace;
            let message = format!(
                "would violate PodSecurity \"{}\": {}",
                policy.audit,
                violations.in_detail()
            );
            if !review.annotate("pod-security.kubernetes.io/audit-violations", &message) {
                tracing::info!(user = review.user.name, %resource, namespace, name = pod.name(), "{message}");
            }
        }
        if let Some(violations) = find(policy.warn) {
            review.warnings.add(format!(
                "would violate PodSecurity \"{}\": {}",
                policy.warn,
                violations.in_detail()
            ));
        }
        Ok(())
    }

    /// Validates a namespace's labels, and warns about existing pods that violate a tightened level.
    fn check_namespace(
        &self,
        review: AdmissionRequest<'_>,
        namespace: &Value,
    ) -> Result<(), Status> {
        let labels = |object: &Value| -> BTreeMap<String, String> {
            object::labels(object).map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
        };
        let name = object::name(namespace);
        let (policy, causes) = Policy::read(&labels(namespace), self.default_level);
        let before = review.old.map(|old| Policy::read(&labels(old), self.default_level));
        let were_already_invalid =
            before.as_ref().is_some_and(|(_, old_causes)| *old_causes == causes);
        if !causes.is_empty() && !were_already_invalid {
            return Err(Status::invalid(&review.resource.kind, name, &causes));
        }
        if let Some((old_policy, _)) = before
            && policy.enforce.may_refuse_more_than(old_policy.enforce)
        {
            warn_of_pods(review, name, policy.enforce);
        }
        Ok(())
    }
}

/// Warns about pods that violate the namespace's new standard. The pods keep running.
fn warn_of_pods(review: AdmissionRequest<'_>, namespace: &str, standard: Standard) {
    let mut pods_by_violations = BTreeMap::<String, Vec<String>>::new();
    for pod in pods_of(review.state, namespace) {
        let pod = Pod::from_object(&pod);
        if let Some(violations) = checks::find(&pod, standard) {
            pods_by_violations
                .entry(violations.in_short())
                .or_default()
                .push(pod.name().to_owned());
        }
    }
    if pods_by_violations.is_empty() {
        return;
    }
    review.warnings.add(format!(
        "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{standard}\""
    ));
    let mut lines: Vec<String> = pods_by_violations
        .iter()
        .map(|(violations, pods)| {
            let first = pods.first().map_or("", String::as_str);
            match pods.len() {
                0 | 1 => format!("{first}: {violations}"),
                2 => format!("{first} (and 1 other pod): {violations}"),
                several => format!("{first} (and {} other pods): {violations}", several - 1),
            }
        })
        .collect();
    lines.sort();
    lines.into_iter().for_each(|line| review.warnings.add(line));
}

fn pods_of(state: &View, namespace: &str) -> Vec<Value> {
    let prefix = ObjectKey::prefix(&resources::PODS, Some(namespace));
    let pods = state.range(&prefix).take(PODS_MAX);
    pods.filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}

/// Decodes only the labels of a stored object.
fn labels_of(record: &Record) -> BTreeMap<String, String> {
    #[derive(Default, Deserialize)]
    struct StoredNamespace {
        #[serde(default)]
        metadata: Metadata,
    }
    #[derive(Default, Deserialize)]
    struct Metadata {
        #[serde(default)]
        labels: BTreeMap<String, String>,
    }
    match serde_json::from_slice::<StoredNamespace>(&record.value) {
        Ok(namespace) => namespace.metadata.labels,
        Err(error) => {
            tracing::error!(key = %record.key, %error, "cannot read the namespace; enforcing the level restricted");
            BTreeMap::from([(
                "pod-security.kubernetes.io/enforce".to_owned(),
                "restricted".to_owned(),
            )])
        }
    }
}

/// Returns true if the pod is new or its containers or images changed. All other relevant fields are immutable.
fn is_significant_update(old: Option<&Value>, new: &Value) -> bool {
    let Some(old) = old else { return true };
    let images = |pod| -> Vec<(String, String)> {
        let text = |container: &Value, field: &str| {
            object::str_at(container, &[field]).unwrap_or_default().to_owned()
        };
        Pod::from_object(pod)
            .containers()
            .map(|container| (text(container, "name"), text(container, "image")))
            .collect()
    };
    images(old) != images(new)
}

#[cfg(test)]
mod tests;
