//! ACME certificate requests of Ingresses and Gateways, the counterpart of cert-manager's ingress-shim.
//!
//! A namespace gets certificates and challenge responses only for hosts that it may serve. The leader places the
//! orders, and publishes the account's [`THUMBPRINT`] on each requesting object so that every node can answer
//! challenges.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::{ACME_PORT, Table, is_ca_bundle};
use podium_types::gateway::{CA_KEY, GATEWAYS, target};
use podium_types::kind::resources::{CONFIG_MAPS, INGRESSES, SECRETS};
use podium_types::{EventRecord, ObjectKey, Regarding, namespace, object};
use serde_json::Value;

use crate::builder::{RouteProblem, read_data};
use crate::gateway::Gateway;
use crate::host_ownership::HostOwners;
use crate::ingress::Ingress;
use crate::settings::split_list;
use crate::status::{regarding, warning};
use crate::{Cluster, Plan};

/// Annotation: `"true"` requests certificates for the object's TLS hosts.
const REQUEST: &str = "gateway.podium.dev/acme";
/// Annotation with the thumbprint of the ACME account key (RFC 7638), which is public.
pub const THUMBPRINT: &str = "gateway.podium.dev/acme-thumbprint";
/// The length of a SHA-256 digest in base64url.
const THUMBPRINT_BYTES: usize = 43;
/// The name of the ConfigMap in `kube-system` that selects the ACME server.
const CONFIG_MAP: &str = "gateway-acme";

/// A mistake in the ConfigMap. The message follows the ConfigMap's name.
#[derive(Debug, thiserror::Error)]
enum IssuerError {
    #[error("does not exist")]
    NotFound,
    #[error("needs an https:// URL in data.directory")]
    Directory,
    #[error("needs data.acceptTermsOfService: \"true\"")]
    TermsNotAccepted,
    #[error("has no PEM certificate in ca.crt")]
    CaBundle,
    #[error("needs both data.dnsZones and data.dnsNamespaces, or neither")]
    IncompleteDns,
    #[error("needs a number up to 600 in data.dnsPropagationSeconds")]
    PropagationSeconds,
}

/// The cluster's ACME server. There is no default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuer {
    /// The URL of the ACME directory.
    pub directory: String,
    /// The account's contact address, which may be empty.
    pub email: String,
    /// Additional CAs in PEM for the connection to the server.
    pub ca_bundle: String,
    pub dns: DnsSettings,
}

/// Where DNS-01 challenges are used instead of HTTP-01.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnsSettings {
    zones: Vec<String>,
    /// These namespaces can get a certificate for any name in the zones, also one that the cluster does not serve.
    namespaces: Vec<String>,
    /// The time that a record needs to reach all name servers.
    pub propagation_seconds: u64,
}

impl DnsSettings {
    #[must_use]
    pub fn find_zone(&self, namespace: &str, host: &str) -> Option<&str> {
        if !self.namespaces.iter().any(|allowed| allowed == "*" || allowed == namespace) {
            return None;
        }
        let zones = self.zones.iter().map(String::as_str);
        zones
            .filter(|zone| {
                host.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            })
            .max_by_key(|zone| zone.len())
    }

    fn parse(config_map: &Value) -> Result<Self, IssuerError> {
        let [zones, namespaces]: [Vec<String>; 2] = ["dnsZones", "dnsNamespaces"].map(|key| {
            split_list(read_data(config_map, key))
                .map(|name| name.trim_end_matches('.').to_ascii_lowercase())
                .collect()
        });
        if zones.is_empty() != namespaces.is_empty() {
            return Err(IssuerError::IncompleteDns);
        }
        let seconds =
            object::str_at(config_map, &["data", "dnsPropagationSeconds"]).unwrap_or("60");
        let Ok(propagation_seconds @ ..=600) = seconds.trim().parse::<u64>() else {
            return Err(IssuerError::PropagationSeconds);
        };
        Ok(Self { zones, namespaces, propagation_seconds })
    }
}

/// A request for an ACME certificate to be stored in one Secret.
#[derive(Debug, Clone, Default)]
pub struct CertificateRequest {
    pub hosts: BTreeSet<String>,
    /// The Ingresses and Gateways that refer to the Secret.
    pub requesters: Vec<Regarding>,
}

#[derive(Debug, Default)]
pub(crate) struct Requests {
    by_secret: BTreeMap<ObjectKey, CertificateRequest>,
    warnings: Vec<EventRecord>,
}

/// A TLS host and its Secret, if it refers to one.
struct TlsHost<'a> {
    host: &'a str,
    secret: Option<ObjectKey>,
}

/// An Ingress or Gateway that requests certificates.
struct Requester<'a> {
    object: &'a Value,
    reference: Regarding,
    hosts: Vec<TlsHost<'a>>,
    /// The port on the nodes that answers its HTTP-01 challenges.
    challenge_port: u16,
}

impl Requests {
    /// Collects the ACME certificate requests, and adds their challenge responses to the route table.
    pub(crate) fn read(
        gateways: &[Gateway],
        ingresses: &[Ingress],
        owners: &HostOwners,
        table: &mut Table,
    ) -> Self {
        let mut requests = Self::default();
        for gateway in gateways {
            let object = &gateway.object;
            if requests_certificates(object) && gateway.rejection.is_none() {
                let reference = regarding(GATEWAYS, "Gateway", object);
                let hosts = list_gateway_hosts(gateway);
                requests.add(
                    Requester { object, reference, hosts, challenge_port: ACME_PORT },
                    owners,
                    table,
                );
            }
        }
        for ingress in ingresses {
            let object = &ingress.object;
            // An Ingress that exceeds the quota has claimed no hosts.
            if requests_certificates(object) && !ingress.hosts.is_empty() && ingress.plain_port != 0
            {
                let reference = regarding(INGRESSES, "Ingress", object);
                let hosts = list_ingress_hosts(ingress);
                requests.add(
                    Requester { object, reference, hosts, challenge_port: ingress.plain_port },
                    owners,
                    table,
                );
            }
        }
        requests
    }

    /// Requests a certificate for each host of a Gateway or Ingress that its namespace may use, grouped by Secret. If
    /// the object has the ACME account's thumbprint, the gateway also answers HTTP-01 challenges for its non-wildcard
    /// hosts. The last problem becomes a warning.
    fn add(&mut self, requester: Requester<'_>, owners: &HostOwners, table: &mut Table) {
        let Requester { object, reference, hosts, challenge_port } = requester;
        let namespace = object::namespace(object);
        let is_gateway = reference.key.resource == GATEWAYS;
        let thumbprint =
            object::annotation(object, THUMBPRINT).filter(|value| value.len() == THUMBPRINT_BYTES);
        let mut problem =
            hosts.is_empty().then(|| "ACME needs a host with TLS termination".to_owned());
        for TlsHost { host, secret } in hosts {
            // The host of a Gateway's route may belong to the route's namespace alone.
            if !owners.is_granted(namespace, host)
                || (is_gateway && owners.is_taken(host) && !owners.is_user(namespace, host))
            {
                continue;
            }
            let Some(secret) =
                secret.filter(|key| key.namespace == namespace && !key.name.is_empty())
            else {
                problem = Some(format!("ACME needs a Secret name in this namespace for {host:?}"));
                continue;
            };
            if host.is_empty() {
                problem = Some("ACME needs a hostname".to_owned());
                continue;
            }
            let request = self.by_secret.entry(secret).or_default();
            request.hosts.insert(host.to_owned());
            if request.requesters.last() != Some(&reference) {
                request.requesters.push(reference.clone());
            }
            if let Some(thumbprint) = thumbprint
                && !host.starts_with('*')
            {
                table.acme_hosts.entry(host.to_owned()).or_insert_with(|| thumbprint.to_owned());
                table.ports.entry(challenge_port).or_default();
            }
        }
        if let Some(message) = problem {
            self.warnings.push(warning(&reference, RouteProblem::new("UnsupportedValue", message)));
        }
    }

    /// Adds the certificates to order, their issuer and the warnings to `plan`. A wildcard host is left out unless
    /// DNS-01 is configured for it.
    pub(crate) fn plan(&self, cluster: &dyn Cluster, plan: &mut Plan) {
        plan.events.extend_from_slice(&self.warnings);
        if self.by_secret.is_empty() {
            return;
        }
        let issuer = match read_issuer(cluster) {
            Ok(issuer) => issuer,
            Err(error) => return self.warn_unconfigured(&error, &mut plan.events),
        };
        plan.certificates = self.by_secret.clone();
        for (secret, request) in &mut plan.certificates {
            let can_validate = |host: &String| {
                !host.starts_with('*') || issuer.dns.find_zone(&secret.namespace, host).is_some()
            };
            if let Some(host) = request.hosts.iter().find(|host| !can_validate(host)) {
                let message = format!(
                    "{host} needs DNS-01: see dnsZones and dnsNamespaces in the ConfigMap kube-system/{CONFIG_MAP}"
                );
                for requester in &request.requesters {
                    plan.events.push(warning(
                        requester,
                        RouteProblem::new("UnsupportedValue", message.clone()),
                    ));
                }
            }
            request.hosts.retain(can_validate);
            remove_covered(&mut request.hosts);
        }
        plan.certificates.retain(|_, request| !request.hosts.is_empty());
        plan.issuer = Some(issuer);
    }

    /// Adds one Event for each requesting object.
    fn warn_unconfigured(&self, error: &IssuerError, events: &mut Vec<EventRecord>) {
        let message =
            format!("cannot request a certificate: ConfigMap kube-system/{CONFIG_MAP} {error}");
        let requesters = self.by_secret.values().flat_map(|request| &request.requesters);
        let by_key: BTreeMap<_, _> =
            requesters.map(|requester| (&requester.key, requester)).collect();
        for requester in by_key.values() {
            events
                .push(warning(requester, RouteProblem::new("ACMENotConfigured", message.clone())));
        }
    }
}

fn requests_certificates(object: &Value) -> bool {
    object::annotation(object, REQUEST) == Some("true")
}

/// Let's Encrypt refuses an order in which a wildcard covers another name.
fn remove_covered(hosts: &mut BTreeSet<String>) {
    let domains: BTreeSet<String> =
        hosts.iter().filter_map(|host| host.strip_prefix("*.")).map(str::to_owned).collect();
    hosts.retain(|host| {
        host.split_once('.').is_none_or(|(label, domain)| label == "*" || !domains.contains(domain))
    });
}

fn read_issuer(cluster: &dyn Cluster) -> Result<Issuer, IssuerError> {
    let config = cluster.get(&ObjectKey::new(CONFIG_MAPS, namespace::SYSTEM, CONFIG_MAP));
    let config_map = &config.ok_or(IssuerError::NotFound)?;
    let [directory, email, ca_bundle] =
        ["directory", "email", CA_KEY].map(|key| read_data(config_map, key).trim().to_owned());
    if !directory.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https")) {
        return Err(IssuerError::Directory);
    }
    if read_data(config_map, "acceptTermsOfService") != "true" {
        return Err(IssuerError::TermsNotAccepted);
    }
    if !ca_bundle.is_empty() && !is_ca_bundle(&ca_bundle) {
        return Err(IssuerError::CaBundle);
    }
    Ok(Issuer { directory, email, ca_bundle, dns: DnsSettings::parse(config_map)? })
}

fn list_gateway_hosts(gateway: &Gateway) -> Vec<TlsHost<'_>> {
    let namespace = object::namespace(&gateway.object);
    let mut tls_hosts = Vec::new();
    for (spec, listener) in gateway.spec.listeners.iter().zip(&gateway.listeners) {
        if spec.protocol == "HTTPS" && listener.rejection.is_none() {
            let secret = target(
                spec.certificate_refs().first().unwrap_or(&Value::Null),
                "Secret",
                namespace,
            );
            // A listener without a hostname needs a certificate for those of its routes.
            let route_hosts = listener
                .route_hosts
                .iter()
                .filter(|host| listener.host.is_empty() && !host.is_empty());
            let mut hosts: Vec<&String> = route_hosts.collect();
            if hosts.is_empty() {
                hosts.push(&listener.host);
            }
            tls_hosts
                .extend(hosts.into_iter().map(|host| TlsHost { host, secret: secret.clone() }));
        }
    }
    tls_hosts
}

fn list_ingress_hosts(ingress: &Ingress) -> Vec<TlsHost<'_>> {
    let mut tls_hosts = Vec::new();
    for tls in &ingress.tls {
        let secret = ObjectKey::new(SECRETS, object::namespace(&ingress.object), &tls.secret_name);
        let hosts = tls.hosts.iter();
        tls_hosts.extend(hosts.map(|host| TlsHost { host, secret: Some(secret.clone()) }));
    }
    tls_hosts
}
