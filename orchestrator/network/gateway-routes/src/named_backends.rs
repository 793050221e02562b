//! Backends that are given by a host name: ExternalName Services and authentication servers.

use podium_gateway::table::{Backend, BackendTls};
use podium_types::ObjectKey;
use podium_types::kind::resources::SERVICES;

use crate::builder::{RouteProblem, TableBuilder};
use crate::quota;

/// Every node resolves each name periodically, so a namespace can have about a hundred.
const NAME_POINTS: usize = 128;

impl TableBuilder<'_> {
    /// Resolves a host that an object in `namespace` names. A Service's DNS name leads straight to its pods.
    pub(crate) fn named_backend(
        &mut self,
        namespace: &str,
        host: &str,
        port: u16,
    ) -> Result<Backend, RouteProblem> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        if let [name, owner, "svc"] | [name, owner, "svc", "cluster", "local"] =
            host.split('.').collect::<Vec<_>>()[..]
        {
            return self.pod_backend(&ObjectKey::new(SERVICES, owner, name), &port.into(), "TCP");
        }
        let name = format!("{host}:{port}");
        if !self.external_backends.contains_key(&name) {
            self.table_quota.take(namespace, NAME_POINTS)?;
            self.external_backends
                .insert(name.clone(), (host.trim_matches(['[', ']']).to_owned(), port));
        }
        Ok(Backend { name, is_http2: false, tls: None })
    }

    /// Returns a backend with the same endpoints and its own connections, which use TLS. `user` identifies the settings.
    pub(crate) fn add_tls(
        &mut self,
        backend: &Backend,
        namespace: &str,
        user: &str,
        tls: BackendTls,
    ) -> Result<Backend, RouteProblem> {
        let name = format!("{} for {user}", backend.name);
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
        self.backends
            .extend(self.backends.get(&backend.name).map(|port| (name.clone(), port.clone())));
        self.external_backends.extend(
            self.external_backends.get(&backend.name).map(|host| (name.clone(), host.clone())),
        );
        Ok(Backend { name, is_http2: backend.is_http2, tls: Some(index) })
    }
}
