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

mod access;
pub mod acme;
mod addresses;
mod backend_tls;
mod builder;
mod class_address;
mod decode;
mod dedicated;
mod endpoints;
mod gateway;
mod host_ownership;
mod ingress;
mod listener_rules;
mod named_backends;
pub mod published;
mod quota;
mod route;
mod settings;
mod state;
mod status;
mod virtual_hosts;
mod warnings;

use std::collections::BTreeMap;

use podium_gateway_table::Table;
use podium_types::gateway::GatewayScope;
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::{EventRecord, GroupResource, ObjectKey, Step};
use serde_json::Value;

pub use builder::CertificateCache;
pub use class_address::{InvalidClass, validate_class, validate_gateway_class};
pub use endpoints::ServicePort;
pub use settings::{InvalidRange, Settings, SettingsError};
pub use warnings::{Search, Write};

/// The host and port of each backend that the node must resolve, by backend name.
pub type ExternalBackends = BTreeMap<String, (String, u16)>;

/// Read access to cluster state. Objects include their `resourceVersion`.
pub trait Cluster {
    /// All objects of a resource, or those in a namespace, in the order of their keys.
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value>;

    fn get(&self, key: &ObjectKey) -> Option<Value>;

    /// The resources that CustomResourceDefinitions define. A worker has none.
    fn list_custom_resources(&self) -> Vec<GroupResource>;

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
    /// Why a route does not get some of its requests, by its name in the route table.
    shadowed_routes: BTreeMap<String, builder::RouteProblem>,
    ingresses: Vec<ingress::Ingress>,
    classes: class_address::ClassAddresses,
    policies: backend_tls::Policies,
    access: access::AccessRules,
    /// The policies of other controllers that may restrict access.
    foreign_policies: Vec<ForeignPolicy>,
    stored_state: state::State,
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
    let mut services = dedicated::Services::default();
    let classes = class_address::read_all(&mut table_builder, &mut services);
    let mut gateways = gateway::read_all(&mut table_builder, &mut services);
    let foreign_policies =
        if gateways.is_empty() { Vec::new() } else { access::foreign::list_restricting(cluster) };
    // A voter does not wait for the leader's record of a new policy.
    let recorded = table_builder
        .state
        .foreign_policies
        .iter()
        .filter(|policy| !foreign_policies.contains(policy));
    table_builder.access.add_foreign(recorded.chain(&foreign_policies).cloned());
    let routes = route::read_all(&mut table_builder, &mut gateways);
    listener_rules::apply(&mut table_builder, &mut gateways);
    let (ingresses, hosts) = ingress::read_all(&mut table_builder, &classes);
    access::copied_ingresses::report_all(&mut table_builder, &ingresses, &routes);
    access::missing_targets::close_all(&mut table_builder);
    table_builder.table.ports = virtual_hosts::build_ports(&mut table_builder, &hosts);
    access::identity_headers::remove_elsewhere(&mut table_builder.table);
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
            shadowed_routes: table_builder.shadowed_routes,
            ingresses,
            classes,
            policies: table_builder.policies,
            access: table_builder.access,
            foreign_policies,
            stored_state: table_builder.state,
            acme,
            hosts,
        },
    }
}
