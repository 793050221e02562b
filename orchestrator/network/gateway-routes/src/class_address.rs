//! IngressClasses that have their own address, and are not served on the node addresses.
//!
//! A class has a Service and two ports, like a [dedicated](crate::dedicated) Gateway. Its endpoints are the nodes'
//! addresses on the pod network, which outside hosts cannot reach. The gateway refuses connections to these ports on
//! any other address.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::gateway::annotations::{Effect, NGINX, RESPONSE_HEADERS, effects};
use podium_types::gateway::class::{
    self, ADDRESS_POOL, ADDRESS_SETTINGS, ADDRESSES, CREATED_FOR, DEFAULT_CERTIFICATE,
    DENIED_USER_AGENTS, SOURCE_RANGES,
};
use podium_types::{Step, object};
use serde_json::{Value, json};

use crate::addresses;
use crate::builder::{RouteProblem, TableBuilder};
use crate::dedicated::{self, Dedicated};
use crate::gateway::{INGRESS_PORTS, TransportPort};
use crate::settings::{parse_ranges, split_list};

/// The Event reason of an Ingress whose class has no address.
pub(crate) const NO_ADDRESS: &str = "AddressNotAssigned";

/// By the name of the class.
pub(crate) type ClassAddresses = BTreeMap<String, ClassAddress>;

#[derive(Debug)]
pub(crate) struct ClassAddress {
    class: Value,
    pub(crate) dedicated: Dedicated,
}

#[derive(Debug, thiserror::Error)]
#[error("metadata.annotations[{annotation}]: {reason}")]
pub struct InvalidClass {
    annotation: String,
    reason: String,
}

/// Checks Podium's annotations of an IngressClass. A misspelled one would publish the class on the node addresses.
pub fn validate_class(class: &Value) -> Result<(), InvalidClass> {
    let supported =
        [&ADDRESS_SETTINGS[..], &[DEFAULT_CERTIFICATE, DENIED_USER_AGENTS, RESPONSE_HEADERS]]
            .concat();
    let restricting: BTreeSet<&str> = effects(class)
        .filter(|(_, effect)| matches!(effect, Effect::ClosesPaths | Effect::ClosesHosts))
        .map(|(name, _)| name)
        .collect();
    for (name, value) in object::annotations(class) {
        let lower_case = name.to_ascii_lowercase();
        let reason = match name {
            _ if resembles_setting(&lower_case) && !supported.contains(&name) => {
                Some(format!("it is not one of {}", supported.join(", ")))
            }
            _ if ADDRESS_SETTINGS.contains(&name) && split_list(value).next().is_none() => {
                Some("it is empty".to_owned())
            }
            class::SERVICE_TYPE => {
                dedicated::service_type(class).err().map(|problem| problem.message)
            }
            ADDRESSES | SOURCE_RANGES => parse_ranges(value).err().map(|error| error.to_string()),
            _ if restricting.contains(name) && !lower_case.starts_with(NGINX) => {
                Some("it may restrict access, and the gateway does not apply it".to_owned())
            }
            _ => None,
        };
        if let Some(reason) = reason {
            return Err(InvalidClass { annotation: name.to_owned(), reason });
        }
    }
    Ok(())
}

/// Whether a lower-case annotation name belongs to Podium or to another load balancer, or looks like a misspelled
/// address setting.
fn resembles_setting(name: &str) -> bool {
    const RESERVED_PREFIXES: [&str; 7] = [
        "gateway.podium.dev/",
        "podium.dev/addr",
        "podium.dev/service",
        "metallb.",
        "lbipam.",
        "io.cilium/",
        "kube-vip.",
    ];
    const KEYWORDS: [&str; 5] = ["adr", "addr", "pool", "range", "type"];
    let is_reserved = RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let has_keyword =
        name.contains("podium") && KEYWORDS.iter().any(|keyword| name.contains(keyword));
    let has_same_suffix = ADDRESS_SETTINGS
        .iter()
        .any(|setting| setting.rsplit('/').next() == name.rsplit('/').next());
    is_reserved || has_keyword || has_same_suffix
}

/// Reads the Services of the classes, and adds their ports to the table and to `used`.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>, used: &mut BTreeSet<u16>) -> ClassAddresses {
    let mut classes = ClassAddresses::new();
    for class in builder.scope.iter_classes().filter(|class| class::has_own_address(class)) {
        // A class with an invalid type is not served: see `find_ports`.
        let service_type =
            dedicated::service_type(class).unwrap_or_default().unwrap_or("LoadBalancer");
        let dedicated =
            Dedicated::read(builder.cluster, class::to_service_key(class), service_type, used);
        let endpoints = addresses::read_endpoints(builder.cluster, &dedicated.key.name);
        for (port, node_port) in &dedicated.node_ports {
            builder.table.public_ports.insert(*node_port, port.number);
            builder.table.private_ports.insert(*node_port, endpoints.clone());
        }
        classes.insert(
            object::name(class).to_owned(),
            ClassAddress { class: class.clone(), dedicated },
        );
    }
    classes
}

impl ClassAddress {
    /// Returns the ports on the nodes for HTTP and HTTPS, if the class is served.
    pub(crate) fn find_ports(&self) -> Option<[u16; 2]> {
        validate_class(&self.class).ok()?;
        let [plain, secure] = INGRESS_PORTS
            .map(|(port, _)| self.dedicated.node_ports.get(&TransportPort::tcp(port)).copied());
        Some([plain?, secure?])
    }

    /// Returns why the class cannot serve its Ingresses: it is invalid, or its Service has no address yet.
    pub(crate) fn find_problem(&self) -> Option<RouteProblem> {
        let name = object::name(&self.class);
        if let Err(error) = validate_class(&self.class) {
            return Some(RouteProblem::new(
                "UnsupportedValue",
                format!("IngressClass {name} is invalid: {error}"),
            ));
        }
        let request = [ADDRESSES, ADDRESS_POOL]
            .into_iter()
            .find_map(|key| Some(format!(" for {key}={}", object::annotation(&self.class, key)?)));
        let message = format!(
            "IngressClass {name} has no address: the Service kube-system/{} needs an AddressPool{}",
            self.dedicated.key.name,
            request.unwrap_or_default()
        );
        self.dedicated.addresses().is_empty().then_some(RouteProblem::new(NO_ADDRESS, message))
    }

    /// Returns the API write that creates or updates the class's Service, or `None` if it is current or the class is
    /// invalid. Newly allocated ports are added to `used`.
    pub(crate) fn write_service(&self, used: &mut BTreeSet<u16>) -> Option<Step> {
        validate_class(&self.class).ok()?;
        let read = |name| object::annotation(&self.class, name).map(str::trim);
        let mut service = json!({"metadata": {"annotations": {
            CREATED_FOR: format!("{}{}", class::CREATED_FOR_CLASS, object::name(&self.class)), ADDRESS_POOL: read(ADDRESS_POOL), ADDRESSES: read(ADDRESSES),
        }}});
        let is_balanced = self.dedicated.service_type == "LoadBalancer";
        let ranges = match read(SOURCE_RANGES) {
            Some(ranges) if is_balanced => Some(parse_ranges(ranges).ok()?),
            _ => None,
        };
        // A node port would be reachable on the node addresses.
        service["spec"] = json!({"allocateLoadBalancerNodePorts": is_balanced.then_some(false), "loadBalancerSourceRanges": ranges});
        if read(ADDRESSES).is_some_and(|addresses| addresses.contains(':')) {
            service["spec"]["ipFamilyPolicy"] = json!("PreferDualStack");
        }
        let ports = INGRESS_PORTS.map(|(port, _)| TransportPort::tcp(port));
        self.dedicated.write(service, &ports.into(), used)
    }
}
