//! Podium's annotations of an IngressClass or a GatewayClass, which no Ingress or Gateway can override.

use serde_json::Value;

use crate::kind::resources::{SECRETS, SERVICES};
pub use crate::kinds::podium::address_pool::{
    WANTED_ADDRESSES as ADDRESSES, WANTED_POOL as ADDRESS_POOL,
};
use crate::{ObjectKey, names, namespace, object};

/// Gives an IngressClass, or each Gateway of a GatewayClass, its own Service of this type.
pub const SERVICE_TYPE: &str = "gateway.podium.dev/service-type";
/// Becomes the `loadBalancerSourceRanges` of that Service.
pub const SOURCE_RANGES: &str = "gateway.podium.dev/source-ranges";
/// The `User-Agent` values that get status 403, separated by commas. `*TEXT*` matches a part.
pub const DENIED_USER_AGENTS: &str = "gateway.podium.dev/denied-user-agents";
/// The TLS Secret for hosts without another certificate, as `NAMESPACE/NAME`.
pub const DEFAULT_CERTIFICATE: &str = "gateway.podium.dev/default-certificate";
/// Its value for a self-signed certificate.
pub const SELF_SIGNED: &str = "self-signed";
/// The Service annotation that names the Gateway or IngressClass for which the Service was created.
pub const CREATED_FOR: &str = "gateway.podium.dev/created-for";
/// The start of its value for an IngressClass.
pub const CREATED_FOR_CLASS: &str = "IngressClass/";
/// The annotation of such a Service that lists what its owner has requested besides the type, if anything.
pub const MANAGED: &str = "gateway.podium.dev/managed";
/// The annotation of a Service that only remembers the address of a deleted owner: the time of the deletion.
pub const UNUSED_SINCE: &str = "gateway.podium.dev/unused-since";
/// Each of these takes a class off the node addresses.
pub const ADDRESS_SETTINGS: [&str; 4] = [SERVICE_TYPE, SOURCE_RANGES, ADDRESS_POOL, ADDRESSES];

#[must_use]
pub fn has_own_address(class: &Value) -> bool {
    ADDRESS_SETTINGS.iter().any(|name| object::annotation(class, name).is_some())
}

/// Returns the key of the Service of a class that has its own address.
#[must_use]
pub fn to_service_key(class: &Value) -> ObjectKey {
    let readable = format!("gateway-class-{}", object::name(class));
    let is_valid = names::dns_label(&readable).is_empty();
    let name = if is_valid { readable } else { format!("gateway-{}", object::uid(class)) };
    ObjectKey::new(SERVICES, namespace::SYSTEM, name)
}

#[must_use]
pub fn find_default_certificate(class: &Value) -> Option<ObjectKey> {
    let reference = object::annotation(class, DEFAULT_CERTIFICATE)?.trim();
    if reference == SELF_SIGNED {
        return None;
    }
    let (namespace, name) = reference.split_once('/').unwrap_or((namespace::SYSTEM, reference));
    Some(ObjectKey::new(SECRETS, namespace, name))
}
