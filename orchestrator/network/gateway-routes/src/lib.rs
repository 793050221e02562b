//! What Ingresses and the objects of Gateway API mean: one table for the proxy of every node, and what each object is told.
//!
//! ```text
//!  Gateways ─► listeners ◄── routes attach ─┐                                   ┌─► Table, for the proxy
//!                                           ├─► hosts: whose is which ─► sites ─┤
//!  Ingresses ─► listeners and their rules ──┘                                   └─► statuses and Events, for the leader
//! ```
//!
//! All Gateways share the nodes' addresses, so their listeners are merged by port and host. A host belongs to the namespace that has
//! had it longest; within a Gateway the rules of Gateway API v1.5 hold.
//!
//! Pure: the cluster and the time are handed in, and the same cluster gives the same table on every node.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod addresses;
mod builder;
mod endpoints;
mod gateway;
mod host_ownership;
mod ingress;
mod quota;
mod route;
mod status;
mod virtual_hosts;

use std::collections::BTreeMap;

use podium_gateway::table::Table;
use podium_types::gateway::GatewayScope;
use podium_types::{EventRecord, GroupResource, ObjectKey, Step};
use serde_json::Value;

pub use builder::CertificateCache;
pub use endpoints::ServicePort;

/// What is read of a cluster. Objects have their `resourceVersion`.
pub trait Cluster {
    /// All objects of a resource, or those in a namespace, in the order of their keys.
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value>;

    /// One object.
    fn get(&self, key: &ObjectKey) -> Option<Value>;

    /// The EndpointSlices of a Service.
    fn slices(&self, service: &ObjectKey) -> Vec<Value>;
}

/// What follows from a cluster.
#[derive(Debug)]
pub struct Translation {
    /// Without ports if there is no route.
    pub table: Table,
    /// What its backends stand for, by their names.
    pub backends: BTreeMap<String, ServicePort>,
    /// Whether Podium has an Ingress or a Gateway to serve. If not, only these kinds and their classes can change that.
    pub is_in_use: bool,
    /// For [`RouteStatuses::plan`].
    pub findings: RouteStatuses,
}

/// What there is to say about the objects.
#[derive(Debug)]
pub struct RouteStatuses {
    gateways: Vec<gateway::Gateway>,
    routes: Vec<route::Route>,
    ingresses: Vec<ingress::Ingress>,
    hosts: host_ownership::HostOwners,
}

/// What the leader is to write. When it is written, planning again gives no step.
#[derive(Debug, Default)]
pub struct Plan {
    /// Statuses, and the endpoints of the Services that lead to the gateway.
    pub steps: Vec<Step>,
    /// What is wrong with Ingresses, which have no conditions.
    pub notices: Vec<EventRecord>,
}

/// See the crate. `checked` only saves time.
pub fn translate(cluster: &dyn Cluster, checked: &mut CertificateCache) -> Translation {
    let charter = GatewayScope::read(|resource| cluster.list(resource, None));
    let mut draft = builder::TableBuilder::new(cluster, &charter, std::mem::take(checked));
    let mut gateways = gateway::read_all(&mut draft);
    let routes = route::read_all(&mut draft, &mut gateways);
    let ingresses = ingress::read_all(&mut draft);
    let hosts = host_ownership::HostOwners::give(draft.wishes);
    draft.table.ports = virtual_hosts::of(draft.listeners, draft.entries, &hosts);
    *checked = draft.checked;
    Translation {
        table: if draft.table.ports.is_empty() { Table::default() } else { draft.table },
        backends: draft.backends,
        is_in_use: !gateways.is_empty() || !ingresses.is_empty(),
        findings: RouteStatuses { gateways, routes, ingresses, hosts },
    }
}
