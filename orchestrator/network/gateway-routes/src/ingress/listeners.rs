//! The listeners of Ingresses: port 80 for each namespace, and port 443 for hosts with TLS.

use std::collections::BTreeSet;

use podium_gateway_table::{TlsMode, covering};
use podium_types::gateway::annotations::Effect;
use podium_types::gateway::{DEFAULT_CERTIFICATE, class};
use podium_types::kind::resources::SECRETS;
use podium_types::{ObjectKey, namespace, object};

use super::Source;
use super::hosts::Hosts;
use crate::builder::{RouteProblem, TableBuilder};
use crate::virtual_hosts::Listener;

/// Adds the listeners of Ingresses that share an address: one for HTTP per namespace, and those for TLS.
pub(super) fn add_all(builder: &mut TableBuilder<'_>, sources: &[&Source<'_>], hosts: &Hosts<'_>) {
    let served = || sources.iter().filter(|source| source.is_served);
    let mut namespaces = BTreeSet::new();
    for source in served() {
        if namespaces.insert(source.annotations.namespace) {
            listen(builder, source, (source.plain_port, ""), TlsMode::Plain);
        }
        add_tls_listeners(builder, source, hosts);
    }
    add_fallback_listeners(builder, sources);
}

/// Adds an HTTPS listener for each host that needs TLS and is not covered by a listener of its namespace. It uses a
/// certificate of the Ingress that is valid for the host, or else the default of the class or of the cluster.
fn add_fallback_listeners(builder: &mut TableBuilder<'_>, sources: &[&Source<'_>]) {
    let served = || sources.iter().filter(|source| source.is_served);
    let default_key = ObjectKey::new(SECRETS, namespace::SYSTEM, DEFAULT_CERTIFICATE);
    let Some(secure_port) = served().next().map(|source| source.secure_port) else { return };
    let cluster_default =
        builder.cluster.get(&default_key).map(|_| builder.certificate(&default_key));
    let secure = builder.listeners.iter().filter(|listener| listener.port == secure_port);
    let mut covered: BTreeSet<(String, String)> =
        secure.map(|listener| (listener.owner.namespace.clone(), listener.host.clone())).collect();
    for source in served() {
        let namespace = source.annotations.namespace;
        let class_key =
            builder.scope.find_class(source.object).and_then(class::find_default_certificate);
        let default = class_key.map(|key| builder.certificate(&key)).or(cluster_default.clone());
        if let Some(Ok(index)) = default {
            builder.table.default_certificates.entry(secure_port).or_insert(index);
        }
        if default.is_none() && !needs_tls(builder, source) {
            continue;
        }
        for host in source.spec.list_hosts() {
            if !covering(host)
                .any(|wider| covered.contains(&(namespace.to_owned(), wider.into_owned())))
            {
                let covering_certificate = find_covering(builder, source, host).map(Ok);
                let index = covering_certificate
                    .or(default.clone())
                    .and_then(|index| source.report(index.map_err(RouteProblem::from)));
                let tls_mode = TlsMode::Terminate(index.into_iter().collect());
                // It counts as the newest, so that it displaces no certificate of another namespace.
                builder.listeners.push(Listener {
                    owner: source.owner(),
                    port: source.secure_port,
                    host: host.to_owned(),
                    tls_mode,
                    created: Some(jiff::Timestamp::MAX),
                });
                covered.insert((namespace.to_owned(), host.to_owned()));
            }
        }
    }
}

/// Whether the Ingress or its class asks for TLS.
fn needs_tls(builder: &TableBuilder<'_>, source: &Source<'_>) -> bool {
    let ingress_class = builder.scope.find_class(source.object);
    ingress_class
        .is_some_and(|class| object::annotation(class, class::DEFAULT_CERTIFICATE).is_some())
        || source.has(Effect::HttpsOnly)
        || source.annotations.get("auth-tls-secret").is_some()
        || !source.spec.tls.is_empty()
}

/// Finds a certificate of the Ingress that is valid for a host which `spec.tls` omits.
fn find_covering(builder: &mut TableBuilder<'_>, source: &Source<'_>, host: &str) -> Option<usize> {
    const CANDIDATES_MAX: usize = 4;
    source.spec.tls.iter().take(CANDIDATES_MAX).find_map(|tls| {
        let key = ObjectKey::new(SECRETS, source.annotations.namespace, &tls.secret_name);
        builder
            .certificate(&key)
            .ok()
            .filter(|index| builder.table.certificates[*index].covers(host))
    })
}

/// Adds the TLS listeners that an Ingress declares: passthrough for all its hosts, or termination for each host in
/// `spec.tls` that no Ingress of the namespace passes through.
fn add_tls_listeners(builder: &mut TableBuilder<'_>, source: &Source<'_>, hosts: &Hosts<'_>) {
    let namespace = source.annotations.namespace;
    if source.annotations.is_on("ssl-passthrough") {
        for host in source.spec.list_hosts() {
            listen(builder, source, (source.secure_port, host), TlsMode::Pass);
        }
        return;
    }
    for tls in &source.spec.tls {
        // Without a secretName, the certificate of another Ingress in the namespace applies, or else the default.
        if tls.secret_name.is_empty() {
            continue;
        }
        let index = builder.certificate(&ObjectKey::new(SECRETS, namespace, &tls.secret_name));
        let Some(index) = source.report(index.map_err(RouteProblem::from)) else {
            continue;
        };
        for host in tls.list_hosts() {
            if !hosts.get(&(namespace, host)).is_some_and(|settings| settings.is_passthrough) {
                listen(
                    builder,
                    source,
                    (source.secure_port, host),
                    TlsMode::Terminate(vec![index]),
                );
            }
        }
    }
}

fn listen(
    builder: &mut TableBuilder<'_>,
    source: &Source<'_>,
    (port, host): (u16, &str),
    tls_mode: TlsMode,
) {
    builder.listeners.push(Listener {
        owner: source.owner(),
        port,
        host: host.to_owned(),
        tls_mode,
        created: object::creation_timestamp(source.object),
    });
}
