//! IngressClasses that have their own address, and are not served on the node addresses.
//!
//! A class has a Service and two ports, like a [dedicated](crate::dedicated) Gateway. Its endpoints are the nodes' addresses on the pod
//! network, which outside hosts cannot reach. The gateway refuses connections to these ports on any other address.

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
use crate::gateway::INGRESS_PORTS;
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
    let known =
        [&ADDRESS_SETTINGS[..], &[DEFAULT_CERTIFICATE, DENIED_USER_AGENTS, RESPONSE_HEADERS]]
            .concat();
    let closing: BTreeSet<&str> = effects(class)
        .filter(|(_, effect)| matches!(effect, Effect::ClosesPaths | Effect::ClosesHosts))
        .map(|(name, _)| name)
        .collect();
    for (name, value) in object::annotations(class) {
        let lower_case = name.to_ascii_lowercase();
        let is_reserved = [
            "gateway.podium.dev/",
            "podium.dev/addr",
            "podium.dev/service",
            "metallb.",
            "lbipam.",
            "io.cilium/",
            "kube-vip.",
        ]
        .iter()
        .any(|start| lower_case.starts_with(start));
        let is_misspelled = (lower_case.contains("podium")
            && ["adr", "addr", "pool", "range", "type"]
                .iter()
                .any(|part| lower_case.contains(part)))
            || ADDRESS_SETTINGS
                .iter()
                .any(|setting| setting.rsplit('/').next() == lower_case.rsplit('/').next());
        let reason = match name {
            _ if (is_reserved || is_misspelled) && !known.contains(&name) => {
                Some(format!("it is not one of {}", known.join(", ")))
            }
            _ if ADDRESS_SETTINGS.contains(&name) && split_list(value).next().is_none() => {
                Some("it is empty".to_owned())
            }
            class::SERVICE_TYPE => dedicated::service_type(class).err().map(|(_, reason)| reason),
            ADDRESSES | SOURCE_RANGES => parse_ranges(value).err(),
            _ if closing.contains(name) && !lower_case.starts_with(NGINX) => {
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

/// Reads the Services of the classes, and adds their ports to the table and to `used`.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>, used: &mut BTreeSet<u16>) -> ClassAddresses {
    let mut all = ClassAddresses::new();
    for class in builder.scope.iter_classes().filter(|class| class::has_own_address(class)) {
        let service_type =
            dedicated::service_type(class).unwrap_or_default().unwrap_or("LoadBalancer");
        let dedicated =
            Dedicated::read(builder.cluster, class::to_service_key(class), service_type, used);
        let endpoints = addresses::read_endpoints(builder.cluster, &dedicated.key.name);
        for ((port, _), node_port) in &dedicated.node_ports {
            builder.table.public_ports.insert(*node_port, *port);
            builder.table.private_ports.insert(*node_port, endpoints.clone());
        }
        all.insert(
            object::name(class).to_owned(),
            ClassAddress { class: class.clone(), dedicated },
        );
    }
    all
}

impl ClassAddress {
    /// Returns the ports on the nodes for HTTP and HTTPS, if the class is served.
    pub(crate) fn find_ports(&self) -> Option<[u16; 2]> {
        validate_class(&self.class).ok()?;
        let [plain, secure] =
            INGRESS_PORTS.map(|(port, _)| self.dedicated.node_ports.get(&(port, false)).copied());
        Some([plain?, secure?])
    }

    pub(crate) fn find_problem(&self) -> Option<RouteProblem> {
        let name = object::name(&self.class);
        if let Err(error) = validate_class(&self.class) {
            return Some(("UnsupportedValue", format!("IngressClass {name} is invalid: {error}")));
        }
        let request = [ADDRESSES, ADDRESS_POOL]
            .into_iter()
            .find_map(|key| Some(format!(" for {key}={}", object::annotation(&self.class, key)?)));
        let message = format!(
            "IngressClass {name} has no address: the Service kube-system/{} needs an AddressPool{}",
            self.dedicated.key.name,
            request.unwrap_or_default()
        );
        self.dedicated.addresses().is_empty().then_some((NO_ADDRESS, message))
    }

    pub(crate) fn write_service(&self, used: &mut BTreeSet<u16>) -> Option<Step> {
        validate_class(&self.class).ok()?;
        let read = |name| object::annotation(&self.class, name).map(str::trim);
        let mut service = json!({"metadata": {"annotations": {
            CREATED_FOR: format!("{}{}", class::CREATED_FOR_CLASS, object::name(&self.class)), ADDRESS_POOL: read(ADDRESS_POOL), ADDRESSES: read(ADDRESSES),
        }}});
        let is_balanced = self.dedicated.service_type == "LoadBalancer";
        let ranges =
            read(SOURCE_RANGES).filter(|_| is_balanced).map(parse_ranges).transpose().ok()?;
        // A node port would be reachable on the node addresses.
        service["spec"] = json!({"allocateLoadBalancerNodePorts": is_balanced.then_some(false), "loadBalancerSourceRanges": ranges});
        if read(ADDRESSES).is_some_and(|addresses| addresses.contains(':')) {
            service["spec"]["ipFamilyPolicy"] = json!("PreferDualStack");
        }
        self.dedicated.write(service, &INGRESS_PORTS.map(|(port, _)| (port, false)).into(), used)
    }
}
