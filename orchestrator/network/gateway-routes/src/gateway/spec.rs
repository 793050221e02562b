//! The fields of GatewayClasses and Gateways that Podium reads.
//!
//! References to other objects stay JSON. `podium_types::gateway` resolves them, as it does for the API server.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClassSpec {
    pub(crate) controller_name: String,
    pub(crate) parameters_ref: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewaySpec {
    pub(crate) listeners: Vec<ListenerSpec>,
    pub(crate) addresses: Vec<AddressSpec>,
    pub(crate) infrastructure: Infrastructure,
    pub(crate) tls: GatewayTls,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AddressSpec {
    #[serde(rename = "type")]
    pub(crate) type_: Option<String>,
    /// Empty for any address.
    pub(crate) value: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub(crate) parameters_ref: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub(crate) name: String,
    pub(crate) hostname: String,
    pub(crate) port: u16,
    pub(crate) protocol: String,
    pub(crate) tls: Option<ListenerTls>,
    pub(crate) allowed_routes: AllowedRoutes,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub(crate) mode: String,
    pub(crate) certificate_refs: Vec<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    pub(crate) kinds: Vec<RouteKind>,
    pub(crate) namespaces: AllowedNamespaces,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RouteKind {
    pub(crate) group: Option<String>,
    pub(crate) kind: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedNamespaces {
    pub(crate) from: String,
    pub(crate) selector: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayTls {
    pub(crate) backend: Map<String, Value>,
    pub(crate) frontend: FrontendTls,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FrontendTls {
    pub(crate) default: ClientTls,
    pub(crate) per_port: Vec<PortTls>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PortTls {
    pub(crate) port: u16,
    pub(crate) tls: ClientTls,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClientTls {
    pub(crate) validation: Option<ClientValidation>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClientValidation {
    pub(crate) mode: String,
    #[serde(rename = "caCertificateRefs")]
    pub(crate) ca_certificate_refs: Vec<Value>,
}

impl ListenerSpec {
    pub(crate) fn certificate_refs(&self) -> &[Value] {
        self.tls.as_ref().map_or(&[], |tls| &tls.certificate_refs)
    }

    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == "UDP"
    }
}

impl FrontendTls {
    /// Returns how client certificates are checked on a port, if they are.
    pub(crate) fn find_validation(&self, port: u16) -> Option<&ClientValidation> {
        let for_port = self.per_port.iter().find(|entry| entry.port == port);
        for_port.map_or(&self.default, |entry| &entry.tls).validation.as_ref()
    }
}
