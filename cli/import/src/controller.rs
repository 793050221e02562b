//! Finds the source's ingress controllers, and translates their settings into annotations of an IngressClass. Does no
//! I/O.

mod address;
mod nginx;
mod traefik;

use std::collections::{BTreeMap, BTreeSet};

use podium_restore::{format_key, workload};
use podium_types::kind::resources;
use podium_types::object::{items, text};
use podium_types::{ObjectKey, namespace, object};
use podium_views::{Container, decode};
use serde_json::Value;

use crate::findings::describe_undecodable;
use crate::source::Contents;
pub(crate) use address::find_private_annotation;
pub(crate) use traefik::{GROUPS as TRAEFIK_GROUPS, restricts_all_clients};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Software {
    Nginx,
    Traefik,
    Envoy,
}

/// What the gateway needs to stand in for a controller.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) annotations: BTreeMap<String, String>,
    /// Settings that may restrict access, and that the gateway lacks.
    pub(crate) lost_rules: BTreeSet<String>,
    /// Other settings without which requests would fail.
    pub(crate) lost_features: BTreeSet<String>,
    /// Tuning, logging and the like.
    pub(crate) ignored: BTreeSet<String>,
    /// Whether it takes the client's address from a header.
    pub(crate) trusts_proxies: bool,
    pub(crate) uses_proxy_protocol: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Controller<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) software: Software,
    workload: &'a Value,
    /// A tree, so that a controller is recognized even if its container cannot be decoded.
    container: &'a Value,
}

impl Software {
    /// Recognizes a class by its controller, or by its name if it has no object.
    pub(crate) fn identify(key: &ObjectKey, class: Option<&Value>) -> Option<Self> {
        match class.map_or(key.name.as_str(), read_controller) {
            "nginx" | "k8s.io/ingress-nginx" => Some(Self::Nginx),
            "traefik" | "traefik.io/ingress-controller" | "traefik.io/gateway-controller" => {
                Some(Self::Traefik)
            }
            "gateway.envoyproxy.io/gatewayclass-controller" => Some(Self::Envoy),
            _ => None,
        }
    }

    /// Recognizes a controller by its container's image and arguments.
    fn detect(container: &Value) -> Option<Self> {
        let image = text(container, "image");
        let name = image.rsplit('/').next()?.split([':', '@']).next()?;
        let has_argument =
            |part: &str| list_arguments(container).any(|argument| argument.contains(part));
        if image.contains("ingress-nginx/controller")
            || name == "nginx-ingress-controller"
            || has_argument("/nginx-ingress-controller")
        {
            Some(Self::Nginx)
        } else if name.ends_with("traefik") || has_argument("--providers.kubernetes") {
            Some(Self::Traefik)
        } else {
            image.contains("envoyproxy/gateway").then_some(Self::Envoy)
        }
    }
}

impl<'a> Controller<'a> {
    pub(crate) fn read((key, workload): (&'a ObjectKey, &'a Value)) -> Option<Self> {
        if ![resources::DEPLOYMENTS, resources::DAEMON_SETS, resources::STATEFUL_SETS]
            .contains(&key.resource)
        {
            return None;
        }
        let mut containers = items(&workload::find_template(workload)["spec"], "containers").iter();
        containers.find_map(|container| {
            Some(Self { key, software: Software::detect(container)?, workload, container })
        })
    }

    /// Whether the controller serves a class. An empty name stands for the Ingresses without a class.
    pub(crate) fn serves(&self, key: &ObjectKey, class: Option<&Value>) -> bool {
        let has_software = Software::identify(key, class) == Some(self.software);
        match self.software {
            Software::Envoy => has_software,
            _ if key.name.is_empty()
                || (self.software == Software::Nginx && self.names_class(&key.name)) =>
            {
                true
            }
            Software::Nginx => match class {
                Some(class) => {
                    self.read_flag("--controller-class").unwrap_or("k8s.io/ingress-nginx")
                        == read_controller(class)
                }
                None => self.read_flag("--ingress-class").unwrap_or("nginx") == key.name,
            },
            Software::Traefik => {
                match self.read_flag("--providers.kubernetesingress.ingressclass") {
                    Some(name) if key.resource == resources::INGRESS_CLASSES => name == key.name,
                    _ => has_software,
                }
            }
        }
    }

    /// Whether it is meant for this class. Two installations of ingress-nginx often have the same `--controller-class`.
    pub(crate) fn names_class(&self, name: &str) -> bool {
        self.read_flag("--ingress-class") == Some(name)
    }

    /// The argument of `podium import` that selects it.
    pub(crate) fn format_argument(&self) -> String {
        let ObjectKey { namespace, name, .. } = self.key;
        if namespace == namespace::SYSTEM {
            format!("{namespace}/{name}")
        } else {
            namespace.clone()
        }
    }

    pub(crate) fn read_settings(&self, contents: &Contents, class: &str) -> Settings {
        let mut settings = Settings::default();
        let read_configuration = match self.software {
            Software::Nginx => nginx::read,
            Software::Traefik => traefik::read,
            Software::Envoy => return settings,
        };
        let container: Container = decode(self.container).unwrap_or_else(|error| {
            let name = format!("the settings of {}", format_key(self.key));
            settings.lost_rules.insert(describe_undecodable(&name, &error));
            Container::default()
        });
        read_configuration(self, &container, contents, &mut settings);
        address::read(self, &container, contents, class, &mut settings);
        settings
    }

    /// Lists the ConfigMaps and the Secret that its flags name.
    pub(crate) fn list_references(&self) -> Vec<ObjectKey> {
        let config_maps = ["--configmap", "--tcp-services-configmap", "--udp-services-configmap"]
            .map(|flag| (resources::CONFIG_MAPS, flag));
        let flags =
            config_maps.into_iter().chain([(resources::SECRETS, "--default-ssl-certificate")]);
        flags
            .filter_map(|(resource, flag)| Some(self.resolve(resource, self.read_flag(flag)?)))
            .collect()
    }

    /// Returns the port on which its Service exposes each port of its container.
    pub(crate) fn map_ports(&self, contents: &Contents) -> BTreeMap<u64, u64> {
        let find_number = |target: &Value| {
            let mut declared = items(self.container, "ports").iter();
            let named = declared.find(|port| target.is_string() && port["name"] == *target);
            named.map_or(target, |port| &port["containerPort"]).as_u64()
        };
        let services = contents.iter_all().filter(|(key, service)| {
            key.resource == resources::SERVICES && workload::is_selected_by(self.workload, service)
        });
        let ports = services.flat_map(|(_, service)| items(&service["spec"], "ports"));
        ports
            .filter_map(|port| Some((find_number(&port["targetPort"])?, port["port"].as_u64()?)))
            .collect()
    }

    pub(crate) fn is_selected_by(&self, service: &Value) -> bool {
        workload::is_selected_by(self.workload, service)
    }

    /// Whether its pods take port 80 or 443 of their nodes, or may do so.
    pub(crate) fn uses_node_ports(&self) -> bool {
        let Ok(Container { ports, .. }) = decode(self.container) else { return true };
        workload::find_template(self.workload)["spec"]["hostNetwork"] == true
            || ports.iter().any(|port| matches!(port.host_port, Some(80 | 443)))
    }

    fn read_flag(&self, flag: &str) -> Option<&'a str> {
        let words = list_arguments(self.container).flat_map(|argument| argument.splitn(2, '='));
        words.skip_while(|word| !word.eq_ignore_ascii_case(flag)).nth(1)
    }

    /// Resolves `NAMESPACE/NAME`. A variable stands for the controller's namespace.
    fn resolve(&self, resource: podium_types::GroupResource, reference: &str) -> ObjectKey {
        let (scope, name) = reference.split_once('/').unwrap_or(("$", reference));
        ObjectKey::new(
            resource,
            if scope.starts_with('$') { object::namespace(self.workload) } else { scope },
            name,
        )
    }
}

pub(crate) fn read_controller(class: &Value) -> &str {
    class["spec"]["controller"].as_str().unwrap_or_else(|| text(&class["spec"], "controllerName"))
}

/// Also splits the script of a shell.
fn list_arguments(container: &Value) -> impl Iterator<Item = &str> {
    let arguments = items(container, "command").iter().chain(items(container, "args"));
    arguments.filter_map(Value::as_str).flat_map(str::split_whitespace)
}
