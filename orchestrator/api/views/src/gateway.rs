//! GatewayClasses, Gateways and their policies.
//!
//! References to other objects stay JSON. `podium_types::gateway` resolves them, as it does for the API server.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kinds::podium::access_policy::{
    AccessPolicySpec, AccessPolicyTarget, ProtectedPath,
};
use serde::de::IgnoredAny;
use serde_json::Value;

serde_fields!(AccessPolicySpec, AccessPolicyTarget, ProtectedPath, BTreeSet<ProtectedPath>);

views! {
    struct ClassSpec {
        controller_name: String,
        parameters_ref: Option<IgnoredAny>,
    }

    struct GatewaySpec {
        listeners: Vec<ListenerSpec>,
        addresses: Vec<AddressSpec>,
        infrastructure: Infrastructure,
        tls: GatewayTls,
    }

    struct AddressSpec {
        r#type: Option<String>,
        /// Empty for any address.
        value: String,
    }

    struct Infrastructure {
        parameters_ref: BTreeMap<String, Value>,
    }

    struct ListenerSpec {
        name: String,
        hostname: String,
        port: u16,
        protocol: String,
        tls: Option<ListenerTls>,
        allowed_routes: AllowedRoutes,
    }

    struct ListenerTls {
        mode: String,
        certificate_refs: Vec<Value>,
    }

    struct AllowedRoutes {
        kinds: Vec<RouteKind>,
        namespaces: AllowedNamespaces,
    }

    struct RouteKind {
        group: Option<String>,
        kind: String,
    }

    struct AllowedNamespaces {
        from: String,
        selector: Value,
    }

    struct GatewayTls {
        backend: BTreeMap<String, Value>,
        frontend: FrontendTls,
    }

    struct FrontendTls {
        default: ClientTls,
        per_port: Vec<PortTls>,
    }

    struct PortTls {
        port: u16,
        tls: ClientTls,
    }

    struct ClientTls {
        validation: Option<ClientValidation>,
    }

    struct ClientValidation {
        mode: String,
        ca_certificate_refs as "caCertificateRefs": Vec<Value>,
    }

    /// A BackendTLSPolicy's `spec.validation`.
    struct BackendValidation {
        hostname: String,
        ca_certificate_refs as "caCertificateRefs": Vec<Value>,
        well_known_ca_certificates as "wellKnownCACertificates": String,
        subject_alt_names: Vec<SubjectAltName>,
    }

    struct SubjectAltName {
        r#type: String,
        hostname: Option<String>,
        uri: Option<String>,
    }
}

impl ListenerSpec {
    pub fn certificate_refs(&self) -> &[Value] {
        self.tls.as_ref().map_or(&[], |tls| &tls.certificate_refs)
    }

    pub fn is_udp(&self) -> bool {
        self.protocol == "UDP"
    }
}

impl FrontendTls {
    /// Returns how client certificates are checked on a port, if they are.
    pub fn find_validation(&self, port: u16) -> Option<&ClientValidation> {
        let for_port = self.per_port.iter().find(|entry| entry.port == port);
        for_port.map_or(&self.default, |entry| &entry.tls).validation.as_ref()
    }
}
