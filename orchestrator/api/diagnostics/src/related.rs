//! Completes the diagnosis of one object with everything else that a list would say about it: its further problems, and
//! those of the objects that it works with.

use podium_types::kind::resources::{
    HORIZONTAL_POD_AUTOSCALERS, NETWORK_POLICIES, PODS, ROLE_BINDINGS, SERVICES,
};
use podium_views::Pod;
use podium_views::{RoleBinding, decode_lossy};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::objects::{Autoscaler, NetworkPolicy, Service, find_template, into_view};
use crate::summary::ObjectSummary;
use crate::trouble::{ObjectRef, Trouble};
use crate::{ingress, service, warning_events, workload};

/// The most other objects that are diagnosed.
const LINKED_OBJECTS_MAX: usize = 24;

/// Adds to the `main` diagnosis of an object its other diagnoses and those of the objects linked to it, such as its
/// Services and PVCs. A diagnosis with the same cause is merged into `main`, and any other is listed as related.
pub(crate) fn attach(view: &NamespaceView<'_>, main: &mut Trouble, other_diagnoses: Vec<Trouble>) {
    let mut troubles = other_diagnoses;
    for object in list_linked_objects(view, &main.subject).into_iter().take(LINKED_OBJECTS_MAX) {
        let kind = object.kind.to_lowercase();
        let diagnoses = view.cache.context.diagnose_object(view, &kind, &object.name);
        if view.is_over_budget() {
            troubles.push(view.report_incomplete());
            break;
        }
        // The only errors concern cluster-scoped objects, which are never linked.
        troubles.extend(diagnoses.unwrap_or_default());
    }
    troubles.extend(find_pod_warning(view, &main.subject));
    troubles.retain(|trouble| trouble.is_problem() && !trouble.is_acknowledged);
    troubles.sort_by_key(Trouble::rank);
    for trouble in troubles {
        if main.is_problem() && trouble.cause_key == main.cause_key {
            if main.changes.is_empty() {
                main.changes = trouble.changes;
            }
            if trouble.is_side_effect {
                main.also_affects.push(trouble.subject);
            }
        } else if main.related.iter().all(|listed| listed.cause_key != trouble.cause_key) {
            main.related.push(trouble);
        }
    }
}

fn find_pod_warning(view: &NamespaceView<'_>, workload: &ObjectRef) -> Option<Trouble> {
    let pods = view.pods().values().flatten();
    let pods = pods.filter(|pod| pod.workload() == Some((&workload.kind, &workload.name)));
    pods.take(LINKED_OBJECTS_MAX)
        .find_map(|pod| warning_events::diagnose_one(view, "pod", pod.name()))
}

/// Lists the objects that own, select, route to or are used by `subject`, each once and at most [`LINKED_OBJECTS_MAX`].
fn list_linked_objects(view: &NamespaceView<'_>, subject: &ObjectRef) -> Vec<ObjectRef> {
    let mut linked = Vec::new();
    if subject.kind == "Pod" {
        let pod = view.pods().values().flatten().find(|pod| pod.name() == subject.name);
        if let Some((kind, name)) = pod.and_then(ObjectSummary::workload) {
            linked.push(view.object_ref(kind, name));
        }
        if let Some(pod) = view.get(PODS, &subject.name) {
            linked.extend(list_objects_linked_to_pod(view, &pod));
        }
    } else if subject.kind == "Service" {
        linked.extend(service::list_workloads(view, &subject.name));
        linked.extend(ingress::list_routes_to(view, &subject.name));
    } else if let Some((_, resource)) =
        workload::KINDS.into_iter().find(|(kind, _)| *kind == subject.kind)
    {
        let workload = view.get(resource, &subject.name).unwrap_or_default();
        linked.extend(list_objects_linked_to_pod(view, find_template(&workload)));
        linked.extend(list_autoscalers(view, subject));
    } else {
        // An Ingress or route links to its backends. Other kinds have none.
        for service in ingress::list_backends_of(view, subject) {
            linked.extend(service::list_workloads(view, &service));
            linked.push(view.object_ref("Service", &service));
        }
    }
    let mut distinct = Vec::new();
    for object in linked {
        if object != *subject && !distinct.contains(&object) && distinct.len() < LINKED_OBJECTS_MAX
        {
            distinct.push(object);
        }
    }
    distinct
}

/// Lists the ServiceAccount, RoleBindings and PVCs of a pod or pod template, the Services and NetworkPolicies that
/// select it, and the routes to those Services.
fn list_objects_linked_to_pod(view: &NamespaceView<'_>, pod: &Value) -> Vec<ObjectRef> {
    let pod_view: Pod = decode_lossy(pod);
    let account = pod_view.spec.service_account_name.as_deref().unwrap_or("default");
    let mut linked = vec![view.object_ref("ServiceAccount", account)];
    linked.extend(
        pod_view.list_claims().map(|claim| view.object_ref("PersistentVolumeClaim", &claim)),
    );
    for service in view.cache.objects(&SERVICES, Some(view.name)).map(Service::from) {
        if service.selector().is_some_and(|selector| selector.matches(pod)) {
            linked.push(view.object_ref("Service", service.name()));
            linked.extend(ingress::list_routes_to(view, service.name()));
        }
        if linked.len() >= LINKED_OBJECTS_MAX {
            break;
        }
    }
    for policy in view.cache.objects(&NETWORK_POLICIES, Some(view.name)).map(NetworkPolicy::from) {
        if policy.spec.pod_selector.0.matches(pod) {
            linked.push(view.object_ref("NetworkPolicy", policy.name()));
        }
    }
    linked.extend(list_role_bindings(view, account));
    linked
}

/// Lists the RoleBindings that name an account. If none does, any of the others may have been meant for it.
fn list_role_bindings(view: &NamespaceView<'_>, account: &str) -> Vec<ObjectRef> {
    let mut bindings: Vec<RoleBinding> =
        view.cache.objects(&ROLE_BINDINGS, Some(view.name)).map(into_view::<RoleBinding>).collect();
    let names_account =
        |binding: &RoleBinding| binding.subjects.iter().any(|subject| subject.name == account);
    if bindings.iter().any(names_account) {
        bindings.retain(names_account);
    }
    bindings.iter().map(|binding| view.object_ref("RoleBinding", &binding.metadata.name)).collect()
}

fn list_autoscalers(view: &NamespaceView<'_>, workload: &ObjectRef) -> Vec<ObjectRef> {
    let autoscalers =
        view.cache.objects(&HORIZONTAL_POD_AUTOSCALERS, Some(view.name)).map(Autoscaler::from);
    let matching =
        autoscalers.filter(|autoscaler| autoscaler.spec.scale_target_ref.name == workload.name);
    matching
        .map(|autoscaler| view.object_ref("HorizontalPodAutoscaler", autoscaler.name()))
        .collect()
}
