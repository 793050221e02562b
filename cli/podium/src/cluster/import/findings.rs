//! Says what of the source runs unchanged, what a built-in feature replaces, and what cannot work as it is.

use std::collections::BTreeSet;

use podium_types::ObjectKey;
use podium_types::custom_dns::{self, CustomDns};
use podium_types::gateway::{SETTINGS, annotations};
use podium_types::kind::resources;
use serde_json::{Value, json};

use super::adapt::list_classes;
use super::source::{Contents, SYSTEM_NAMESPACES, find_pod_spec};
use crate::cluster::object_restore::format_key;
use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::output;

/// Parts of image names, with the feature that makes them unnecessary.
const ADD_ONS: [(&str, &str); 7] = [
    ("traefik: ingress-nginx/controller", "the gateway"),
    ("metallb/ klipper-lb kube-vip", "AddressPools"),
    ("coredns", "cluster DNS"),
    ("local-path-provisioner", "local volumes"),
    ("longhorn-manager", "replicated volumes"),
    ("metrics-server", "the metrics API"),
    ("flannel kube-proxy calico/node cilium/cilium", "the pod network"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Replaced,
    CannotWork,
}

type Finding = (Verdict, String);

pub(super) struct Findings {
    unchanged: usize,
    others: BTreeSet<(Verdict, ObjectKey, String)>,
}

#[derive(Default)]
pub(super) struct Destination {
    nodes: Vec<Value>,
    has_address_pool: bool,
    allows_external_names: bool,
}

impl Destination {
    pub(super) fn read(api: &Api) -> anyhow::Result<Self> {
        let settings = api
            .find(&format!("/api/v1/namespaces/kube-system/configmaps/{SETTINGS}"))?
            .unwrap_or_default();
        Ok(Self {
            nodes: api.items("/api/v1/nodes")?,
            has_address_pool: !api.items("/apis/podium.dev/v1/addresspools")?.is_empty(),
            allows_external_names: text(&settings, "/data/allowExternalNames")
                .trim()
                .eq_ignore_ascii_case("true"),
        })
    }
}

pub(super) fn check(contents: &Contents, destination: &Destination) -> Findings {
    let mut findings = Findings { unchanged: 0, others: BTreeSet::new() };
    for (key, object) in &contents.objects {
        let mut found = check_pods(find_pod_spec(object), destination);
        found.extend(check_kind(key, object, destination));
        if key.resource == resources::INGRESSES {
            found.extend(
                check_ingress(key, object, contents, destination)
                    .into_iter()
                    .map(|reason| (Verdict::CannotWork, reason)),
            );
        }
        findings.unchanged +=
            usize::from(found.is_empty() && !SYSTEM_NAMESPACES.contains(&key.namespace.as_str()));
        findings
            .others
            .extend(found.into_iter().map(|(verdict, detail)| (verdict, key.clone(), detail)));
        for class in list_classes(key, object)
            .into_iter()
            .filter(|class| !contents.objects.contains_key(class))
        {
            let feature = if class.resource == resources::STORAGE_CLASSES {
                "built-in volumes, which enforce the requested size"
            } else {
                "the gateway, on all node addresses"
            };
            findings.others.insert((
                Verdict::Replaced,
                class,
                format!("by {feature}, unless the class exists"),
            ));
        }
    }
    for group in contents.aggregated_groups.iter().filter(|group| *group != "metrics.k8s.io") {
        findings.others.insert((
            Verdict::CannotWork,
            ObjectKey::new(resources::API_SERVICES, "", group),
            "the objects of an extension API server are not copied".to_owned(),
        ));
    }
    findings
}

fn check_pods(spec: &Value, destination: &Destination) -> Vec<Finding> {
    let runs = |part: &str| {
        list(spec, "/containers").iter().any(|container| text(container, "/image").contains(part))
    };
    if let Some((_, feature)) = ADD_ONS.iter().find(|(parts, _)| parts.split(' ').any(runs)) {
        return vec![(Verdict::Replaced, format!("by {feature}; leave it out"))];
    }
    let host_paths =
        list(spec, "/volumes").iter().filter_map(|volume| volume["hostPath"]["path"].as_str());
    let host_paths = host_paths
        .map(|path| format!("the hostPath {path} is not copied, and may be absent or read-only"));
    let labels = spec["nodeSelector"].as_object().into_iter().flatten();
    let missing = labels.filter(|(name, value)| {
        destination.nodes.iter().all(|node| node["metadata"]["labels"][name] != **value)
    });
    let missing = missing
        .map(|(name, value)| format!("no node has the label {name}={value} of its nodeSelector"));
    host_paths.chain(missing).map(|reason| (Verdict::CannotWork, reason)).collect()
}

fn check_kind(key: &ObjectKey, object: &Value, destination: &Destination) -> Option<Finding> {
    let is_shared =
        list(object, "/spec/accessModes").iter().any(|mode| text(mode, "").ends_with("Many"));
    let (verdict, detail) = match (&*key.resource.group, text(object, "/kind")) {
        ("traefik.io" | "traefik.containo.us", _) => (
            Verdict::CannotWork,
            "it needs Traefik; use an HTTPRoute, or an Ingress with ingress-nginx's annotations",
        ),
        ("helm.cattle.io", _) => (
            Verdict::CannotWork,
            "it needs the Helm controller of k3s; manage the release with helm",
        ),
        ("metallb.io", _) => {
            (Verdict::Replaced, "by an AddressPool or a BGPPeer; create one with the same name")
        }
        ("", "Service")
            if object["spec"]["type"] == "LoadBalancer" && !destination.has_address_pool =>
        {
            (Verdict::CannotWork, "it gets no address until you create an AddressPool")
        }
        ("", "PersistentVolumeClaim") if is_shared => (
            Verdict::CannotWork,
            "for access from several nodes, first create its class with a driver that can share volumes",
        ),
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

fn check_ingress(
    key: &ObjectKey,
    ingress: &Value,
    contents: &Contents,
    destination: &Destination,
) -> Vec<String> {
    let paths = list(ingress, "/spec/rules").iter().flat_map(|rule| list(rule, "/http/paths"));
    let mut services = paths.filter_map(|path| {
        contents.objects.get(&ObjectKey::new(
            resources::SERVICES,
            &key.namespace,
            text(path, "/backend/service/name"),
        ))
    });
    let needs_setting = !destination.allows_external_names
        && services.any(|service| service["spec"]["type"] == "ExternalName");
    annotations::list_warnings(ingress)
        .chain(needs_setting.then(|| {
            format!("its ExternalName backend needs allowExternalNames in kube-system/{SETTINGS}")
        }))
        .collect()
}

impl Findings {
    fn list_rows(&self) -> impl Iterator<Item = [String; 4]> {
        self.others.iter().map(|(verdict, key, detail)| {
            let verdict = if *verdict == Verdict::Replaced { "replaced" } else { "cannot work" };
            [key.namespace.clone(), format_key(key), verdict.to_owned(), detail.clone()]
        })
    }

    pub(super) fn to_json(&self) -> Value {
        let rows = self.list_rows().map(|[namespace, object, result, detail]| json!({"namespace": namespace, "object": object, "result": result, "detail": detail}));
        json!({"unchanged": self.unchanged, "others": rows.collect::<Value>()})
    }

    pub(super) fn format(&self) -> String {
        let table = if self.others.is_empty() {
            String::new()
        } else {
            output::format_rows(["NAMESPACE", "OBJECT", "RESULT", "DETAIL"], self.list_rows())
        };
        format!("{table}{} objects need no change.\n", self.unchanged)
    }
}
