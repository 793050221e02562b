//! The context of one `podium why` request, which caches the objects that it reads and limits how much it may read.
//! Also diagnoses a namespace as a whole.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use podium_remedy::remedy;
use podium_types::kind::resources;
use podium_types::object;
use podium_types::reservation;
use podium_types::{GroupResource, ObjectKey};
use podium_views::Event;
use serde_json::Value;

use crate::objects::{Namespace, Node, Pod, Service, parse_event};
use crate::summary::{ObjectSummary, mentions};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};
use crate::{
    DiagnosisContext, Reason, acknowledgement, config, ingress, messages, pod, pvc, service,
    warning_events, workload,
};

/// Maximum scans of all nodes or all pods per diagnostic run. Scans only add detail; a diagnosis is correct without
/// them.
const SEARCHES_MAX: u32 = 32;
/// Maximum bytes of JSON that one diagnostic run parses per namespace (the parse budget). Covers objects that may be
/// read repeatedly.
const PARSED_BYTES_MAX: usize = 32 << 20;
/// Cost of a substring search: this many searched bytes count as one byte of the parse budget.
const SEARCHED_PER_PARSED: usize = 8;
/// Maximum Events read per object. A ReplicaSet has one for each pod that it created in the last hour.
const EVENTS_MAX: usize = 4096;
/// Number of leading bytes of an object's name that are guaranteed to appear in the names of its Events.
pub(crate) const EVENT_NAME_BYTES: usize = 200;
/// Time within which a deletion normally completes unless it is blocked.
pub(crate) const DELETION_GRACE_SECONDS: i64 = 30;
/// Controllers and nodes retry at least once a minute, so a failure that has not recurred for this long is resolved.
pub(crate) const REPEATED_WITHIN_SECONDS: i64 = 150;

/// The state of one diagnostic run.
pub(crate) struct ObjectCache<'a> {
    pub(crate) context: DiagnosisContext<'a>,
    searches: Cell<u32>,
    /// The last resource of which an object could not be parsed.
    unreadable: RefCell<Option<GroupResource>>,
    /// Bytes charged to the parse budget, by namespace.
    parsed: RefCell<BTreeMap<String, usize>>,
    custom_kinds: OnceCell<Vec<(String, GroupResource)>>,
    pub(crate) nodes: OnceCell<Vec<pod::NodeLabelsAndTaints>>,
    pub(crate) unbound_subjects: OnceCell<Vec<crate::references::UnboundSubject>>,
    pub(crate) firewalls: OnceCell<Vec<Vec<podium_types::problem::PortRule>>>,
}

/// Objects by the kind and name of their controller. Objects without a controller have the key `("", "")`.
pub(crate) type OwnerIndex<'a> = BTreeMap<(String, String), Vec<ObjectSummary<'a>>>;

/// The state of a diagnostic run for one namespace.
pub(crate) struct NamespaceView<'a> {
    pub(crate) cache: &'a ObjectCache<'a>,
    pub(crate) name: &'a str,
    pods: OnceCell<OwnerIndex<'a>>,
    replica_sets: OnceCell<OwnerIndex<'a>>,
    jobs: OnceCell<OwnerIndex<'a>>,
    revisions: OnceCell<OwnerIndex<'a>>,
    pub(crate) slices: OnceCell<BTreeMap<&'a str, service::Slices<'a>>>,
    pub(crate) templates: OnceCell<Vec<service::Template>>,
    /// Cached scheduling diagnoses, keyed by the pod's requirements and the scheduler's message.
    pub(crate) placements: RefCell<BTreeMap<String, Finding>>,
    pub(crate) policies: OnceCell<Vec<podium_network_policy::Policy>>,
    /// The pods' warnings, by condition type and by the PVC or Service that they name.
    pub(crate) warnings: RefCell<BTreeMap<&'static str, BTreeMap<String, Finding>>>,
    pub(crate) config: config::ConfigCache,
    /// The names of the subjects of RoleBindings.
    pub(crate) bound_accounts: OnceCell<BTreeSet<String>>,
    pub(crate) listeners: OnceCell<service::ports::Listeners<'a>>,
}

/// The message and timestamps of an Event.
pub(crate) struct EventSummary {
    pub(crate) message: String,
    pub(crate) first: Option<Timestamp>,
    pub(crate) last: Option<Timestamp>,
}

impl<'a> ObjectCache<'a> {
    pub(crate) fn new(context: DiagnosisContext<'a>) -> Self {
        Self {
            context,
            searches: Cell::new(0),
            unreadable: RefCell::default(),
            parsed: RefCell::default(),
            custom_kinds: OnceCell::new(),
            nodes: OnceCell::new(),
            unbound_subjects: OnceCell::new(),
            firewalls: OnceCell::new(),
        }
    }

    /// The kinds that CRDs define, each with its resource.
    pub(crate) fn custom_kinds(&self) -> &[(String, GroupResource)] {
        self.custom_kinds.get_or_init(|| self.context.state.list_custom_kinds())
    }

    /// Reads an object. `namespace` is empty for cluster-scoped objects.
    pub(crate) fn get(
        &self,
        resource: GroupResource,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        let key = ObjectKey::new(resource, namespace, name).storage_key();
        serde_json::from_slice(self.context.state.get(&key)?).ok()
    }

    pub(crate) fn stored(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> Vec<&'a [u8]> {
        self.context.state.under(&ObjectKey::prefix(resource, namespace), usize::MAX)
    }

    pub(crate) fn summaries(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = ObjectSummary<'a>> + use<'a, '_> {
        let resource = resource.clone();
        self.stored(&resource, namespace)
            .into_iter()
            .filter_map(move |bytes| self.note_unreadable(&resource, ObjectSummary::parse(bytes)))
    }

    /// Parses objects lazily, so that they are never all in memory.
    pub(crate) fn objects(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Value> + use<'a, '_> {
        let resource = resource.clone();
        self.stored(&resource, namespace).into_iter().filter_map(move |bytes| {
            self.note_unreadable(&resource, serde_json::from_slice(bytes).ok())
        })
    }

    fn note_unreadable<T>(&self, resource: &GroupResource, parsed: Option<T>) -> Option<T> {
        if parsed.is_none() {
            self.unreadable.replace(Some(resource.clone()));
        }
        parsed
    }

    pub(crate) fn report_unreadable(&self, namespace: &str) -> Option<Trouble> {
        let because = format!("one of the {} cannot be read", self.unreadable.take()?);
        let finding =
            Finding::new(Reason::Incomplete, because, "This is a bug in Podium; please report it");
        Some(finding.into_trouble(
            &ObjectRef::new("Cluster", namespace, "objects"),
            "Not everything was examined",
        ))
    }

    /// Whether the namespace's parse budget is exhausted. Later findings in that namespace may be wrong and are not
    /// reported.
    pub(crate) fn is_over_budget(&self, namespace: &str) -> bool {
        self.parsed.borrow().get(namespace).is_some_and(|bytes| *bytes > PARSED_BYTES_MAX)
    }

    /// Counts one scan of all nodes or pods against the per-run limit. Returns false if the limit is reached.
    pub(crate) fn try_charge_search(&self) -> bool {
        self.searches.replace(self.searches.get().saturating_add(1)) < SEARCHES_MAX
    }

    /// Whether `time` is set and at most `seconds` ago.
    pub(crate) fn is_within(&self, seconds: i64, time: Option<Timestamp>) -> bool {
        time.is_some_and(|time| {
            self.context.now.as_second().saturating_sub(time.as_second()) <= seconds
        })
    }

    /// Returns `Waiting` for a grace period of `seconds` after `since`, and `Warning` afterwards.
    pub(crate) fn severity_after_grace(&self, seconds: i64, since: Option<Timestamp>) -> Severity {
        if self.is_within(seconds, since) { Severity::Waiting } else { Severity::Warning }
    }
}

impl<'a> NamespaceView<'a> {
    pub(crate) fn new(cache: &'a ObjectCache<'a>, name: &'a str) -> Self {
        Self {
            cache,
            name,
            pods: OnceCell::new(),
            replica_sets: OnceCell::new(),
            jobs: OnceCell::new(),
            revisions: OnceCell::new(),
            slices: OnceCell::new(),
            templates: OnceCell::new(),
            placements: RefCell::default(),
            policies: OnceCell::new(),
            warnings: RefCell::default(),
            config: config::ConfigCache::default(),
            bound_accounts: OnceCell::new(),
            listeners: OnceCell::new(),
        }
    }

    pub(crate) fn get(&self, resource: GroupResource, name: &str) -> Option<Value> {
        self.read(&ObjectKey::new(resource, self.name, name).storage_key())
    }

    /// Reads a Node, and charges its size to this namespace's parse budget.
    pub(crate) fn node(&self, name: &str) -> Option<Node> {
        self.get_cluster_scoped(resources::NODES, name).map(Node::from)
    }

    pub(crate) fn pod(&self, name: &str) -> Option<Pod> {
        self.get(resources::PODS, name).map(Pod::from)
    }

    pub(crate) fn service(&self, name: &str) -> Option<Service> {
        self.get(resources::SERVICES, name).map(Service::from)
    }

    /// Reads a cluster-scoped object, such as a PersistentVolume or a StorageClass, and charges its size to this
    /// namespace's parse budget.
    pub(crate) fn get_cluster_scoped(&self, resource: GroupResource, name: &str) -> Option<Value> {
        self.read(&ObjectKey::new(resource, "", name).storage_key())
    }

    /// Parses the full object, or returns `None` if the namespace's parse budget is exhausted.
    pub(crate) fn parse_within_budget<T: From<Value>>(
        &self,
        summary: &ObjectSummary<'_>,
    ) -> Option<T> {
        self.try_charge(summary.size()).then(|| summary.parse_full().into())
    }

    fn read(&self, key: &str) -> Option<Value> {
        let bytes =
            self.cache.context.state.get(key).filter(|bytes| self.try_charge(bytes.len()))?;
        serde_json::from_slice(bytes).ok()
    }

    /// Charges `bytes` to the namespace's parse budget. Returns false, now and on every later call, if the budget is
    /// exhausted.
    fn try_charge(&self, bytes: usize) -> bool {
        let mut by_namespace = self.cache.parsed.borrow_mut();
        let parsed = by_namespace.entry(self.name.to_owned()).or_default();
        *parsed = parsed.saturating_add(bytes);
        *parsed <= PARSED_BYTES_MAX
    }

    /// Whether this namespace's parse budget is exhausted. See [`ObjectCache::is_over_budget`].
    pub(crate) fn is_over_budget(&self) -> bool {
        self.cache.is_over_budget(self.name)
    }

    /// The diagnosis that reports an exhausted parse budget.
    pub(crate) fn report_incomplete(&self) -> Trouble {
        let subject = ObjectRef::new("Namespace", "", self.name);
        let finding = Finding::new(
            Reason::Incomplete,
            "it exceeds the read limit of one request, so this result is incomplete",
            "Query a single pod or workload; shrink or delete very large objects",
        );
        let diagnosis =
            finding.into_trouble(&subject, &format!("Not all of {subject} was examined"));
        Trouble { namespace: self.name.to_owned(), ..diagnosis }
    }

    pub(crate) fn object_ref(&self, kind: &str, name: &str) -> ObjectRef {
        ObjectRef::new(kind, self.name, name)
    }

    pub(crate) fn pods(&self) -> &OwnerIndex<'a> {
        self.pods.get_or_init(|| self.index_by_owner(&resources::PODS))
    }

    pub(crate) fn replica_sets(&self) -> &OwnerIndex<'a> {
        self.replica_sets.get_or_init(|| self.index_by_owner(&resources::REPLICA_SETS))
    }

    pub(crate) fn jobs(&self) -> &OwnerIndex<'a> {
        self.jobs.get_or_init(|| self.index_by_owner(&resources::JOBS))
    }

    pub(crate) fn revisions(&self) -> &OwnerIndex<'a> {
        self.revisions.get_or_init(|| self.index_by_owner(&resources::CONTROLLER_REVISIONS))
    }

    fn index_by_owner(&self, resource: &GroupResource) -> OwnerIndex<'a> {
        let mut index = OwnerIndex::new();
        for summary in self.cache.summaries(resource, Some(self.name)) {
            let (kind, name) = summary.owner().unwrap_or_default();
            let owner = (kind.to_owned(), name.to_owned());
            index.entry(owner).or_default().push(summary);
        }
        index
    }

    /// Returns the object's newest Event that has this reason.
    pub(crate) fn latest_event(&self, subject: &Value, reason: &str) -> Option<EventSummary> {
        self.latest_event_where(subject, reason, |_| true)
    }

    /// Returns the object's newest Event that has this reason and satisfies `predicate`. The search is charged to the
    /// parse budget.
    pub(crate) fn latest_event_where(
        &self,
        subject: &Value,
        reason: &str,
        predicate: impl Fn(&Event) -> bool,
    ) -> Option<EventSummary> {
        if self.is_over_budget() {
            return None;
        }
        // Event names start with the object's name, which is shortened if it is very long.
        let name = object::name(subject);
        let name_prefix =
            name.get(..EVENT_NAME_BYTES).map_or_else(|| format!("{name}."), str::to_owned);
        let key_prefix = ObjectKey::prefix(&resources::EVENTS, Some(self.name)) + &name_prefix;
        let stored = self.cache.context.state.under(&key_prefix, EVENTS_MAX).into_iter();
        let events = stored
            .take_while(|bytes| self.try_charge(bytes.len() / SEARCHED_PER_PARSED))
            .filter(|bytes| mentions(bytes, reason) && self.try_charge(bytes.len()))
            .filter_map(parse_event);
        events
            .filter(|event| {
                event.reason == reason && event.involved_object.uid == object::uid(subject)
            })
            .filter(predicate)
            .map(|event| EventSummary {
                message: event.message,
                first: event.first_timestamp.get(),
                last: event.last_timestamp.get(),
            })
            .max_by_key(|event| (event.last, event.first))
    }

    /// Lists the problems in this namespace. For a terminating namespace, reports only the termination.
    pub(crate) fn diagnose_all(&self) -> Vec<Trouble> {
        let namespace = self.cache.get(resources::NAMESPACES, "", self.name);
        let reserved = namespace.as_ref().map(reservation::read).unwrap_or_default();
        if let Some(termination) = namespace.and_then(|json| self.check_termination(&json.into())) {
            return vec![termination];
        }
        let mut troubles = workload::diagnose_all(self);
        troubles.extend(crate::custom_owner::diagnose_all(self));
        troubles.extend(crate::unenforced_policies::diagnose_all(self.cache, self.name));
        troubles.extend(service::diagnose_all(self));
        troubles.extend(pvc::diagnose_all(self));
        troubles.extend(pvc::diagnose_reserved(self, &reserved));
        troubles.extend(ingress::diagnose_all(self));
        troubles.extend(crate::network_policy::check_dns(self));
        troubles.extend(crate::network_policy::check_limits(self));
        troubles.extend(crate::references::diagnose_all(self));
        troubles.retain(Trouble::is_problem);
        troubles.extend(warning_events::list_unexplained(self, &troubles));
        let mut troubles =
            crate::trouble::merge_by_cause(acknowledgement::apply(self.cache, troubles));
        if self.is_over_budget() {
            troubles.push(self.report_incomplete());
        }
        troubles
    }

    /// Diagnoses the Namespace by its most severe problem.
    pub(crate) fn diagnose_namespace(&self) -> Option<Trouble> {
        let namespace = self.cache.get(resources::NAMESPACES, "", self.name)?;
        let subject = ObjectRef::new("Namespace", "", self.name);
        let diagnosis = self.check_termination(&namespace.into()).unwrap_or_else(|| {
            let troubles = self.diagnose_all().into_iter();
            let troubles = troubles.filter(|trouble| !trouble.is_hint && !trouble.is_acknowledged);
            match troubles.min_by_key(Trouble::rank) {
                Some(worst) => {
                    worst.into_finding().into_trouble(&subject, &format!("In {subject}"))
                }
                None => subject.report_healthy("has no problems"),
            }
        });
        Some(Trouble { namespace: self.name.to_owned(), ..diagnosis })
    }

    /// Explains what a terminating namespace is waiting for.
    fn check_termination(&self, namespace: &Namespace) -> Option<Trouble> {
        let deleted_at = namespace.deletion_timestamp()?;
        let finding = match namespace.status.conditions.find_true("NamespaceDeletionContentFailure")
        {
            Some(failure) => crate::rejected_pods::explain_deletion(self, &quote(&failure.message)),
            None => explain_remaining_content(self.name, namespace),
        };
        // Allow extra time for the pods to terminate.
        let severity =
            self.cache.severity_after_grace(2 * DELETION_GRACE_SECONDS, Some(deleted_at));
        let subject = ObjectRef::new("Namespace", "", self.name);
        let diagnosis = finding
            .with_severity(severity)
            .since(Some(deleted_at))
            .into_trouble(&subject, &format!("{subject} is still terminating"));
        Some(Trouble { namespace: self.name.to_owned(), ..diagnosis })
    }
}

/// Names the finalizers or objects that remain in a terminating namespace, or else its own finalizers.
fn explain_remaining_content(name: &str, namespace: &Namespace) -> Finding {
    let conditions = &namespace.status.conditions;
    let content = conditions
        .find_true("NamespaceContentRemaining")
        .map(|condition| quote(&condition.message));
    if let Some(condition) = conditions.find_true("NamespaceFinalizersRemaining") {
        let mut finalizers =
            messages::extract_remaining_items(&quote(&condition.message)).to_owned();
        if let Some(content) = &content {
            finalizers += &format!(" ({})", messages::extract_remaining_items(content));
        }
        return explain_finalizers(&finalizers);
    }
    let mut own_finalizers: Vec<&str> =
        namespace.spec.finalizers.iter().map(String::as_str).collect();
    own_finalizers.extend(object::finalizers(&namespace.json));
    own_finalizers.retain(|finalizer| *finalizer != "kubernetes");
    if content.is_none() && !own_finalizers.is_empty() {
        return explain_finalizers(&own_finalizers.join(", "));
    }
    let because = content.unwrap_or_else(|| "its contents are being deleted".to_owned());
    Finding::new(
        Reason::Ending,
        because,
        remedy!("Wait; `kubectl get all -n {name}` shows what is left", name),
    )
}

/// Returns the objects controlled by one owner.
pub(crate) fn list_owned<'o, 'a>(
    index: &'o OwnerIndex<'a>,
    kind: &str,
    name: &str,
) -> &'o [ObjectSummary<'a>] {
    index.get(&(kind.to_owned(), name.to_owned())).map_or(&[], Vec::as_slice)
}

/// The finding for a deletion that is blocked by finalizers.
pub(crate) fn explain_finalizers(names: &str) -> Finding {
    Finding::new(
        Reason::FinalizerWaits,
        format!("it is waiting for the finalizer {}", quote(names)),
        "Start the controller that owns the finalizer; if that controller no longer exists, remove the finalizer from metadata.finalizers",
    )
}
