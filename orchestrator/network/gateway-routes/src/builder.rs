//! Builds the route table of the gateway proxy, and resolves references to Services and TLS certificates.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_gateway::table::{Action, Backend, Certificate, Condition, Rule, Table};
use podium_types::custom_dns::CustomDns;
use podium_types::gateway::{GatewayScope, SECRET_TYPE, SETTINGS};
use podium_types::kind::resources::CONFIG_MAPS;
use podium_types::object::{self, list_at};
use podium_types::{GroupResource, ObjectKey};
use serde_json::{Value, json};

use crate::backend_tls::Policies;
use crate::host_ownership::HostClaim;
use crate::quota::{self, TableQuota};
use crate::virtual_hosts::{Entry, Listener};
use crate::{Cluster, ExternalBackends, ServicePort, Settings};

/// A Gateway API condition reason and a human-readable message.
pub(crate) type RouteProblem = (&'static str, String);

/// Certificate validation results by Secret and resource version. Cached because parsing a key takes a millisecond.
#[derive(Debug, Default)]
pub struct CertificateCache(BTreeMap<ObjectKey, (String, Result<(), String>)>);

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
    pub(crate) host_claims: Vec<HostClaim>,
    /// The claims of objects that are not served, but would be after a change that keeps their age.
    pub(crate) dormant_claims: Vec<HostClaim>,
    pub(crate) policies: Policies,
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
    certificates: BTreeMap<ObjectKey, Result<usize, String>>,
    /// The type and ports of each Service.
    services: BTreeMap<ObjectKey, Option<Value>>,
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
            host_claims: Vec::new(),
            dormant_claims: Vec::new(),
            policies: Policies::read(cluster),
            checked: CertificateCache::default(),
            expressions: BTreeMap::new(),
            checked_before: checked,
            table_quota: TableQuota::default(),
            resolved: ResolvedRefs::default(),
        }
    }

    /// All objects of a resource, the oldest first.
    pub(crate) fn by_age(&self, resource: &GroupResource) -> Vec<Value> {
        let mut all = self.cluster.list(resource, None);
        all.sort_by_cached_key(object::creation_timestamp);
        all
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

    /// Returns the parts of a Service that routing needs. `traefik` has Traefik's annotations without their prefix.
    pub(crate) fn service(&mut self, key: &ObjectKey) -> Option<&Value> {
        let summarize = |service: Value| {
            let traefik: Value = object::annotations(&service)
                .filter_map(|(name, value)| {
                    Some((
                        name.strip_prefix("traefik.ingress.kubernetes.io/service.")?
                            .to_ascii_lowercase(),
                        format!("{:.256}", value.trim()),
                    ))
                })
                .take(32)
                .collect();
            let spec = &service["spec"];
            json!({
                "uid": object::uid(&service), "type": spec["type"], "ports": spec["ports"],
                "externalName": spec["externalName"], "traefik": traefik,
            })
        };
        self.resolved
            .services
            .entry(key.clone())
            .or_insert_with(|| self.cluster.get(key).map(summarize))
            .as_ref()
    }

    /// Resolves an Ingress's Service port, given by number or name. It may be that of an ExternalName.
    pub(crate) fn ingress_backend(
        &mut self,
        key: &ObjectKey,
        port: &Value,
    ) -> Result<Backend, RouteProblem> {
        let Some(service) = self.service(key).filter(|service| service["type"] == "ExternalName")
        else {
            // ingress-nginx also accepts a target port.
            let ports =
                self.service(key).map(|service| items(service, "ports")).unwrap_or_default();
            let by_target = ports
                .iter()
                .find(|listed| listed["targetPort"] == *port)
                .map(|listed| listed["port"].clone());
            return self
                .pod_backend(key, port, "TCP")
                .or_else(|problem| self.pod_backend(key, &by_target.ok_or(problem)?, "TCP"));
        };
        let listed = items(service, "ports")
            .iter()
            .find(|listed| listed["name"] == *port || listed["port"] == *port);
        let number = listed.map_or(port.as_u64(), |listed| {
            listed["targetPort"].as_u64().or(listed["port"].as_u64())
        });
        let host = text(service, "externalName").to_owned();
        let reject = |what: String| {
            ("BackendNotFound", format!("backend Service {}/{} {what}", key.namespace, key.name))
        };
        if !self.allows_external_names {
            return Err(reject(format!(
                "has type ExternalName, which needs allowExternalNames in the ConfigMap kube-system/{SETTINGS}"
            )));
        }
        let number = number
            .and_then(|number| number.try_into().ok())
            .ok_or_else(|| reject(format!("has no port {port}")))?;
        self.named_backend(&key.namespace, &host, number)
    }

    /// Resolves a Service port, given by number or name, to a backend. `transport` is `TCP` or `UDP`.
    pub(crate) fn pod_backend(
        &mut self,
        key: &ObjectKey,
        port: &Value,
        transport: &str,
    ) -> Result<Backend, RouteProblem> {
        let name = format!("{}/{}", key.namespace, key.name);
        let missing = |what: String| ("BackendNotFound", format!("backend Service {name} {what}"));
        let service = self.service(key).ok_or_else(|| missing("does not exist".into()))?;
        if service["type"] == "ExternalName" {
            return Err(missing("has type ExternalName, which has no endpoints".into()));
        }
        let field = if port.is_string() { "name" } else { "port" };
        let has_transport = |it: &&Value| it["protocol"].as_str().unwrap_or("TCP") == transport;
        let mut ports = items(service, "ports").iter().filter(has_transport);
        let found = ports.find(|it| it[field] == *port);
        let found = found.ok_or_else(|| missing(format!("has no {transport} port {port}")))?;
        let protocol = found["appProtocol"].as_str().unwrap_or_default();
        let is_http2 = matches!(protocol, "kubernetes.io/h2c" | "h2c" | "grpc");
        let name = format!("{name}:{}/{transport}", found["port"]);
        let port = found["name"].as_str().unwrap_or_default().to_owned();
        self.backends.insert(name.clone(), ServicePort { service: key.clone(), port });
        Ok(Backend { name, is_http2, tls: None })
    }

    /// Returns the table index of a Secret's certificate. A Secret of another type is reported as missing, because workers do not receive
    /// it.
    pub(crate) fn certificate(&mut self, key: &ObjectKey) -> Result<usize, String> {
        if let Some(index) = self.resolved.certificates.get(key) {
            return index.clone();
        }
        let index = self.add_certificate(key);
        self.resolved.certificates.insert(key.clone(), index.clone());
        index
    }

    fn add_certificate(&mut self, key: &ObjectKey) -> Result<usize, String> {
        let name = format!("{}/{}", key.namespace, key.name);
        let secret = self.cluster.get(key).filter(|secret| secret["type"] == SECRET_TYPE);
        let secret =
            secret.ok_or_else(|| format!("Secret {name} of type {SECRET_TYPE} not found"))?;
        let part = |name: &str| {
            let text = secret["data"][name].as_str().unwrap_or_default();
            STANDARD.decode(text).unwrap_or_default()
        };
        let certificate = Certificate { chain: part("tls.crt"), key: part("tls.key") };
        let points = (certificate.chain.len() + certificate.key.len()) / quota::CERTIFICATE_BYTES;
        self.table_quota.take(&key.namespace, points).map_err(|(_, why)| why)?;
        let version = object::resource_version(&secret).unwrap_or_default();
        let known = self.checked_before.0.remove(key).filter(|(of, _)| of == version);
        let verdict = known.map_or_else(|| certificate.check(), |(_, verdict)| verdict);
        self.checked.0.insert(key.clone(), (version.to_owned(), verdict.clone()));
        verdict.map_err(|why| format!("invalid TLS Secret {name}: {why}"))?;
        self.table.certificates.push(certificate);
        Ok(self.table.certificates.len() - 1)
    }
}

/// Truncates a message, which may quote input of any length, to 1024 characters.
pub(crate) fn truncate_message(why: &str) -> String {
    why.chars().take(1024).collect()
}

/// Returns a string field, or an empty string if it is absent.
pub(crate) fn text<'a>(of: &'a Value, field: &str) -> &'a str {
    of[field].as_str().unwrap_or_default()
}

/// Returns a list field, or an empty slice if it is absent.
pub(crate) fn items<'a>(of: &'a Value, field: &str) -> &'a [Value] {
    list_at(of, &[field])
}

/// Formats a route name such as `HTTPRoute/shop/web`.
pub(crate) fn route_name(kind: &str, object: &Value) -> String {
    format!("{kind}/{}/{}", object::namespace(object), object::name(object))
}
