//! Completes the diagnosis of one object with everything else that a list would say about it: its further problems, and
//! those of the objects that it works with.

use podium_types::kind::resources::{
    HORIZONTAL_POD_AUTOSCALERS, NETWORK_POLICIES, PODS, ROLE_BINDINGS, SERVICES,
};
use podium_types::{LabelSelector, storage};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::objects::access::RoleBinding;
use crate::objects::decode;
use crate::objects::network::{NetworkPolicy, Service};
use crate::objects::pod::PodSpec;
use crate::objects::workload::{Autoscaler, find_template};
use crate::summary::ObjectSummary;
use crate::trouble::{ObjectRef, Trouble};
use crate::{ingress, service, warning_events, workload};

/// The most other objects that are diagnosed.
const NEIGHBORS_MAX: usize = 24;

/// Adds to the `main` diagnosis of an object its `further` ones and those of its neighbors. A diagnosis with the same
/// cause is merged into `main`, and any other is listed as related.
pub(crate) fn attach(view: &NamespaceView<'_>, main: &mut Trouble, further: Vec<Trouble>) {
    let mut troubles = further;
    for neighbor in list_neighbors(view, &main.about).into_iter().take(NEIGHBORS_MAX) {
        let kind = neighbor.kind.to_lowercase();
        let diagnoses = view.cache.context.diagnose_object(view, &kind, &neighbor.name);
        if view.is_over_budget() {
            troubles.push(view.report_incomplete());
            break;
        }
        // The only errors concern cluster-scoped objects, which are no neighbors.
        troubles.extend(diagnoses.unwrap_or_default());
    }
    troubles.extend(find_pod_warning(view, &main.about));
    troubles.retain(|trouble| trouble.is_wrong() && !trouble.is_acknowledged);
    troubles.sort_by_key(Trouble::rank);
    for trouble in troubles {
        if main.is_wrong() && trouble.origin == main.origin {
            if main.changes.is_empty() {
                main.changes = trouble.changes;
            }
            if trouble.follows {
                main.also_affects.push(trouble.about);
            }
        } else if main.related.iter().all(|listed| listed.origin != trouble.origin) {
            main.related.push(trouble);
        }
    }
}

fn find_pod_warning(view: &NamespaceView<'_>, workload: &ObjectRef) -> Option<Trouble> {
    let pods = view.pods().values().flatten();
    let pods = pods.filter(|pod| pod.workload() == Some((&workload.kind, &workload.name)));
    pods.take(NEIGHBORS_MAX).find_map(|pod| warning_events::diagnose_one(view, "pod", pod.name()))
}

/// Lists the objects that an object works with, each once and at most [`NEIGHBORS_MAX`].
fn list_neighbors(view: &NamespaceView<'_>, about: &ObjectRef) -> Vec<ObjectRef> {
    let mut neighbors = Vec::new();
    if about.kind == "Pod" {
        let pod = view.pods().values().flatten().find(|pod| pod.name() == about.name);
        neighbors.extend(
            pod.and_then(ObjectSummary::workload).map(|(kind, name)| view.about(kind, name)),
        );
        neighbors
            .extend(view.get(PODS, &about.name).iter().flat_map(|pod| list_partners(view, pod)));
    } else if about.kind == "Service" {
        neighbors.extend(service::list_workloads(view, &about.name));
        neighbors.extend(ingress::list_routes_to(view, &about.name));
    } else if let Some((_, resource)) =
        workload::KINDS.into_iter().find(|(kind, _)| *kind == about.kind)
    {
        let workload = view.get(resource, &about.name).unwrap_or_default();
        neighbors.extend(list_partners(view, find_template(&workload)));
        neighbors.extend(list_autoscalers(view, about));
    } else {
        for service in ingress::list_backends_of(view, about) {
            neighbors.extend(service::list_workloads(view, &service));
            neighbors.push(view.about("Service", &service));
        }
    }
    let mut distinct = Vec::new();
    for neighbor in neighbors {
        if neighbor != *about && !distinct.contains(&neighbor) && distinct.len() < NEIGHBORS_MAX {
            distinct.push(neighbor);
        }
    }
    distinct
}

/// Lists the objects that a pod or pod template uses, or that select it.
fn list_partners(view: &NamespaceView<'_>, pod: &Value) -> Vec<ObjectRef> {
    let spec: PodSpec = decode(&pod["spec"]);
    let account = spec.service_account_name.as_deref().unwrap_or("default");
    let mut partners = vec![view.about("ServiceAccount", account)];
    partners.extend(
        storage::claims_of(pod).iter().map(|claim| view.about("PersistentVolumeClaim", claim)),
    );
    for service in view.cache.objects(&SERVICES, Some(view.name)).map(Service::from) {
        if service.selector().is_some_and(|selector| selector.matches(pod)) {
            partners.push(view.about("Service", service.name()));
            partners.extend(ingress::list_routes_to(view, service.name()));
        }
        if partners.len() >= NEIGHBORS_MAX {
            break;
        }
    }
    for policy in view.cache.objects(&NETWORK_POLICIES, Some(view.name)).map(NetworkPolicy::from) {
        if LabelSelector::from_object(&policy.spec.pod_selector)
            .is_ok_and(|selector| selector.matches(pod))
        {
            partners.push(view.about("NetworkPolicy", policy.name()));
        }
    }
    partners.extend(list_role_bindings(view, account));
    partners
}

/// Lists the RoleBindings that name an account. If none does, any of the others may have been meant for it.
fn list_role_bindings(view: &NamespaceView<'_>, account: &str) -> Vec<ObjectRef> {
    let mut bindings: Vec<RoleBinding> =
        view.cache.objects(&ROLE_BINDINGS, Some(view.name)).map(RoleBinding::from).collect();
    let names_account =
        |binding: &RoleBinding| binding.subjects.iter().any(|subject| subject.name == account);
    if bindings.iter().any(names_account) {
        bindings.retain(names_account);
    }
    bindings.iter().map(|binding| view.about("RoleBinding", &binding.metadata.name)).collect()
}

fn list_autoscalers(view: &NamespaceView<'_>, workload: &ObjectRef) -> Vec<ObjectRef> {
    let autoscalers =
        view.cache.objects(&HORIZONTAL_POD_AUTOSCALERS, Some(view.name)).map(Autoscaler::from);
    let matching =
        autoscalers.filter(|autoscaler| autoscaler.spec.scale_target_ref.name == workload.name);
    matching.map(|autoscaler| view.about("HorizontalPodAutoscaler", autoscaler.name())).collect()
}
