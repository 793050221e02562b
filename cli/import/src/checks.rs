//! Finds what a simulation cannot: add-ons that are built in, kinds that nothing acts on, and what stays behind. Does
//! no I/O.

use std::collections::BTreeSet;

use podium_restore::{Objects, find_role, workload};
use podium_types::custom_dns::{self, CustomDns};
use podium_types::gateway::{
    BACKEND_TLS_POLICIES, GATEWAY_CLASSES, GATEWAYS, GRPC_ROUTES, GatewayScope, HTTP_ROUTES,
    REFERENCE_GRANTS, TCP_ROUTES, TLS_ROUTES, UDP_ROUTES, class,
};
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool;
use podium_types::object::{items, text};
use podium_types::volume_driver;
use podium_types::{GroupResource, ObjectKey, kinds, namespace, object, trash};
use serde_json::Value;

use crate::controller::{Controller, Software, TRAEFIK_GROUPS};
use crate::findings::{Findings, Verdict};
use crate::source::{Contents, find_definition, list_granted_groups};

/// Parts of image names, with the feature that makes them unnecessary.
const ADD_ONS: [(&str, &str); 6] = [
    ("metallb/ klipper-lb kube-vip", "AddressPools"),
    ("coredns", "cluster DNS"),
    ("local-path-provisioner", "local volumes"),
    ("longhorn-manager", "replicated volumes"),
    ("metrics-server", "the metrics API"),
    ("flannel kube-proxy calico/node cilium/cilium", "the pod network"),
];
pub(crate) const GATEWAY_KINDS: [GroupResource; 9] = [
    BACKEND_TLS_POLICIES,
    GATEWAY_CLASSES,
    GATEWAYS,
    GRPC_ROUTES,
    HTTP_ROUTES,
    REFERENCE_GRANTS,
    TCP_ROUTES,
    TLS_ROUTES,
    UDP_ROUTES,
];
/// The starts of the annotations with which a Service or pod asks other network software for an address or interface.
const NETWORK_ANNOTATIONS: [&str; 6] = [
    "kube-vip.io/loadbalancerHostname",
    "service.beta.kubernetes.io/",
    "load-balancer.hetzner.cloud/",
    "tailscale.com/",
    "k8s.v1.cni.cncf.io/networks",
    "cni.projectcalico.org/ipAddrs",
];

/// Adds findings for imported objects that cannot work or are replaced, and for related objects that stay behind.
pub(crate) fn check(contents: &Contents, existing: &Objects, findings: &mut Findings) {
    check_node_ports(contents, existing, findings);
    check_imported(contents, existing, findings);
    check_left_behind(contents, existing, findings);
    for group in contents.aggregated_groups.iter().filter(|group| *group != "metrics.k8s.io") {
        findings.add(
            Verdict::CannotWork,
            &ObjectKey::new(resources::API_SERVICES, "", group),
            "the objects of an extension API server are not copied",
        );
    }
}

/// Finds imported add-ons that are built in, custom objects without a controller, and settings that have no effect.
fn check_imported(contents: &Contents, existing: &Objects, findings: &mut Findings) {
    let controlled_groups = list_controlled_groups(contents, existing);
    let mut controllers = contents.others.iter().filter_map(Controller::read);
    let traefik = controllers.find(|controller| controller.software == Software::Traefik);
    for (key, object) in
        contents.objects.iter().filter(|(key, object)| !trash::is_history(&key.resource, object))
    {
        let group = &*key.resource.group;
        let is_built_in =
            kinds::stored(&key.resource).is_some() || GATEWAY_KINDS.contains(&key.resource);
        if let Some((verdict, detail)) = check_add_on(key, object) {
            findings.add(verdict, key, detail);
        } else if !is_built_in
            && !controlled_groups.contains(group)
            && !findings.translated.contains(key)
        {
            let advice = match traefik {
                Some(traefik) if TRAEFIK_GROUPS.contains(&group) => {
                    format!("to import Traefik, add {} to the command", traefik.format_argument())
                }
                _ => "import or install its controller".to_owned(),
            };
            let detail = format!(
                "no workload here has a role for this kind, so nothing acts on it; {advice}"
            );
            findings.add(Verdict::CannotWork, key, detail);
        } else {
            for problem in list_problems(object, &contents.objects, existing) {
                findings.add(Verdict::CannotWork, key, problem);
            }
        }
    }
}

/// Finds add-ons among the objects that are not imported, and those that the imported ones may need.
fn check_left_behind(contents: &Contents, existing: &Objects, findings: &mut Findings) {
    for (key, object) in
        contents.others.iter().filter(|(key, object)| !trash::is_history(&key.resource, object))
    {
        if contents.is_whole
            && let Some((verdict, detail)) = check_add_on(key, object)
        {
            findings.add(verdict, key, detail);
        } else if let Some(relation) = find_relation(contents, key, object)
            && !existing.contains_key(key)
            && !contents.objects.contains_key(key)
        {
            findings.add(
                Verdict::NotCopied,
                key,
                format!("{relation}; apply it with kubectl if you need it"),
            );
        }
    }
}

/// Finds imported controllers that would take the nodes' ports 80 and 443 from Ingresses that the gateway serves there.
fn check_node_ports(contents: &Contents, existing: &Objects, findings: &mut Findings) {
    let list_all = |resource: &GroupResource| -> Vec<Value> {
        existing
            .iter()
            .filter(|(key, _)| key.resource == *resource)
            .map(|(_, object)| object.clone())
            .collect()
    };
    let scope = GatewayScope::read(list_all);
    let ingresses = list_all(&resources::INGRESSES);
    let mut classes = ingresses.iter().filter_map(|ingress| scope.find_class(ingress));
    let Some(name) = classes.find(|class| !class::has_own_address(class)).map(object::name) else {
        return;
    };
    for (key, object) in contents.objects.iter().filter(|(key, _)| !existing.contains_key(key)) {
        if takes_node_ports(key, object, existing) {
            findings.add(Verdict::CannotWork, key, format!("it takes ports 80 and 443 of the nodes from the class {name}; first annotate that with {}=LoadBalancer", class::SERVICE_TYPE));
            findings.node_port_conflicts.insert(key.clone());
        }
    }
}

/// Whether a Service or workload would take port 80 or 443 on the nodes' own addresses.
fn takes_node_ports(key: &ObjectKey, object: &Value, existing: &Objects) -> bool {
    let is_web = |port: &Value| *port == 80 || *port == 443;
    if object["spec"]["type"] == "LoadBalancer" {
        let mut automatic_pools = existing
            .iter()
            .filter(|(key, pool)| {
                key.resource == address_pool::RESOURCE && pool["spec"]["onRequest"] != true
            })
            .peekable();
        let gets_node_addresses = automatic_pools.peek().is_some()
            && automatic_pools.all(|(_, pool)| pool["spec"]["nodeAddresses"] == true);
        return key.namespace == namespace::SYSTEM
            && gets_node_addresses
            && items(&object["spec"], "ports").iter().any(|port| is_web(&port["port"]));
    }
    let mut ports = items(&workload::find_template(object)["spec"], "containers")
        .iter()
        .flat_map(|container| items(container, "ports"));
    let has_web_host_port =
        !trash::is_history(&key.resource, object) && ports.any(|port| is_web(&port["hostPort"]));
    has_web_host_port
        || Controller::read((key, object)).is_some_and(|controller| controller.uses_node_ports())
}

/// Says how an object that stays behind concerns the imported ones.
fn find_relation(contents: &Contents, key: &ObjectKey, object: &Value) -> Option<&'static str> {
    if contents.is_part_of_release(object) {
        Some("it is a part of an imported Helm release")
    } else if items(object, "subjects")
        .iter()
        .any(|subject| contents.has_namespace(text(subject, "namespace")))
    {
        Some("it grants permissions to an imported ServiceAccount")
    } else {
        (key.namespace.is_empty() && contents.objects.contains_key(&find_definition(key)))
            .then_some("its CRD is imported")
    }
}

/// Returns the API groups for which a workload, imported or here already, has a role.
fn list_controlled_groups<'a>(contents: &'a Contents, existing: &'a Objects) -> BTreeSet<&'a str> {
    let imported = contents.objects.values().filter(|object| find_add_on(object).is_none());
    let objects = imported.chain(existing.values());
    let workloads = objects.clone().filter(|object| workload::locate_template(object).is_some());
    let workload_accounts: BTreeSet<(&str, &str)> = workloads
        .map(|object| {
            let account = workload::find_template(object)["spec"]["serviceAccountName"].as_str();
            (object::namespace(object), account.unwrap_or("default"))
        })
        .collect();
    let binds_workload_account = |binding: &&Value| {
        items(binding, "subjects").iter().any(|subject| {
            workload_accounts.contains(&(
                subject["namespace"].as_str().unwrap_or(object::namespace(binding)),
                text(subject, "name"),
            ))
        })
    };
    let roles = objects
        .filter(binds_workload_account)
        .map(find_role)
        .filter_map(|key| existing.get(&key).or(contents.objects.get(&key)));
    roles.flat_map(list_granted_groups).collect()
}

/// Returns the built-in feature that replaces a workload.
pub(crate) fn find_add_on(object: &Value) -> Option<&'static str> {
    let containers = items(&workload::find_template(object)["spec"], "containers");
    let runs =
        |part: &str| containers.iter().any(|container| text(container, "image").contains(part));
    ADD_ONS.iter().find(|(parts, _)| parts.split(' ').any(runs)).map(|(_, feature)| *feature)
}

/// Returns the finding for an object of an add-on that Podium replaces or lacks.
fn check_add_on(key: &ObjectKey, object: &Value) -> Option<(Verdict, String)> {
    if let Some(feature) = find_add_on(object) {
        return Some((Verdict::Replaced, format!("by {feature}; leave it out")));
    }
    let (verdict, detail) = match (&*key.resource.group, text(object, "kind")) {
        ("helm.cattle.io", _) => (
            Verdict::CannotWork,
            "it needs the Helm controller of k3s; manage the release with helm",
        ),
        ("metallb.io", _) => {
            (Verdict::Replaced, "by an AddressPool or a BGPPeer; create one with the same name")
        }
        ("snapshot.storage.k8s.io", "VolumeSnapshot") => {
            (Verdict::CannotWork, "the data of a snapshot is not copied")
        }
        ("", "ConfigMap") if key.name == custom_dns::CONFIG_MAP => match CustomDns::parse(object)
            .warnings
            .pop()
        {
            Some(warning) => return Some((Verdict::CannotWork, warning)),
            None => (Verdict::Replaced, "by cluster DNS, which reads it; apply it with kubectl"),
        },
        _ => return None,
    };
    Some((verdict, detail.to_owned()))
}

/// Lists the host paths, annotations, addresses and access modes that an object will not get here.
fn list_problems(object: &Value, imported: &Objects, existing: &Objects) -> Vec<String> {
    let template = workload::find_template(object);
    let host_paths = items(&template["spec"], "volumes")
        .iter()
        .filter_map(|volume| volume["hostPath"]["path"].as_str());
    let mut problems: Vec<String> = host_paths
        .map(|path| format!("the hostPath {path} is not copied, and may be absent or read-only"))
        .collect();
    let annotations =
        object::annotations(object).chain(object::annotations(template)).map(|(name, _)| name);
    let ignored =
        annotations.filter(|name| NETWORK_ANNOTATIONS.iter().any(|start| name.starts_with(start)));
    problems.extend(ignored.map(|name| format!("Podium ignores the annotation {name}")));
    if object["spec"]["type"] == "LoadBalancer"
        && !existing.keys().any(|key| key.resource == address_pool::RESOURCE)
    {
        problems.push("it gets no address until you create an AddressPool".to_owned());
    }
    let mut modes = items(&object["spec"], "accessModes").iter().filter_map(Value::as_str);
    let is_shared = modes.any(|mode| mode.ends_with("Many"));
    let key = |resource, field| ObjectKey::new(resource, "", text(&object["spec"], field));
    let class_key = key(resources::STORAGE_CLASSES, "storageClassName");
    let class = existing.get(&class_key).or(imported.get(&class_key));
    let can_share = match class.and_then(|class| volume_driver::named(text(class, "provisioner"))) {
        Some(driver) => driver.can_share,
        None => existing.contains_key(&class_key),
    };
    let has_volume = existing.contains_key(&key(resources::PERSISTENT_VOLUMES, "volumeName"));
    if is_shared && !can_share && !has_volume {
        problems.push("for access from several nodes, first create its class with a driver that can share volumes".to_owned());
    }
    problems
}
