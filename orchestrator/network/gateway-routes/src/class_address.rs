//! The address settings of classes, and the IngressClasses that are not served on the node addresses. Such a class has
//! a [Service](crate::dedicated) with two ports.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::gateway::address::LOAD_BALANCER_PREFIXES;
use podium_types::gateway::annotations::{Effect, NGINX, RESPONSE_HEADERS, effects};
use podium_types::gateway::class::{
    self, ADDRESS_POOL, ADDRESS_SETTINGS, ADDRESSES, DEFAULT_CERTIFICATE, DENIED_USER_AGENTS,
    SOURCE_RANGES,
};
use podium_types::gateway::{COMPRESSION, HTTPS_ONLY};
use podium_types::{Step, object};
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder};
use crate::dedicated::request::{ServiceRequest, parse_service_type};
use crate::dedicated::{Dedicated, Services};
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
    validate(class, &[DEFAULT_CERTIFICATE, DENIED_USER_AGENTS, RESPONSE_HEADERS], true)
}

/// Like [`validate_class`], for a GatewayClass.
pub fn validate_gateway_class(class: &Value) -> Result<(), InvalidClass> {
    validate(class, &[HTTPS_ONLY], false)
}

/// `has_defaults` is whether the annotations of ingress-nginx apply to the objects of the class.
fn validate(
    class: &Value,
    other_settings: &[&str],
    has_defaults: bool,
) -> Result<(), InvalidClass> {
    let supported = [&ADDRESS_SETTINGS[..], &[COMPRESSION], other_settings].concat();
    let restricting: BTreeSet<&str> = effects(class)
        .filter(|(_, effect)| {
            matches!(effect, Effect::ClosesPaths | Effect::ClosesHosts | Effect::Enforced)
        })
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
            class::SERVICE_TYPE => parse_service_type(value).err().map(|problem| problem.message),
            ADDRESSES | SOURCE_RANGES => parse_ranges(value).err().map(|error| error.to_string()),
            _ if restricting.contains(name) && !(has_defaults && lower_case.starts_with(NGINX)) => {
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
    let mut prefixes = LOAD_BALANCER_PREFIXES.iter().chain(&["gateway.podium.dev/", "io.cilium/"]);
    let has_same_suffix = ADDRESS_SETTINGS
        .iter()
        .any(|setting| setting.rsplit('/').next() == name.rsplit('/').next());
    prefixes.any(|prefix| name.starts_with(prefix))
        || resembles_own_setting(name)
        || has_same_suffix
}

/// Whether a lower-case annotation name looks like one of Podium's address settings.
pub(crate) fn resembles_own_setting(name: &str) -> bool {
    const KEYWORDS: [&str; 6] = ["adr", "addr", "pool", "range", "service", "type"];
    name.contains("podium") && KEYWORDS.iter().any(|keyword| name.contains(keyword))
}

/// Reads the Services of the classes, and adds their ports to the table.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>, services: &mut Services) -> ClassAddresses {
    let mut classes = ClassAddresses::new();
    for class in builder.scope.iter_classes().filter(|class| class::has_own_address(class)) {
        let dedicated = services.read_for_class(builder, class);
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
        let request = ServiceRequest::for_class(&self.class).ok()?;
        let ports = INGRESS_PORTS.map(|(port, _)| TransportPort::tcp(port));
        self.dedicated.write(&request, &ports.into(), used)
    }
}
