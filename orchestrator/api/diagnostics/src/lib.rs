//! What is wrong, why, and what to do next: one sentence for an object, from what the cluster has written down anyway.
//!
//! ```text
//!   webhook, APIService ─► Service ─► workload ─► pod ─► image, config, claim, node, scheduler, container
//!                                        └─► the API refuses its pods: quota, policy, webhook
//!   upgrade ─► voters, drains         node ─► its conditions
//! ```
//!
//! Each follows the arrows to the first cause, and tells that. Pure: the objects and the time are handed in, and nothing is kept
//! between two looks. What is well gets a `glance`; only what is not is read whole, with its events.
//!
//! [`service_path`] answers another question in the same spirit: where a pod's connections to a Service end.
//!
//! Causes are told apart by the words of the scheduler, the agent, the registry client and admission. Words that are not known here
//! are quoted under a general [`Reason`].
//!
//! What is said of a namespace rests on its own objects, and on whether the nodes of its pods are well. Anything else is only for those
//! who [see all](DiagnosisContext::sees_all).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod backup;
mod capacity;
mod cluster;
mod extension;
mod ingress;
mod load_balancer;
mod namespace;
mod node;
mod pod;
mod pvc;
mod quarantine;
mod reason;
mod rejected_pods;
mod service;
pub mod service_path;
mod summary;
mod trouble;
mod workload;

use jiff::Timestamp;
use podium_types::cidr::Cidr;
use podium_types::kind::resources;
use podium_types::namespace::SYSTEM;

use namespace::{NamespaceView, ObjectCache};

pub use reason::Reason;
pub use trouble::{ObjectRef, Severity, Trouble};

/// A list has no more: nobody reads them, and the worst come first.
pub const LISTED_MAX: usize = 500;

/// The cluster's objects, in JSON, by the keys of [`podium_types::ObjectKey`].
pub trait ClusterState {
    /// One of them.
    fn get(&self, key: &str) -> Option<&[u8]>;
    /// The first `most` of those whose keys begin so, in the order of their keys.
    fn under(&self, prefix: &str, most: usize) -> Vec<&[u8]>;
}

/// One look at a cluster.
#[derive(Clone, Copy)]
pub struct DiagnosisContext<'a> {
    /// What is known.
    pub state: &'a dyn ClusterState,
    /// When.
    pub now: Timestamp,
    /// Whether who looks may know of machines, and of all namespaces.
    pub sees_all: bool,
    /// Since when nobody leads, and who is missing. The state is the last known one then.
    pub leaderless: Option<(Timestamp, &'a str)>,
    /// Whether the store takes no new objects.
    pub store_is_full: bool,
    /// The network of which nodes get their parts for pods, if they get any.
    pub pod_network: Option<Cidr>,
}

/// All that is not fine.
#[derive(Debug, Clone, Default)]
pub struct TroubleReport {
    /// The worst first, and causes before what follows from them.
    pub troubles: Vec<Trouble>,
    /// How many more there are than [`LISTED_MAX`].
    pub more: usize,
}

/// Why nothing is said of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupError {
    /// It is not there, or of no kind that has troubles.
    NotFound,
    /// It is of the whole cluster, and who looks does not see all.
    Hidden,
}

impl DiagnosisContext<'_> {
    /// What is wrong in a namespace; or, if that is empty, everywhere.
    #[must_use]
    pub fn survey(self, namespace: &str) -> TroubleReport {
        let (inquiry, mut survey) = (ObjectCache::new(self), TroubleReport::default());
        let home = if namespace.is_empty() { SYSTEM } else { namespace };
        survey.add(cluster::of_all(&inquiry, home));
        if self.sees_all && home == SYSTEM {
            survey.add(node::all(&inquiry));
            survey.add(quarantine::all(&inquiry, ""));
            survey.add(Some(capacity::pod_network(&inquiry)).filter(Trouble::is_wrong));
            survey.add(Some(cluster::upgrade(&inquiry)).filter(Trouble::is_wrong));
            survey.add(Some(backup::plan(&inquiry)).filter(Trouble::is_wrong));
            survey.add(extension::all(&inquiry));
        }
        if namespace.is_empty() {
            for it in inquiry.glances(&resources::NAMESPACES, None) {
                survey.add(NamespaceView::new(&inquiry, it.name()).all());
                survey.add(quarantine::all(&inquiry, it.name()));
            }
        } else {
            survey.add(NamespaceView::new(&inquiry, namespace).all());
            survey.add(quarantine::all(&inquiry, namespace));
        }
        survey.settle();
        survey
    }

    /// How an object is, by the name of its trouble: `pod.web-1`. Also if it is fine.
    ///
    /// # Errors
    /// If there is nothing to say, or not to this asker.
    pub fn at(self, namespace: &str, name: &str) -> Result<Trouble, LookupError> {
        let (object, further) = name.split_once(':').map_or((name, false), |it| (it.0, true));
        let (kind, object) = object.split_once('.').ok_or(LookupError::NotFound)?;
        let inquiry = ObjectCache::new(self);
        let found = self.find(&inquiry, namespace, kind, object)?;
        let mut found = quarantine::one(&inquiry, namespace, kind, object).into_iter().chain(found);
        let found = if further { found.find(|it| it.name == name) } else { found.next() };
        if inquiry.is_spent(namespace) {
            let told = NamespaceView::new(&inquiry, namespace).incomplete();
            let about = found.map_or_else(|| told.about.clone(), |it| it.about);
            return Ok(Trouble { name: name.to_owned(), about, ..told });
        }
        let found = found.ok_or(LookupError::NotFound)?;
        // What seems well may have died since, and what waits will not go on.
        Ok(match cluster::no_quorum(&inquiry).filter(|_| found.severity >= Severity::Waiting) {
            Some(lost) => {
                Trouble { name: found.name, namespace: found.namespace, about: found.about, ..lost }
            }
            None => found,
        })
    }

    /// All that is to be said of one object, the worst first.
    fn find(
        self,
        inquiry: &ObjectCache<'_>,
        namespace: &str,
        kind: &str,
        name: &str,
    ) -> Result<Vec<Trouble>, LookupError> {
        let is_of_cluster =
            matches!(kind, "backupplan" | "cluster" | "clusterupgrade" | "machine" | "node")
                || extension::is_kind(kind);
        let place = NamespaceView::new(inquiry, namespace);
        Ok(match kind {
            _ if is_of_cluster && !self.sees_all => return Err(LookupError::Hidden),
            _ if is_of_cluster && namespace != SYSTEM => Vec::new(),
            "backupplan" => {
                Some(backup::plan(inquiry)).into_iter().filter(|it| it.about.name == name).collect()
            }
            "cluster" => cluster::part(inquiry, name).into_iter().collect(),
            "clusterupgrade" => Some(cluster::upgrade(inquiry))
                .into_iter()
                .filter(|it| it.about.name == name)
                .collect(),
            "machine" | "node" => node::one(inquiry, name),
            _ if is_of_cluster => extension::one(inquiry, kind, name).into_iter().collect(),
            "namespace" => place.itself().into_iter().filter(|_| name == namespace).collect(),
            "persistentvolumeclaim" => pvc::one(&place, name).into_iter().collect(),
            "pod" => pod::one(&place, name).into_iter().collect(),
            "service" => service::troubles(&place, name),
            "ingress" | "gateway" | "httproute" | "grpcroute" | "tlsroute" => {
                ingress::one(&place, kind, name).into_iter().collect()
            }
            _ => workload::one(&place, kind, name),
        })
    }
}

impl TroubleReport {
    fn add(&mut self, troubles: impl IntoIterator<Item = Trouble>) {
        self.troubles.extend(troubles);
        if self.troubles.len() > 2 * LISTED_MAX {
            self.settle();
        }
    }

    fn settle(&mut self) {
        self.troubles.sort_by_key(Trouble::rank);
        self.more += self.troubles.len().saturating_sub(LISTED_MAX);
        self.troubles.truncate(LISTED_MAX);
    }
}
