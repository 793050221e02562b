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
mod draft;
mod endpoints;
mod gateway;
mod hosts;
mod ingress;
mod room;
mod route;
mod sites;
mod status;

use std::collections::BTreeMap;

use podium_gateway::table::Table;
use podium_types::gateway::Charter;
use podium_types::{GroupResource, Notice, ObjectKey, Step};
use serde_json::Value;

pub use draft::Checked;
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
    /// For [`Findings::plan`].
    pub findings: Findings,
}

/// What there is to say about the objects.
#[derive(Debug)]
pub struct Findings {
    gateways: Vec<gateway::Gateway>,
    routes: Vec<route::Route>,
    ingresses: Vec<ingress::Ingress>,
    hosts: hosts::Hosts,
}

/// What the leader is to write. When it is written, planning again gives no step.
#[derive(Debug, Default)]
pub struct Plan {
    /// Statuses, and the endpoints of the Services that lead to the gateway.
    pub steps: Vec<Step>,
    /// What is wrong with Ingresses, which have no conditions.
    pub notices: Vec<Notice>,
}

/// See the crate. `checked` only saves time.
pub fn translate(cluster: &dyn Cluster, checked: &mut Checked) -> Translation {
    let charter = Charter::read(|resource| cluster.list(resource, None));
    let mut draft = draft::Draft::new(cluster, &charter, std::mem::take(checked));
    let mut gateways = gateway::read_all(&mut draft);
    let routes = route::read_all(&mut draft, &mut gateways);
    let ingresses = ingress::read_all(&mut draft);
    let hosts = hosts::Hosts::give(draft.wishes);
    draft.table.ports = sites::of(draft.listeners, draft.entries, &hosts);
    *checked = draft.checked;
    Translation {
        table: if draft.table.ports.is_empty() { Table::default() } else { draft.table },
        backends: draft.backends,
        is_in_use: !gateways.is_empty() || !ingresses.is_empty(),
        findings: Findings { gateways, routes, ingresses, hosts },
    }
}
