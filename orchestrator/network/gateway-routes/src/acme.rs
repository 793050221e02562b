//! ACME certificate requests of Ingresses and Gateways, the counterpart of cert-manager's ingress-shim.
//!
//! A namespace gets certificates and challenge responses only for hosts that it may serve. The leader places the orders, and publishes the
//! account's [`THUMBPRINT`] on each requesting object so that every node can answer challenges.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway::table::{ACME_PORT, Table, is_ca_bundle};
use podium_types::gateway::{CA_KEY, GATEWAYS, target};
use podium_types::kind::resources::{CONFIG_MAPS, INGRESSES, SECRETS};
use podium_types::{EventRecord, ObjectKey, Regarding, namespace, object};
use serde_json::Value;

use crate::builder::{items, text};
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
        self.namespaces.iter().find(|allowed| *allowed == "*" || *allowed == namespace)?;
        let zones = self.zones.iter().map(String::as_str);
        zones
            .filter(|zone| {
                host.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            })
            .max_by_key(|zone| zone.len())
    }

    fn parse(data: &Value) -> Result<Self, &'static str> {
        let [zones, namespaces]: [Vec<String>; 2] = ["dnsZones", "dnsNamespaces"].map(|key| {
            split_list(text(data, key))
                .map(|name| name.trim_end_matches('.').to_ascii_lowercase())
                .collect()
        });
        if zones.is_empty() != namespaces.is_empty() {
            return Err("needs both data.dnsZones and data.dnsNamespaces, or neither");
        }
        let seconds = data["dnsPropagationSeconds"]
            .as_str()
            .unwrap_or("60")
            .trim()
            .parse()
            .ok()
            .filter(|seconds| *seconds <= 600);
        Ok(Self {
            zones,
            namespaces,
            propagation_seconds: seconds
                .ok_or("needs a number up to 600 in data.dnsPropagationSeconds")?,
        })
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
type TlsHost<'a> = (&'a str, Option<ObjectKey>);

impl Requests {
    /// Collects the ACME certificate requests, and adds their challenge responses to the route table.
    pub(crate) fn read(
        gateways: &[Gateway],
        ingresses: &[Ingress],
        owners: &HostOwners,
        table: &mut Table,
    ) -> Self {
        let asks = |object: &Value| object::annotation(object, REQUEST) == Some("true");
        let gateways = gateways.iter().filter(|it| asks(&it.object) && it.rejection.is_none());
        let gateways =
            gateways.map(|it| (&it.object, GATEWAYS, "Gateway", gateway_hosts(it), ACME_PORT));
        // An Ingress that exceeds the quota has claimed no hosts.
        let ingresses = ingresses
            .iter()
            .filter(|it| asks(&it.object) && !it.hosts.is_empty() && it.plain_port != 0);
        let ingresses = ingresses
            .map(|it| (&it.object, INGRESSES, "Ingress", ingress_hosts(&it.object), it.plain_port));
        let mut requests = Self::default();
        for (object, resource, kind, hosts, port) in gateways.chain(ingresses) {
            let (requester, namespace) =
                (regarding(resource, kind, object), object::namespace(object));
            let thumbprint =
                object::annotation(object, THUMBPRINT).filter(|it| it.len() == THUMBPRINT_BYTES);
            let mut problem =
                hosts.is_empty().then(|| "ACME needs a host with TLS termination".to_owned());
            for (host, secret) in hosts.into_iter().filter(|it| owners.has(namespace, it.0)) {
                let Some(secret) =
                    secret.filter(|it| it.namespace == namespace && !it.name.is_empty())
                else {
                    problem =
                        Some(format!("ACME needs a Secret name in this namespace for {host:?}"));
                    continue;
                };
                if host.is_empty() {
                    problem = Some("ACME needs a hostname".to_owned());
                    continue;
                }
                let request = requests.by_secret.entry(secret).or_default();
                request.hosts.insert(host.to_owned());
                if request.requesters.last() != Some(&requester) {
                    request.requesters.push(requester.clone());
                }
                if let Some(thumbprint) = thumbprint.filter(|_| !host.starts_with('*')) {
                    table
                        .acme_hosts
                        .entry(host.to_owned())
                        .or_insert_with(|| thumbprint.to_owned());
                    table.ports.entry(port).or_default();
                }
            }
            requests
                .warnings
                .extend(problem.map(|why| warning(&requester, ("UnsupportedValue", why))));
        }
        requests
    }

    pub(crate) fn plan(&self, cluster: &dyn Cluster, plan: &mut Plan) {
        plan.events.extend_from_slice(&self.warnings);
        if self.by_secret.is_empty() {
            return;
        }
        match issuer(cluster) {
            Ok(issuer) => {
                plan.certificates = self.by_secret.clone();
                for (key, request) in &mut plan.certificates {
                    let is_possible = |host: &String| {
                        !host.starts_with('*')
                            || issuer.dns.find_zone(&key.namespace, host).is_some()
                    };
                    if let Some(host) = request.hosts.iter().find(|host| !is_possible(host)) {
                        let why = format!(
                            "{host} needs DNS-01: see dnsZones and dnsNamespaces in the ConfigMap kube-system/{CONFIG_MAP}"
                        );
                        plan.events.extend(request.requesters.iter().map(|requester| {
                            warning(requester, ("UnsupportedValue", why.clone()))
                        }));
                    }
                    request.hosts.retain(is_possible);
                    remove_covered(&mut request.hosts);
                }
                plan.certificates.retain(|_, request| !request.hosts.is_empty());
                plan.issuer = Some(issuer);
            }
            Err(why) => {
                let why = format!(
                    "cannot request a certificate: ConfigMap kube-system/{CONFIG_MAP} {why}"
                );
                let requesters = self.by_secret.values().flat_map(|it| &it.requesters);
                let requesters: BTreeMap<_, _> = requesters.map(|it| (&it.key, it)).collect();
                plan.events.extend(
                    requesters.values().map(|it| warning(it, ("ACMENotConfigured", why.clone()))),
                );
            }
        }
    }
}

/// Let's Encrypt refuses an order in which a wildcard covers another name.
fn remove_covered(hosts: &mut BTreeSet<String>) {
    let domains: BTreeSet<String> =
        hosts.iter().filter_map(|host| host.strip_prefix("*.")).map(str::to_owned).collect();
    hosts.retain(|host| {
        host.split_once('.').is_none_or(|(label, domain)| label == "*" || !domains.contains(domain))
    });
}

fn issuer(cluster: &dyn Cluster) -> Result<Issuer, &'static str> {
    let config = cluster.get(&ObjectKey::new(CONFIG_MAPS, namespace::SYSTEM, CONFIG_MAP));
    let data = &config.ok_or("does not exist")?["data"];
    let [directory, email, ca_bundle] =
        ["directory", "email", CA_KEY].map(|key| text(data, key).trim().to_owned());
    if !directory.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https")) {
        return Err("needs an https:// URL in data.directory");
    }
    if data["acceptTermsOfService"] != "true" {
        return Err("needs data.acceptTermsOfService: \"true\"");
    }
    if !ca_bundle.is_empty() && !is_ca_bundle(&ca_bundle) {
        return Err("has no PEM certificate in ca.crt");
    }
    Ok(Issuer { directory, email, ca_bundle, dns: DnsSettings::parse(data)? })
}

fn gateway_hosts(gateway: &Gateway) -> Vec<TlsHost<'_>> {
    let namespace = object::namespace(&gateway.object);
    let secret = |spec: &Value| target(&spec["tls"]["certificateRefs"][0], "Secret", namespace);
    let listeners = items(&gateway.object["spec"], "listeners").iter().zip(&gateway.listeners);
    let listeners =
        listeners.filter(|(spec, it)| spec["protocol"] == "HTTPS" && it.rejection.is_none());
    listeners.map(|(spec, it)| (it.host.as_str(), secret(spec))).collect()
}

fn ingress_hosts(ingress: &Value) -> Vec<TlsHost<'_>> {
    let mut all = Vec::new();
    for tls in items(&ingress["spec"], "tls") {
        let secret = ObjectKey::new(SECRETS, object::namespace(ingress), text(tls, "secretName"));
        let hosts = items(tls, "hosts").iter().filter_map(Value::as_str);
        all.extend(hosts.map(|host| (host, Some(secret.clone()))));
    }
    all
}
