//! Root-cause analysis for the `podium why` command. For each unhealthy object, it derives from the cluster state one
//! sentence with the problem and its cause, and a remedy.
//!
//! ```text
//!   webhook, APIService ─► Service ─► workload ─► pod ─► image, config, PVC, node, scheduler, container
//!                                        └─► pod creation rejected: quota, policy, webhook
//!   upgrade ─► voters, drains         node ─► node conditions
//! ```
//!
//! A diagnosis follows the arrows and reports the root cause. The crate is pure: the caller supplies the objects and
//! the time, and no state is kept between runs. Healthy objects are only partially parsed (`summary`); unhealthy ones
//! are parsed in full, with their Events.
//!
//! Three rules hold for all objects. A running workload must also be able to start a new pod (`next_pod`). What nodes
//! observe, such as sockets, restarts and responses, outweighs what manifests declare. Where the cause is unknown, the
//! diagnosis points to the evidence: a log, the changes of the latest revision, or Warning Events.
//!
//! [`service_path`] uses the same approach to find where a pod's connections to a Service are dropped.
//!
//! Components report their problems as the types of [`podium_types::problem`]. `messages` parses the few details that
//! have no such type. Other messages are quoted under a generic [`Reason`].
//!
//! The diagnosis of a namespace uses only its own objects and the health of its pods' nodes. Anything else requires
//! [cluster-wide read access](DiagnosisContext::has_cluster_access).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod acknowledgement;
mod backup;
mod capacity;
mod certificate;
mod cluster;
mod config;
mod custom_owner;
mod extension;
mod firewall;
mod host_names;
mod identity;
mod ingress;
mod load_balancer;
mod machines;
mod manifest;
mod messages;
mod namespace;
mod network_policy;
mod next_pod;
mod node;
mod objects;
pub mod plan;
mod pod;
mod pvc;
mod reason;
mod references;
mod rejected_pods;
mod related;
mod revisions;
mod service;
pub mod service_path;
mod small_cluster;
mod stalled;
mod summary;
mod trouble;
mod unenforced_policies;
mod voter_requests;
mod warning_events;
mod workload;

use jiff::Timestamp;
use podium_types::GroupResource;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::namespace::SYSTEM;
use podium_types::problem::{IngressProblem, PeerConflict};

use namespace::{NamespaceView, ObjectCache};

pub use network_policy::find_target;
pub use next_pod::{Admission, PodCandidate};
pub use reason::Reason;
pub use trouble::{LogSource, ObjectRef, Severity, Trouble};

/// Maximum number of diagnoses in a list. The most severe come first.
pub const LISTED_MAX: usize = 500;

/// Read access to the cluster's objects as JSON, keyed as in [`podium_types::ObjectKey`].
pub trait ClusterState {
    /// Returns the object with this key.
    fn get(&self, key: &str) -> Option<&[u8]>;
    /// Returns up to `most` objects with this key prefix, in key order.
    fn under(&self, prefix: &str, most: usize) -> Vec<&[u8]>;
    /// Returns the first problem that the gateway has with an Ingress, and its message.
    fn ingress_problem(&self, namespace: &str, name: &str) -> Option<(IngressProblem, &str)>;
    fn list_conflicts(&self) -> &[PeerConflict] {
        &[]
    }
    /// Lists the kinds that CRDs define, each with its resource. Several groups may use one kind.
    fn list_custom_kinds(&self) -> Vec<(String, GroupResource)> {
        Vec::new()
    }
    /// Runs admission for a pod, without creating it.
    fn admit_pod(&self, _candidate: &PodCandidate<'_>) -> Admission {
        Admission::Unknown
    }
}

/// The inputs of one diagnostic run.
#[derive(Clone, Copy)]
pub struct DiagnosisContext<'a> {
    pub state: &'a dyn ClusterState,
    pub now: Timestamp,
    /// Whether the user may see machines and all namespaces.
    pub has_cluster_access: bool,
    /// Set if the store has no Raft leader: since when, and which voters are missing. The cluster state is then the
    /// last known one.
    pub leaderless: Option<(Timestamp, &'a str)>,
    /// Whether the store rejects new objects.
    pub store_is_full: bool,
    /// How much of the store's quota is used.
    pub store_percent: u64,
    /// The size of the stored objects, without those that the trash would give up.
    pub store_bytes: u64,
    /// The names of the voters in Raft's membership. A store without Raft has none.
    pub voters: Option<&'a [String]>,
    /// The cluster CIDR from which nodes are allocated pod CIDRs, if allocation is enabled.
    pub pod_network: Option<AllocatableCidr>,
}

/// The list of current problems.
#[derive(Debug, Clone, Default)]
pub struct TroubleReport {
    /// Most severe first, and causes before their consequences.
    pub troubles: Vec<Trouble>,
    /// Number of problems omitted because of [`LISTED_MAX`].
    pub more: usize,
}

/// The reason why a requested object could not be diagnosed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupError {
    /// The object does not exist, or its kind is not diagnosed.
    NotFound,
    /// The object is cluster-scoped, and the user lacks cluster-wide access.
    Hidden,
}

impl DiagnosisContext<'_> {
    /// Lists the problems in a namespace, or in the entire cluster if `namespace` is empty.
    #[must_use]
    pub fn survey(self, namespace: &str) -> TroubleReport {
        let cache = ObjectCache::new(self);
        let mut report = TroubleReport::default();
        // Problems of cluster-scoped objects are listed in one namespace.
        let listed_in = if namespace.is_empty() { SYSTEM } else { namespace };
        report.add(cluster::check_cluster_wide(&cache, listed_in));
        // Only users with cluster-wide read access see the diagnoses of machines and cluster components.
        if self.has_cluster_access && listed_in == SYSTEM {
            let mut troubles = identity::check_all(&cache);
            troubles.extend(node::diagnose_all(&cache));
            troubles.extend(machines::check_all(&cache));
            troubles.extend(cluster::find_deleted_voters(&cache));
            troubles.extend(voter_requests::check_all(&cache));
            troubles.extend(small_cluster::check_all(&cache));
            troubles.extend(certificate::check_authority(&cache));
            troubles.extend(stalled::diagnose_all(&cache, ""));
            troubles.extend([
                capacity::diagnose_pod_network(&cache),
                cluster::diagnose_upgrade(&cache),
                backup::diagnose(&cache),
            ]);
            troubles.extend(extension::diagnose_all(&cache));
            troubles.extend(unenforced_policies::diagnose_all(&cache, ""));
            troubles.retain(Trouble::is_problem);
            report.add(acknowledgement::apply(&cache, troubles));
        }
        if namespace.is_empty() {
            for summary in cache.summaries(&resources::NAMESPACES, None) {
                report.add(NamespaceView::new(&cache, summary.name()).diagnose_all());
                report.add(acknowledgement::apply(
                    &cache,
                    stalled::diagnose_all(&cache, summary.name()),
                ));
            }
        } else {
            report.add(NamespaceView::new(&cache, namespace).diagnose_all());
            report.add(acknowledgement::apply(&cache, stalled::diagnose_all(&cache, namespace)));
        }
        report.add(cache.report_unreadable(listed_in));
        report.sort_and_truncate();
        report
    }

    /// Diagnoses one object, even a healthy one, by its Trouble name (`pod.web-1`).
    ///
    /// # Errors
    /// If there is no diagnosis, or the user may not see it.
    pub fn at(self, namespace: &str, name: &str) -> Result<Trouble, LookupError> {
        // A suffix after a colon selects one of the object's further diagnoses.
        let main_name = name.split_once(':').map_or(name, |(main_name, _suffix)| main_name);
        let is_main = main_name == name;
        let (kind, object_name) = main_name.split_once('.').ok_or(LookupError::NotFound)?;
        let cache = ObjectCache::new(self);
        let view = NamespaceView::new(&cache, namespace);
        let mut troubles = self.diagnose_object(&view, kind, object_name)?;
        let position = if is_main {
            find_main_position(&troubles)
        } else {
            troubles.iter().position(|trouble| trouble.name == name)
        };
        let requested = position.map(|position| troubles.remove(position));
        if view.is_over_budget() {
            let incomplete = view.report_incomplete();
            let subject =
                requested.map_or_else(|| incomplete.subject.clone(), |trouble| trouble.subject);
            return Ok(Trouble { name: name.to_owned(), subject, ..incomplete });
        }
        let mut trouble = requested.ok_or(LookupError::NotFound)?;
        if is_main {
            related::attach(&view, &mut trouble, troubles);
        }
        // Without a leader, an object that looks healthy may have failed since, and a waiting one cannot progress.
        if trouble.severity >= Severity::Waiting
            && let Some(no_quorum) = cluster::check_quorum(&cache)
        {
            let Trouble { name, namespace, subject, .. } = trouble;
            return Ok(Trouble { name, namespace, subject, ..no_quorum });
        }
        Ok(trouble)
    }

    /// Returns all diagnoses of one object, as a list would show them.
    pub(crate) fn diagnose_object(
        self,
        view: &NamespaceView<'_>,
        kind: &str,
        name: &str,
    ) -> Result<Vec<Trouble>, LookupError> {
        let mut kind_troubles = self.run_kind_checks(view, kind, name)?;
        if let Some(unenforced) = unenforced_policies::diagnose_one(view, kind, name) {
            kind_troubles.retain(Trouble::is_problem);
            kind_troubles.push(unenforced);
        }
        let mut troubles = stalled::diagnose_one(view.cache, view.name, kind, name);
        troubles.extend(kind_troubles);
        if !troubles.iter().any(Trouble::is_problem) {
            troubles.extend(warning_events::diagnose_one(view, kind, name));
        }
        Ok(acknowledgement::apply(view.cache, troubles))
    }

    /// Runs the checks of one kind, and returns the most severe diagnosis first.
    fn run_kind_checks(
        self,
        view: &NamespaceView<'_>,
        kind: &str,
        name: &str,
    ) -> Result<Vec<Trouble>, LookupError> {
        let is_cluster_scoped =
            matches!(kind, "backupplan" | "cluster" | "clusterupgrade" | "machine" | "node")
                || extension::is_kind(kind);
        Ok(match kind {
            // Many operators call their kind Cluster.
            "cluster" if custom_owner::exists(view, kind, name) => {
                workload::diagnose_one(view, kind, name)
            }
            _ if is_cluster_scoped && !self.has_cluster_access => return Err(LookupError::Hidden),
            _ if is_cluster_scoped && view.name != SYSTEM => Vec::new(),
            _ if is_cluster_scoped => diagnose_cluster_scoped(view.cache, kind, name),
            "namespace" => {
                let trouble = view.diagnose_namespace();
                if name == view.name { trouble.into_iter().collect() } else { Vec::new() }
            }
            "persistentvolumeclaim" => pvc::diagnose_one(view, name).into_iter().collect(),
            "horizontalpodautoscaler" | "rolebinding" | "serviceaccount" => {
                let mut troubles = references::diagnose_all(view);
                troubles.retain(|trouble| trouble.name == format!("{kind}.{name}"));
                troubles
            }
            "networkpolicy" => network_policy::diagnose_one(view, name),
            "pod" => pod::diagnose_one(view, name).into_iter().collect(),
            "service" => service::list_troubles(view, name),
            "ingress" | "gateway" | "httproute" | "grpcroute" | "tlsroute" | "tcproute"
            | "udproute" | "accesspolicy" => ingress::diagnose_one(view, kind, name),
            _ => workload::diagnose_one(view, kind, name),
        })
    }
}

/// Runs the checks of a cluster-scoped kind, and returns the most severe diagnosis first.
fn diagnose_cluster_scoped(cache: &ObjectCache<'_>, kind: &str, name: &str) -> Vec<Trouble> {
    let is_requested = |trouble: &Trouble| trouble.subject.name == name;
    match kind {
        "backupplan" => [backup::diagnose(cache)].into_iter().filter(is_requested).collect(),
        "clusterupgrade" => {
            [cluster::diagnose_upgrade(cache)].into_iter().filter(is_requested).collect()
        }
        "cluster" => {
            let trouble = cluster::diagnose_component(cache, name)
                .or_else(|| machines::check_all(cache).into_iter().find(is_requested));
            trouble.into_iter().collect()
        }
        "machine" | "node" => {
            let mut troubles = node::diagnose_one(cache, name);
            troubles.extend(machines::check_all(cache).into_iter().filter(is_requested));
            troubles.sort_by_key(|trouble| trouble.severity);
            troubles
        }
        _ => extension::diagnose_one(cache, kind, name).into_iter().collect(),
    }
}

/// Picks an object's main diagnosis: the first, unless it is a hint or acknowledged and another is not.
fn find_main_position(troubles: &[Trouble]) -> Option<usize> {
    let (position, _) = troubles
        .iter()
        .enumerate()
        .min_by_key(|(_, trouble)| (trouble.is_hint, trouble.is_acknowledged))?;
    Some(position)
}

impl TroubleReport {
    fn add(&mut self, troubles: impl IntoIterator<Item = Trouble>) {
        self.troubles.extend(troubles);
        if self.troubles.len() > 2 * LISTED_MAX {
            self.sort_and_truncate();
        }
    }

    /// Sorts by severity. If the list is too long, namespaces take turns, so that one cannot push the others' diagnoses
    /// off it.
    fn sort_and_truncate(&mut self) {
        self.troubles.sort_by_key(Trouble::rank);
        if self.troubles.len() <= LISTED_MAX {
            return;
        }
        let mut counts = std::collections::BTreeMap::<String, usize>::new();
        let mut numbered = Vec::new();
        for trouble in self.troubles.drain(..) {
            let count = counts.entry(trouble.namespace.clone()).or_default();
            *count += 1;
            numbered.push((*count, trouble));
        }
        numbered.sort_by_key(|(position_in_namespace, _)| *position_in_namespace);
        self.more += numbered.len() - LISTED_MAX;
        self.troubles.extend(numbered.into_iter().take(LISTED_MAX).map(|(_, trouble)| trouble));
        self.troubles.sort_by_key(Trouble::rank);
    }
}
