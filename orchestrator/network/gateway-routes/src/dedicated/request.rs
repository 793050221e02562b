//! What a class and a Gateway request for their Service. A Gateway cannot override a setting of its class.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use podium_types::gateway::address::{
    is_requested_by_gateway, is_restricted_by_class, list_annotations, list_labels,
};
use podium_types::gateway::class::{
    self, ADDRESS_POOL, ADDRESS_SETTINGS, ADDRESSES, SERVICE_TYPE, SOURCE_RANGES,
};
use podium_types::kinds::podium::address_pool::{ADDRESS_ANNOTATIONS, POOL_ANNOTATIONS};
use podium_types::object;
use podium_types::trash::PREVIOUS_ADDRESSES;
use podium_views::gateway::AddressSpec;
use serde_json::Value;

use crate::builder::RouteProblem;
use crate::class_address::resembles_own_setting;
use crate::settings::{parse_ranges, split_list};

const BALANCED: &str = "LoadBalancer";
/// The annotations that request source ranges.
const RANGE_ANNOTATIONS: [&str; 2] =
    [SOURCE_RANGES, "service.beta.kubernetes.io/load-balancer-source-ranges"];

#[derive(Debug, Default)]
pub(crate) struct ServiceRequest {
    /// Whether the type is ClusterIP instead of LoadBalancer.
    pub(crate) is_internal: bool,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(crate) source_ranges: Option<Vec<IpNet>>,
    /// Whether nothing but the type is requested, so that another load balancer may reach the Service by node ports.
    pub(super) may_have_node_ports: bool,
    /// The addresses that a restored Gateway had.
    pub(super) previous_addresses: Option<String>,
}

fn invalid(message: String) -> RouteProblem {
    RouteProblem::new("InvalidParameters", message)
}

/// Returns whether a value of [`SERVICE_TYPE`] means ClusterIP.
pub(crate) fn parse_service_type(value: &str) -> Result<bool, RouteProblem> {
    match value.trim().to_ascii_lowercase().as_str() {
        "loadbalancer" => Ok(false),
        "clusterip" => Ok(true),
        _ => Err(invalid(format!("the annotation {SERVICE_TYPE} must be {BALANCED} or ClusterIP"))),
    }
}

fn read_ranges(name: &str, value: &str) -> Result<Vec<IpNet>, RouteProblem> {
    let mut ranges =
        parse_ranges(value).map_err(|error| invalid(format!("the annotation {name}: {error}")))?;
    ranges.dedup();
    if ranges.is_empty() {
        Err(invalid(format!("the annotation {name} is empty")))
    } else {
        Ok(ranges)
    }
}

/// Whether an annotation or label is in Podium's domain.
fn is_reserved(name: &str) -> bool {
    let prefix = name.split_once('/').map_or("", |(prefix, _)| prefix);
    prefix == "podium.dev" || prefix.ends_with(".podium.dev")
}

impl ServiceRequest {
    pub(crate) fn is_needed(gateway: &Value, class: &Value) -> bool {
        class::has_own_address(class) || is_requested_by_gateway(gateway)
    }

    pub(crate) fn for_class(class: &Value) -> Result<Self, RouteProblem> {
        let read = |name| object::annotation(class, name).map(str::trim);
        let copied = [ADDRESS_POOL, ADDRESSES].into_iter();
        Ok(Self {
            is_internal: read(SERVICE_TYPE).map_or(Ok(false), parse_service_type)?,
            annotations: copied
                .filter_map(|name| Some((name.to_owned(), read(name)?.to_owned())))
                .collect(),
            source_ranges: read(SOURCE_RANGES)
                .map(|value| read_ranges(SOURCE_RANGES, value))
                .transpose()?,
            ..Self::default()
        })
    }

    pub(crate) fn for_gateway(
        gateway: &Value,
        addresses: &[AddressSpec],
        class: &Value,
    ) -> Result<Self, RouteProblem> {
        let mut request = Self::for_class(class)?;
        request.may_have_node_ports =
            !is_requested_by_gateway(gateway) && !is_restricted_by_class(class);
        request.previous_addresses =
            object::annotation(gateway, PREVIOUS_ADDRESSES).map(str::to_owned);
        for (name, value) in list_annotations(gateway) {
            request.add_annotation(name, value, class)?;
        }
        let labels = list_labels(gateway).into_iter().filter(|(name, _)| !is_reserved(name));
        request.labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        request.check_address_annotations()?;
        request.add_addresses(addresses)?;
        let needs_address =
            request.annotations.contains_key(ADDRESS_POOL) || !request.list_addresses().is_empty();
        if request.is_internal && needs_address && is_requested_by_gateway(gateway) {
            return Err(invalid(format!(
                "an address needs a Service of type {BALANCED}, but {SERVICE_TYPE} is ClusterIP"
            )));
        }
        Ok(request)
    }

    fn add_annotation(
        &mut self,
        name: &str,
        value: &str,
        class: &Value,
    ) -> Result<(), RouteProblem> {
        let conflict = |setting: &str| {
            invalid(format!(
                "the annotation {name} differs from {setting} of the GatewayClass, which a Gateway cannot override"
            ))
        };
        let class_value = |setting| object::annotation(class, setting);
        if name == SERVICE_TYPE {
            let is_internal = parse_service_type(value)?;
            if class_value(SERVICE_TYPE).is_some() && self.is_internal && !is_internal {
                return Err(conflict(SERVICE_TYPE));
            }
            self.is_internal = is_internal;
        } else if RANGE_ANNOTATIONS.contains(&name) {
            let ranges = read_ranges(name, value)?;
            let is_allowed = |range: &IpNet| {
                self.source_ranges
                    .as_ref()
                    .is_none_or(|wider| wider.iter().any(|wide| wide.contains(range)))
            };
            if !ranges.iter().all(is_allowed) {
                return Err(conflict(SOURCE_RANGES));
            }
            self.source_ranges = Some(ranges);
        } else if ADDRESS_SETTINGS.contains(&name) || !is_reserved(name) {
            for (setting, spellings) in
                [(ADDRESS_POOL, POOL_ANNOTATIONS.as_slice()), (ADDRESSES, &ADDRESS_ANNOTATIONS)]
            {
                let differs = |fixed: &str| !split_list(fixed).eq(split_list(value));
                if spellings.contains(&name) && class_value(setting).is_some_and(differs) {
                    return Err(conflict(setting));
                }
            }
            self.annotations.insert(name.to_owned(), value.to_owned());
        } else if resembles_own_setting(&name.to_ascii_lowercase()) {
            return Err(invalid(format!(
                "the annotation {name} is not one of {}",
                ADDRESS_SETTINGS.join(", ")
            )));
        }
        Ok(())
    }

    /// The allocator would leave the Service at its present address.
    fn check_address_annotations(&self) -> Result<(), RouteProblem> {
        for name in ADDRESS_ANNOTATIONS {
            let mut listed =
                self.annotations.get(name).into_iter().flat_map(|list| split_list(list));
            if let Some(text) = listed.find(|text| text.parse::<IpAddr>().is_err()) {
                return Err(invalid(format!(
                    "the annotation {name}: {text:.64} is not an IP address"
                )));
            }
        }
        Ok(())
    }

    fn add_addresses(&mut self, specs: &[AddressSpec]) -> Result<(), RouteProblem> {
        let mut addresses = Vec::<IpAddr>::new();
        for (index, AddressSpec { r#type: type_, value }) in specs.iter().enumerate() {
            let unsupported = |detail: &str| {
                RouteProblem::new(
                    "UnsupportedAddress",
                    format!("spec.addresses[{index}]: {detail}"),
                )
            };
            if type_.as_deref().is_some_and(|type_| type_ != "IPAddress") {
                return Err(unsupported("only the type IPAddress is supported"));
            }
            if value.is_empty() {
                continue;
            }
            let address: IpAddr =
                value.trim().parse().map_err(|_| unsupported("the value is not an IP address"))?;
            if addresses
                .iter()
                .any(|other| other.is_ipv4() == address.is_ipv4() && *other != address)
            {
                return Err(unsupported("a Gateway can have one address of each IP family"));
            }
            let annotated = self.list_addresses();
            if !annotated.is_empty() && !annotated.contains(&address) {
                return Err(unsupported(
                    "an annotation of the Gateway or its class requests another address",
                ));
            }
            addresses.push(address);
        }
        if !addresses.is_empty() {
            let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            self.annotations.insert(ADDRESSES.to_owned(), texts.join(","));
        }
        Ok(())
    }

    /// Lists the requested addresses, in the spelling that the allocator prefers.
    pub(crate) fn list_addresses(&self) -> Vec<IpAddr> {
        let listed = ADDRESS_ANNOTATIONS.iter().find_map(|name| self.annotations.get(*name));
        listed
            .into_iter()
            .flat_map(|list| split_list(list))
            .filter_map(|text| text.parse().ok())
            .collect()
    }
}
