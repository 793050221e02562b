//! Endpoint resolution for outbound calls (Kubernetes' service resolver): a URL's host, or the ready pods of a Service.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Uri;
use podium_store::{Record, StoreHandle};
use podium_tls::Url;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::{CallError, ServerLocation, unreachable};
use crate::decode_cache::DecodeCache;
use crate::service_endpoints;
use crate::stored::parse;

/// The server name and request path of a call.
pub(super) struct Address {
    /// The name that the server certificate must match.
    pub(super) host: String,
    /// Host and optional port.
    pub(super) authority: String,
    port: u16,
    /// Path and query.
    pub(super) path: String,
}

impl Address {
    /// Derives the server name and path from a Service reference or an `https` URL.
    pub(super) fn from_location(location: &ServerLocation) -> Result<Self, CallError> {
        let url = match location {
            ServerLocation::Url(url) => url.parse::<Uri>().map_err(unreachable)?,
            ServerLocation::Service { namespace, name, port, path } => {
                let host = format!("{name}.{namespace}.svc");
                let authority = format!("{host}:{port}");
                return Ok(Self { host, authority, port: *port, path: path.clone() });
            }
        };
        let (Some("https"), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(unreachable("'https' is the only allowed URL scheme"));
        };
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok(Self {
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            authority: authority.to_string(),
            port: authority.port_u16().unwrap_or(443),
            path: format!("{}{query}", url.path()),
        })
    }
}

/// An endpoint to dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Destination {
    Host { host: String, port: u16 },
    Proxied(Url),
    Pod { namespace: String, name: String, address: String, port: u16 },
}

/// Resolves call targets to endpoints.
pub(super) struct EndpointResolver {
    store: Arc<dyn StoreHandle>,
    cache: DecodeCache<Result<Vec<Destination>, CallError>>,
    rotation: AtomicUsize,
}

impl EndpointResolver {
    pub(super) fn new(store: Arc<dyn StoreHandle>) -> Self {
        Self { store, cache: DecodeCache::default(), rotation: AtomicUsize::new(0) }
    }

    /// Returns at least one endpoint, in round-robin order.
    pub(super) fn resolve(
        &self,
        location: &ServerLocation,
        address: &Address,
    ) -> Result<Vec<Destination>, CallError> {
        let ServerLocation::Service { namespace, name, port, .. } = location else {
            return Ok(vec![Destination::Host { host: address.host.clone(), port: address.port }]);
        };
        let state = self.store.local();
        let key = ObjectKey::new(resources::SERVICES, namespace.as_str(), name.as_str());
        let Some(service) = state.get(&key.storage_key()) else {
            return Err(unreachable(format!("service {name:?} not found")));
        };
        let slices = ObjectKey::prefix(&resources::ENDPOINT_SLICES, Some(namespace));
        let records = || std::iter::once(service).chain(state.range(&slices));
        let endpoints = self.cache.get_or_parse(&address.authority, records, |records| {
            list_ready_endpoints(records, *port)
        });
        let mut endpoints = Result::clone(&endpoints)?;
        let first = self.rotation.fetch_add(1, Ordering::Relaxed).checked_rem(endpoints.len());
        let no_endpoints = || unreachable(format!("no endpoints available for service {name:?}"));
        endpoints.rotate_left(first.ok_or_else(no_endpoints)?);
        Ok(endpoints)
    }

    /// Returns an endpoint's pod, if it has the address that the EndpointSlice lists.
    pub(super) fn pod(
        &self,
        namespace: &str,
        name: &str,
        address: &str,
    ) -> Result<Value, CallError> {
        let key = ObjectKey::new(resources::PODS, namespace, name).storage_key();
        let pod = self.store.local().get(&key).map(|record| parse(record));
        let gone =
            || unreachable(format!("pod {name} does not have the endpoint address {address}"));
        pod.filter(|pod| service_endpoints::has_address(pod, address)).ok_or_else(gone)
    }
}

/// Returns the ready endpoints of a Service port. The first record is the Service; the rest are its namespace's
/// EndpointSlices.
fn list_ready_endpoints(records: &[Arc<Record>], port: u16) -> Result<Vec<Destination>, CallError> {
    let mut objects = records.iter().map(|record| parse(record));
    let service = objects.next().unwrap_or_default();
    let namespace = object::namespace(&service);
    let name = object::name(&service);
    if object::str_at(&service, &["spec", "type"]) == Some("ExternalName") {
        return Err(unreachable(format!(
            "cannot call service {name:?}: Services of type ExternalName are not supported"
        )));
    }
    let is_own = |slice: &Value| object::label(slice, "kubernetes.io/service-name") == Some(name);
    let slices: Vec<Value> = objects.filter(is_own).collect();
    let port = port.to_string();
    let port = service_endpoints::port_name(&service, &port).map_err(unreachable)?;
    let destination = |endpoint: service_endpoints::Endpoint<'_>| Destination::Pod {
        namespace: namespace.to_owned(),
        name: endpoint.pod.to_owned(),
        address: endpoint.address.to_owned(),
        port: endpoint.port,
    };
    Ok(service_endpoints::ready(&slices, port, namespace).into_iter().map(destination).collect())
}
