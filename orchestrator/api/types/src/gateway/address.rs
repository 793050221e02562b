//! Which Gateways have an address of their own, and the names of their Services.

use std::collections::BTreeMap;

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::class::{ADDRESS_SETTINGS, SERVICE_TYPE};
use crate::names;
use crate::object::{self, entries, items};

/// The starts of the annotations with which other load balancers are asked for an address.
pub const LOAD_BALANCER_PREFIXES: [&str; 4] =
    ["metallb.", "lbipam.", "io.cilium/lb-ipam", "kube-vip."];

/// Istio's name for [`SERVICE_TYPE`].
const ISTIO_SERVICE_TYPE: &str = "networking.istio.io/service-type";
/// Words that mark a class, a Gateway or a load balancer as one for a private network.
const PRIVATE_WORDS: [&str; 7] =
    ["internal", "private", "intranet", "lan", "vpn", "tailscale", "tailnet"];

/// Whether a name suggests a private network.
#[must_use]
pub fn has_private_word(name: &str) -> bool {
    name.to_ascii_lowercase()
        .split(|letter: char| !letter.is_alphanumeric())
        .any(|word| PRIVATE_WORDS.contains(&word))
}

/// Returns the annotations that a Gateway requests for its Service. Those about its address also count in its own
/// metadata, where Istio reads them.
#[must_use]
pub fn list_annotations(gateway: &Value) -> BTreeMap<&str, &str> {
    let own = object::annotations(gateway).filter(|(name, _)| {
        ADDRESS_SETTINGS.contains(name)
            || LOAD_BALANCER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
    let of_istio =
        object::annotation(gateway, ISTIO_SERVICE_TYPE).map(|value| (SERVICE_TYPE, value));
    let rename =
        |(name, value)| (if name == ISTIO_SERVICE_TYPE { SERVICE_TYPE } else { name }, value);
    let requested = list_infrastructure(gateway, "annotations").into_iter().map(rename);
    of_istio.into_iter().chain(own).chain(requested).collect()
}

/// Returns the labels that a Gateway requests for its Service.
#[must_use]
pub fn list_labels(gateway: &Value) -> BTreeMap<&str, &str> {
    list_infrastructure(gateway, "labels").into_iter().collect()
}

fn list_infrastructure<'a>(gateway: &'a Value, field: &str) -> Vec<(&'a str, &'a str)> {
    let pairs = entries(&gateway["spec"]["infrastructure"], field);
    pairs.map(|(name, value)| (name, value.as_str().unwrap_or_default())).collect()
}

/// Whether a Gateway itself asks for an address. Any annotation or label counts, because it may select a private one.
#[must_use]
pub fn is_requested_by_gateway(gateway: &Value) -> bool {
    !items(&gateway["spec"], "addresses").is_empty()
        || !list_annotations(gateway).is_empty()
        || !list_labels(gateway).is_empty()
}

/// Whether a GatewayClass has an address setting other than the type of the Service.
#[must_use]
pub fn is_restricted_by_class(class: &Value) -> bool {
    let is_set = |name: &&str| *name != SERVICE_TYPE && object::annotation(class, name).is_some();
    ADDRESS_SETTINGS.iter().any(is_set)
}

/// Returns the name of a new Service for a Gateway. No two Gateways have the same, and no IngressClass has it.
#[must_use]
pub fn to_service_name(gateway: &Value) -> String {
    const DIGEST_BYTES: usize = 10;
    let (namespace, name) = (object::namespace(gateway), object::name(gateway));
    let readable = format!("gateway-{namespace}--{name}");
    let is_ambiguous = namespace.contains("--") || readable.starts_with("gateway-class-");
    if !is_ambiguous && names::dns_label(&readable).is_empty() {
        return readable;
    }
    let digest = Sha256::digest(format!("{namespace}/{name}"));
    let number = digest
        .iter()
        .take(DIGEST_BYTES)
        .fold(0_u128, |number, byte| number << 8 | u128::from(*byte));
    format!("gateway-{number:020x}")
}

/// Returns the name that releases up to 0.4.0 give to the Service of a Gateway.
#[must_use]
pub fn to_uid_service_name(gateway: &Value) -> String {
    format!("gateway-{}", object::uid(gateway))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    #[test]
    fn service_names_are_valid_and_distinct() {
        let name_of = |(namespace, name): (&str, &str)| {
            to_service_name(&json!({"metadata": {"namespace": namespace, "name": name}}))
        };
        assert_eq!(name_of(("network", "internal")), "gateway-network--internal");
        let long = "a".repeat(63);
        let gateways = [
            ("a-b", "c"),
            ("a", "b-c"),
            ("a--b", "c"),
            ("a", "b--c"),
            ("class", "a"),
            ("a", "b.c"),
            ("a", &long),
        ];
        let all: BTreeSet<String> = gateways.into_iter().map(name_of).collect();
        assert_eq!(all.len(), gateways.len());
        assert!(
            all.iter().all(
                |name| names::dns_label(name).is_empty() && !name.starts_with("gateway-class-")
            )
        );
    }
}
