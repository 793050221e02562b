//! Ingress and Gateway API controller logic. Translates the objects into one route table for every node's proxy, and
//! computes their statuses.
//!
//! ```text
//! Gateways ─► listeners ◄── routes attach ─┐                                    ┌─► Table, for the proxy
//! Ingresses ─► listeners and their rules ──┴─► host ownership ─► virtual hosts ─┴─► statuses and Events (leader)
//! ```
//!
//! By default, Gateways share the node addresses, so their listeners are merged by port and host. A host belongs to the
//! namespace that has claimed it longest. Within a Gateway, Gateway API v1.6 semantics apply.
//!
//! The crate does no I/O: cluster state and time are inputs, and the same state yields the same table on every node.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod acme;
mod addresses;
mod backend_tls;
mod builder;
mod class_address;
mod decode;
mod dedicated;
mod endpoints;
mod frontend_tls;
mod gateway;
mod host_ownership;
mod ingress;
mod named_backends;
mod quota;
mod route;
mod settings;
mod status;
mod virtual_hosts;

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway::table::Table;
use podium_types::gateway::GatewayScope;
use podium_types::{EventRecord, GroupResource, ObjectKey, Step};
use serde_json::Value;

pub use builder::CertificateCache;
pub use class_address::{InvalidClass, validate_class};
pub use endpoints::ServicePort;
pub use host_ownership::list_host_conflicts;
pub use settings::{InvalidRange, Settings, SettingsError};

/// The host and port of each backend that the node must resolve, by backend name.
pub type ExternalBackends = BTreeMap<String, (String, u16)>;

/// Read access to cluster state. Objects include their `resourceVersion`.
pub trait Cluster {
    /// All objects of a resource, or those in a namespace, in the order of their keys.
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value>;

    fn get(&self, key: &ObjectKey) -> Option<Value>;

    /// The EndpointSlices of a Service.
    fn slices(&self, service: &ObjectKey) -> Vec<Value>;
}

/// The result of translating a cluster's Ingress and Gateway API objects.
#[derive(Debug)]
pub struct Translation {
    /// The route table. It has no ports if there are no routes.
    pub table: Table,
    /// The Service port of each backend, by backend name.
    pub backends: BTreeMap<String, ServicePort>,
    pub external_backends: ExternalBackends,
    /// True if Podium serves any Ingress, Gateway or class address. If false, only a change to those kinds or their
    /// classes can make it true.
    pub is_in_use: bool,
    /// The per-object results from which [`RouteStatuses::plan`] computes statuses and Events.
    pub statuses: RouteStatuses,
}

/// Per-object translation results, from which statuses and Events are computed.
#[derive(Debug)]
pub struct RouteStatuses {
    gateways: Vec<gateway::Gateway>,
    routes: Vec<route::Route>,
    ingresses: Vec<ingress::Ingress>,
    classes: class_address::ClassAddresses,
    policies: backend_tls::Policies,
    acme: acme::Requests,
    hosts: host_ownership::HostOwners,
}

/// The API writes that the leader must make. Once they are applied, planning again yields no writes.
#[derive(Debug, Default)]
pub struct Plan {
    /// Status updates, and EndpointSlices for the Services that target the gateway.
    pub steps: Vec<Step>,
    /// Warning Events for Ingresses, which have no status conditions, and for ACME requests.
    pub events: Vec<EventRecord>,
    /// The ACME server, if one is configured and any certificate is requested.
    pub issuer: Option<acme::Issuer>,
    /// The certificates to obtain and renew, by Secret.
    pub certificates: BTreeMap<ObjectKey, acme::CertificateRequest>,
}

/// Translates cluster state into a route table and statuses. `checked` is a cache and does not affect the result.
pub fn translate(cluster: &dyn Cluster, checked: &mut CertificateCache) -> Translation {
    let scope = GatewayScope::read(|resource| cluster.list(resource, None));
    let mut table_builder = builder::TableBuilder::new(cluster, &scope, std::mem::take(checked));
    let mut used_ports = BTreeSet::new();
    let classes = class_address::read_all(&mut table_builder, &mut used_ports);
    let mut gateways = gateway::read_all(&mut table_builder, used_ports);
    let routes = route::read_all(&mut table_builder, &mut gateways);
    frontend_tls::apply(&mut table_builder, &mut gateways);
    let (ingresses, hosts) = ingress::read_all(&mut table_builder, &classes);
    table_builder.table.ports =
        virtual_hosts::build_ports(table_builder.listeners, table_builder.entries, &hosts);
    let acme = acme::Requests::read(&gateways, &ingresses, &hosts, &mut table_builder.table);
    *checked = table_builder.checked;
    Translation {
        table: if table_builder.table.is_empty() { Table::default() } else { table_builder.table },
        backends: table_builder.backends,
        external_backends: table_builder.external_backends,
        is_in_use: !gateways.is_empty() || !ingresses.is_empty() || !classes.is_empty(),
        statuses: RouteStatuses {
            gateways,
            routes,
            ingresses,
            classes,
            policies: table_builder.policies,
            acme,
            hosts,
        },
    }
}
