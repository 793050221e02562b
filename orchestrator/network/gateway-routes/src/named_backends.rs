//! Backends that are given by a host name: ExternalName Services and authentication servers.

use podium_gateway_table::{Backend, BackendTls, covering};
use podium_types::custom_dns::{self, CustomDns};
use podium_types::kind::resources::{CONFIG_MAPS, SERVICES};
use podium_types::{ObjectKey, namespace};

use crate::builder::{PortReference, RouteProblem, TableBuilder};
use crate::quota;

/// Every node resolves each name periodically, so a namespace can have about a hundred.
const NAME_POINTS: usize = 128;
const ALIASES_MAX: usize = 8;

fn normalize(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

fn parse_service(host: &str) -> Option<ObjectKey> {
    match host.split('.').collect::<Vec<_>>()[..] {
        [name, owner, "svc"] | [name, owner, "svc", "cluster", "local"] => {
            Some(ObjectKey::new(SERVICES, owner, name))
        }
        _ => None,
    }
}

impl TableBuilder<'_> {
    /// Resolves a host that an object in `namespace` names. A Service's DNS name leads straight to its pods.
    pub(crate) fn named_backend(
        &mut self,
        namespace: &str,
        host: &str,
        port: u16,
    ) -> Result<Backend, RouteProblem> {
        let mut host = normalize(host);
        for _ in 0..ALIASES_MAX {
            let Some(target) = self.find_alias(&host) else { break };
            host = target;
        }
        if let Some(service) = parse_service(&host) {
            return self.pod_backend(&service, PortReference::Number(port.into()), "TCP");
        }
        let name = format!("{host}:{port}");
        if !self.external_backends.contains_key(&name) {
            self.table_quota.take(namespace, NAME_POINTS)?;
            self.external_backends
                .insert(name.clone(), (host.trim_matches(['[', ']']).to_owned(), port));
        }
        Ok(Backend { name, is_http2: false, tls: None })
    }

    /// Follows an ExternalName Service or a custom name of the cluster's DNS, which the machine's name servers do not
    /// know.
    fn find_alias(&mut self, host: &str) -> Option<String> {
        if let Some(key) = parse_service(host) {
            return self.service(&key)?.external_name.as_deref().map(normalize);
        }
        let key = ObjectKey::new(CONFIG_MAPS, namespace::SYSTEM, custom_dns::CONFIG_MAP);
        let custom = self
            .custom_dns
            .get_or_insert_with(|| CustomDns::parse(&self.cluster.get(&key).unwrap_or_default()));
        covering(host).find_map(|name| {
            let address = custom.hosts.get(&*name).and_then(|addresses| addresses.iter().min());
            let labels = host.strip_suffix(name.trim_start_matches('*')).unwrap_or_default();
            let alias = custom.aliases.get(&*name).map(|target| target.replacen('*', labels, 1));
            alias.or(address.map(ToString::to_string))
        })
    }

    /// Returns a backend with the same endpoints and its own connections, which use TLS. The settings are stored once
    /// for each backend and `settings_key`.
    pub(crate) fn add_tls(
        &mut self,
        backend: &Backend,
        namespace: &str,
        settings_key: &str,
        tls: BackendTls,
    ) -> Result<Backend, RouteProblem> {
        let name = format!("{} for {settings_key}", backend.name);
        let index = if let Some(index) = self.tls_indexes.get(&name) {
            *index
        } else {
            let bytes = tls.ca_bundle.as_ref().map_or(0, String::len)
                + tls
                    .client_certificate
                    .as_ref()
                    .map_or(0, |pair| pair.chain.len() + pair.key.len());
            self.table_quota.take(namespace, quota::HOST + bytes / quota::CERTIFICATE_BYTES)?;
            self.table.backend_tls.push(tls);
            self.table.backend_tls.len() - 1
        };
        self.tls_indexes.insert(name.clone(), index);
        if let Some(service_port) = self.backends.get(&backend.name).cloned() {
            self.backends.insert(name.clone(), service_port);
        }
        if let Some(address) = self.external_backends.get(&backend.name).cloned() {
            self.external_backends.insert(name.clone(), address);
        }
        Ok(Backend { name, is_http2: backend.is_http2, tls: Some(index) })
    }
}
