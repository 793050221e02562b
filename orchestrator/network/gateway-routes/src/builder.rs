//! Builds the route table of the gateway proxy, and resolves references to Services and TLS certificates.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_gateway_table::{Action, Backend, Certificate, Condition, Rule, Table};
use podium_types::custom_dns::CustomDns;
use podium_types::gateway::{GatewayScope, SECRET_TYPE, SETTINGS};
use podium_types::kind::resources::CONFIG_MAPS;
use podium_types::object::{self, str_at};
use podium_types::{GroupResource, ObjectKey};
use podium_views::{self as views, PortRef};
use serde_json::Value;

use crate::access::AccessRules;
use crate::backend_tls::Policies;
use crate::decode::decode_built_in;
use crate::host_ownership::HostClaim;
use crate::quota::{self, TableQuota};
use crate::state::State;
use crate::virtual_hosts::{ClosedPath, Entry, Listener};
use crate::{Cluster, ExternalBackends, ServicePort, Settings};

/// A Gateway API condition reason and a human-readable message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RouteProblem {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl RouteProblem {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("Secret {0} of type {SECRET_TYPE} not found")]
    NotFound(String),
    #[error(transparent)]
    Quota(RouteProblem),
    #[error("invalid TLS Secret {secret}: {reason}")]
    Invalid { secret: String, reason: String },
}

impl From<CertificateError> for RouteProblem {
    fn from(error: CertificateError) -> Self {
        Self::new("InvalidCertificateRef", error.to_string())
    }
}

/// Certificate validation results by Secret. Cached because parsing a key takes a millisecond.
#[derive(Debug, Default)]
pub struct CertificateCache(BTreeMap<ObjectKey, CheckedCertificate>);

#[derive(Debug)]
struct CheckedCertificate {
    resource_version: String,
    result: Result<(), CertificateError>,
}

/// The parts of a Service that routing needs.
#[derive(Debug)]
pub(crate) struct ServiceSummary {
    pub(crate) uid: String,
    /// Set if the Service has the type ExternalName.
    pub(crate) external_name: Option<String>,
    ports: Vec<views::ServicePort>,
    /// Traefik's annotations, by lower-case name without the prefix.
    traefik: BTreeMap<String, String>,
}

impl ServiceSummary {
    fn from_service(service: &Value) -> Self {
        const TRAEFIK_PREFIX: &str = "traefik.ingress.kubernetes.io/service.";
        const ANNOTATIONS_MAX: usize = 32;
        let traefik = object::annotations(service).filter_map(|(name, value)| {
            let name = name.strip_prefix(TRAEFIK_PREFIX)?.to_ascii_lowercase();
            Some((name, format!("{:.256}", value.trim())))
        });
        let traefik = traefik.take(ANNOTATIONS_MAX).collect();
        let spec: views::ServiceSpec = decode_built_in(service, &["spec"]);
        let is_external = spec.r#type == "ExternalName";
        let external_name = is_external.then_some(spec.external_name);
        let ports = spec.ports;
        Self { uid: object::uid(service).to_owned(), external_name, ports, traefik }
    }

    /// Whether the port with this name has the `appProtocol` of HTTP over TLS.
    pub(crate) fn expects_tls(&self, port_name: &str) -> bool {
        let port = self.ports.iter().find(|port| port.name == port_name);
        let protocol = port.and_then(|port| port.app_protocol.as_deref()).unwrap_or_default();
        ["https", "kubernetes.io/wss"].iter().any(|name| protocol.eq_ignore_ascii_case(name))
    }

    pub(crate) fn traefik_annotation(&self, name: &str) -> Option<&str> {
        self.traefik.get(name).map(String::as_str)
    }
}

/// How a backend names a port of its Service.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PortReference<'a> {
    Number(i32),
    Name(&'a str),
    Missing,
}

impl PortReference<'_> {
    pub(crate) fn from_number(number: Option<i32>) -> Self {
        number.map_or(Self::Missing, Self::Number)
    }

    fn names_port(self, port: &views::ServicePort) -> bool {
        match self {
            Self::Number(number) => number == i32::from(port.port),
            Self::Name(name) => port.name == name,
            Self::Missing => false,
        }
    }

    fn names_target_port(self, port: &views::ServicePort) -> bool {
        match (self, &port.target_port) {
            (Self::Number(number), PortRef::Number(target)) => number == i32::from(*target),
            (Self::Name(name), PortRef::Name(target)) => name == target,
            _ => false,
        }
    }
}

impl std::fmt::Display for PortReference<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Number(number) => write!(formatter, "{number}"),
            Self::Name(name) => write!(formatter, "{name:?}"),
            Self::Missing => formatter.write_str("null"),
        }
    }
}

fn backend_not_found(service: &ObjectKey, detail: impl std::fmt::Display) -> RouteProblem {
    RouteProblem::new(
        "BackendNotFound",
        format!("backend Service {}/{} {detail}", service.namespace, service.name),
    )
}

pub(crate) struct TableBuilder<'a> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) scope: &'a GatewayScope,
    pub(crate) table: Table,
    pub(crate) backends: BTreeMap<String, ServicePort>,
    pub(crate) external_backends: ExternalBackends,
    /// Indexes of TLS settings, by backend name.
    pub(crate) tls_indexes: BTreeMap<String, usize>,
    allows_external_names: bool,
    /// Read at its first use.
    pub(crate) custom_dns: Option<CustomDns>,
    pub(crate) listeners: Vec<Listener>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) closed_paths: Vec<ClosedPath>,
    /// Why a route does not get some of its requests, by its name in the route table.
    pub(crate) shadowed_routes: BTreeMap<String, RouteProblem>,
    pub(crate) host_claims: Vec<HostClaim>,
    /// The claims of objects that are not served, but would be after a change that keeps their age.
    pub(crate) dormant_claims: Vec<HostClaim>,
    pub(crate) policies: Policies,
    pub(crate) access: AccessRules,
    /// What the leader has recorded.
    pub(crate) state: State,
    /// The Service of each local port that is not served on the node addresses.
    pub(crate) port_services: BTreeMap<u16, String>,
    /// The local ports of the Gateways whose source ranges admit only private networks.
    pub(crate) private_ports: BTreeSet<u16>,
    pub(crate) checked: CertificateCache,
    /// How many regular expressions each namespace has used.
    pub(crate) expressions: BTreeMap<String, usize>,
    pub(crate) table_quota: TableQuota,
    checked_before: CertificateCache,
    resolved: ResolvedRefs,
}

/// Cache of resolved references. Each object is read once, because a thousand rules may refer to the same 1 MB object.
#[derive(Default)]
struct ResolvedRefs {
    certificates: BTreeMap<ObjectKey, Result<usize, CertificateError>>,
    services: BTreeMap<ObjectKey, Option<ServiceSummary>>,
}

impl<'a> TableBuilder<'a> {
    pub(crate) fn new(
        cluster: &'a dyn Cluster,
        scope: &'a GatewayScope,
        checked: CertificateCache,
    ) -> Self {
        let settings =
            cluster.get(&ObjectKey::new(CONFIG_MAPS, podium_types::namespace::SYSTEM, SETTINGS));
        // Admission refuses invalid settings, and the defaults trust nobody.
        let Settings { trusted_proxies, proxy_protocol_sources, allows_external_names } =
            Settings::parse(&settings.unwrap_or_default()).unwrap_or_default();
        Self {
            cluster,
            scope,
            table: Table { trusted_proxies, proxy_protocol_sources, ..Table::default() },
            allows_external_names,
            external_backends: BTreeMap::new(),
            custom_dns: None,
            tls_indexes: BTreeMap::new(),
            backends: BTreeMap::new(),
            listeners: Vec::new(),
            entries: Vec::new(),
            closed_paths: Vec::new(),
            shadowed_routes: BTreeMap::new(),
            host_claims: Vec::new(),
            dormant_claims: Vec::new(),
            policies: Policies::read(cluster),
            access: AccessRules::read(cluster),
            state: State::read(cluster),
            port_services: BTreeMap::new(),
            private_ports: BTreeSet::new(),
            checked: CertificateCache::default(),
            expressions: BTreeMap::new(),
            checked_before: checked,
            table_quota: TableQuota::default(),
            resolved: ResolvedRefs::default(),
        }
    }

    /// All objects of a resource, the oldest first.
    pub(crate) fn list_oldest_first(&self, resource: &GroupResource) -> Vec<Value> {
        let mut objects = self.cluster.list(resource, None);
        objects.sort_by_cached_key(object::creation_timestamp);
        objects
    }

    /// Adds an action to the table and returns its index.
    pub(crate) fn add_action(&mut self, action: Action) -> usize {
        self.table.actions.push(action);
        self.table.actions.len() - 1
    }

    /// Adds a rule to the table and returns its index.
    pub(crate) fn add_rule(&mut self, conditions: Vec<Condition>, action: usize) -> usize {
        self.table.rules.push(Rule { conditions, action });
        self.table.rules.len() - 1
    }

    pub(crate) fn service(&mut self, key: &ObjectKey) -> Option<&ServiceSummary> {
        let cached = self.resolved.services.entry(key.clone());
        cached
            .or_insert_with(|| self.cluster.get(key).as_ref().map(ServiceSummary::from_service))
            .as_ref()
    }

    /// Resolves an Ingress's Service port, given by number or name. It may be that of an ExternalName.
    pub(crate) fn ingress_backend(
        &mut self,
        key: &ObjectKey,
        port: PortReference<'_>,
    ) -> Result<Backend, RouteProblem> {
        let Some(service) = self.service(key) else {
            return Err(backend_not_found(key, "does not exist"));
        };
        let Some(host) = service.external_name.clone() else {
            // ingress-nginx also accepts a target port.
            let by_target = service.ports.iter().find(|listed| port.names_target_port(listed));
            let by_target = by_target.map(|listed| PortReference::Number(listed.port.into()));
            return self
                .pod_backend(key, port, "TCP")
                .or_else(|problem| self.pod_backend(key, by_target.ok_or(problem)?, "TCP"));
        };
        let listed = service.ports.iter().find(|listed| port.names_port(listed));
        let number = match (listed, port) {
            (Some(views::ServicePort { target_port: PortRef::Number(target), .. }), _) => {
                Some(i32::from(*target))
            }
            (Some(listed), _) => Some(listed.port.into()),
            (None, PortReference::Number(number)) => Some(number),
            (None, PortReference::Name(_) | PortReference::Missing) => None,
        };
        if !self.allows_external_names {
            let detail = format!(
                "has type ExternalName, which needs allowExternalNames in the ConfigMap kube-system/{SETTINGS}"
            );
            return Err(backend_not_found(key, detail));
        }
        let Some(number) = number.and_then(|number| u16::try_from(number).ok()) else {
            return Err(backend_not_found(key, format_args!("has no port {port}")));
        };
        self.named_backend(&key.namespace, &host, number)
    }

    /// Resolves a Service port, given by number or name, to a backend. `transport` is `TCP` or `UDP`.
    pub(crate) fn pod_backend(
        &mut self,
        key: &ObjectKey,
        port: PortReference<'_>,
        transport: &str,
    ) -> Result<Backend, RouteProblem> {
        let service = self.service(key).ok_or_else(|| backend_not_found(key, "does not exist"))?;
        if service.external_name.is_some() {
            return Err(backend_not_found(key, "has type ExternalName, which has no endpoints"));
        }
        let mut ports = service.ports.iter().filter(|listed| listed.protocol_or_tcp() == transport);
        let Some(listed) = ports.find(|listed| port.names_port(listed)) else {
            return Err(backend_not_found(key, format_args!("has no {transport} port {port}")));
        };
        let is_http2 =
            matches!(listed.app_protocol.as_deref(), Some("kubernetes.io/h2c" | "h2c" | "grpc"));
        let name = format!("{}/{}:{}/{transport}", key.namespace, key.name, listed.port);
        let port = listed.name.clone();
        self.backends.insert(name.clone(), ServicePort { service: key.clone(), port });
        Ok(Backend { name, is_http2, tls: None })
    }

    /// Returns the table index of a Secret's certificate. A Secret of another type is reported as missing, because
    /// workers do not receive it.
    pub(crate) fn certificate(&mut self, key: &ObjectKey) -> Result<usize, CertificateError> {
        if let Some(index) = self.resolved.certificates.get(key) {
            return index.clone();
        }
        let index = self.add_certificate(key);
        self.resolved.certificates.insert(key.clone(), index.clone());
        index
    }

    fn add_certificate(&mut self, key: &ObjectKey) -> Result<usize, CertificateError> {
        let name = format!("{}/{}", key.namespace, key.name);
        let secret = self.cluster.get(key).filter(|secret| secret["type"] == SECRET_TYPE);
        let Some(secret) = secret else { return Err(CertificateError::NotFound(name)) };
        // A field that is not base64 becomes empty, which `check` rejects.
        let decode = |field: &str| STANDARD.decode(read_data(&secret, field)).unwrap_or_default();
        let certificate = Certificate { chain: decode("tls.crt"), key: decode("tls.key") };
        let points = (certificate.chain.len() + certificate.key.len()) / quota::CERTIFICATE_BYTES;
        self.table_quota.take(&key.namespace, points).map_err(CertificateError::Quota)?;
        let version = object::resource_version(&secret).unwrap_or_default();
        let result = match self.checked_before.0.remove(key) {
            Some(cached) if cached.resource_version == version => cached.result,
            _ => certificate.check().map_err(|error| CertificateError::Invalid {
                secret: name,
                reason: error.to_string(),
            }),
        };
        let checked =
            CheckedCertificate { resource_version: version.to_owned(), result: result.clone() };
        self.checked.0.insert(key.clone(), checked);
        result?;
        self.table.certificates.push(certificate);
        Ok(self.table.certificates.len() - 1)
    }
}

/// Truncates a message, which may quote input of any length, to 1024 characters.
pub(crate) fn truncate_message(message: &str) -> String {
    message.chars().take(1024).collect()
}

/// Returns a value in the `data` of a ConfigMap or Secret, or an empty string if it is absent.
pub(crate) fn read_data<'a>(object: &'a Value, key: &str) -> &'a str {
    str_at(object, &["data", key]).unwrap_or_default()
}

/// Formats a route name such as `HTTPRoute/shop/web`.
pub(crate) fn route_name(kind: &str, object: &Value) -> String {
    format!("{kind}/{}/{}", object::namespace(object), object::name(object))
}
