//! Reading the state, each part once for a look; and what is wrong with a namespace as a whole.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::time::time_of;
use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

use crate::summary::{ObjectSummary, holds, mentions, text};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};
use crate::{DiagnosisContext, Reason, ingress, pod, pvc, service, workload};

/// How often one look goes through all nodes or all pods for a detail. Without the detail a sentence is still true.
const SEARCHES_MAX: u32 = 32;
/// What one look parses for a namespace, of objects that it may come to again and again. Each namespace has its own.
const PARSED_BYTES_MAX: usize = 32 << 20;
/// To search bytes for a word counts as parsing one in so many.
const SEARCHED_PER_PARSED: usize = 8;
/// Of one object. A ReplicaSet has one for each pod that it made in the last hour.
const EVENTS_MAX: usize = 4096;
/// So much of an object's name is surely in the names of its events.
const EVENT_NAME_BYTES: usize = 200;
/// What is deleted is gone by then, as a rule, if nothing keeps it.
pub(crate) const ENDS_WITHIN_SECONDS: i64 = 30;
/// Controllers and nodes try again each minute at the latest: a failure that was not repeated for much longer is over.
pub(crate) const REPEATED_WITHIN_SECONDS: i64 = 150;

/// One look.
pub(crate) struct ObjectCache<'a> {
    pub(crate) look: DiagnosisContext<'a>,
    searches: Cell<u32>,
    /// The bytes that were asked for, by namespace.
    parsed: RefCell<BTreeMap<String, usize>>,
    pub(crate) nodes: OnceCell<Vec<pod::NodeLabelsAndTaints>>,
}

/// Objects by the kind and the name of their controller; those without one are under two empty texts.
pub(crate) type OwnerIndex<'a> = BTreeMap<(String, String), Vec<ObjectSummary<'a>>>;

/// One look at a namespace.
pub(crate) struct NamespaceView<'a> {
    pub(crate) inquiry: &'a ObjectCache<'a>,
    pub(crate) name: &'a str,
    pods: OnceCell<OwnerIndex<'a>>,
    sets: OnceCell<OwnerIndex<'a>>,
    jobs: OnceCell<OwnerIndex<'a>>,
    pub(crate) slices: OnceCell<BTreeMap<&'a str, service::Slices<'a>>>,
    pub(crate) templates: OnceCell<Vec<service::Template>>,
    /// Why pods have no node, by what they ask for and what the scheduler has said.
    pub(crate) placements: RefCell<BTreeMap<String, Finding>>,
}

/// Something that was said of an object.
pub(crate) struct EventSummary {
    pub(crate) message: String,
    pub(crate) first: Option<Timestamp>,
    pub(crate) last: Option<Timestamp>,
}

impl<'a> ObjectCache<'a> {
    pub(crate) fn new(look: DiagnosisContext<'a>) -> Self {
        Self { look, searches: Cell::new(0), parsed: RefCell::default(), nodes: OnceCell::new() }
    }

    /// The namespace is empty for what is of the whole cluster.
    pub(crate) fn get(
        &self,
        resource: GroupResource,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        let key = ObjectKey::new(resource, namespace, name).storage_key();
        serde_json::from_slice(self.look.state.get(&key)?).ok()
    }

    pub(crate) fn stored(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> Vec<&'a [u8]> {
        self.look.state.under(&ObjectKey::prefix(resource, namespace), usize::MAX)
    }

    pub(crate) fn glances(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = ObjectSummary<'a>> + use<'a> {
        self.stored(resource, namespace).into_iter().filter_map(ObjectSummary::at)
    }

    /// One after the other, so that they are never all in memory.
    pub(crate) fn objects(
        &self,
        resource: &GroupResource,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Value> + use<'a> {
        self.stored(resource, namespace)
            .into_iter()
            .filter_map(|it| serde_json::from_slice(it).ok())
    }

    /// Whether something of a namespace was left unread. What is found there from then on may be false, and is not told.
    pub(crate) fn is_spent(&self, namespace: &str) -> bool {
        self.parsed.borrow().get(namespace).is_some_and(|it| *it > PARSED_BYTES_MAX)
    }

    /// Whether one more search may be made.
    pub(crate) fn may_search(&self) -> bool {
        self.searches.replace(self.searches.get().saturating_add(1)) < SEARCHES_MAX
    }

    /// Whether a time is known, and no more than so many seconds ago.
    pub(crate) fn is_within(&self, seconds: i64, time: Option<Timestamp>) -> bool {
        time.is_some_and(|time| {
            self.look.now.as_second().saturating_sub(time.as_second()) <= seconds
        })
    }

    /// Waiting for so many seconds from then on, and a warning later.
    pub(crate) fn patient(&self, seconds: i64, since: Option<Timestamp>) -> Severity {
        if self.is_within(seconds, since) { Severity::Waiting } else { Severity::Warning }
    }
}

impl<'a> NamespaceView<'a> {
    pub(crate) fn new(inquiry: &'a ObjectCache<'a>, name: &'a str) -> Self {
        let (pods, sets, jobs, slices, templates, placements) = Default::default();
        Self { inquiry, name, pods, sets, jobs, slices, templates, placements }
    }

    pub(crate) fn get(&self, resource: GroupResource, name: &str) -> Option<Value> {
        self.read(&ObjectKey::new(resource, self.name, name).storage_key())
    }

    /// The node of a pod, at the cost of the pod's namespace.
    pub(crate) fn node(&self, name: &str) -> Option<Value> {
        self.of_cluster(resources::NODES, name)
    }

    /// The same of a volume or a class.
    pub(crate) fn of_cluster(&self, resource: GroupResource, name: &str) -> Option<Value> {
        self.read(&ObjectKey::new(resource, "", name).storage_key())
    }

    /// The object with all its fields, unless the budget is spent.
    pub(crate) fn whole(&self, glance: &ObjectSummary<'_>) -> Option<Value> {
        self.affords(glance.size()).then(|| glance.whole())
    }

    fn read(&self, key: &str) -> Option<Value> {
        let bytes = self.inquiry.look.state.get(key).filter(|it| self.affords(it.len()))?;
        serde_json::from_slice(bytes).ok()
    }

    /// After the first no, never again.
    fn affords(&self, bytes: usize) -> bool {
        let mut all = self.inquiry.parsed.borrow_mut();
        let parsed = all.entry(self.name.to_owned()).or_default();
        *parsed = parsed.saturating_add(bytes);
        *parsed <= PARSED_BYTES_MAX
    }

    /// See [`ObjectCache::is_spent`].
    pub(crate) fn is_spent(&self) -> bool {
        self.inquiry.is_spent(self.name)
    }

    /// That the budget is spent.
    pub(crate) fn incomplete(&self) -> Trouble {
        let about = ObjectRef::new("Namespace", "", self.name);
        let finding = Finding::new(
            Reason::Incomplete,
            "it has more to read than one look may, so this answer is incomplete",
            "Ask for one pod or workload; mend or delete those that are very large",
        );
        let told = finding.told(&about, &format!("Not all of {about} was examined"));
        Trouble { namespace: self.name.to_owned(), ..told }
    }

    pub(crate) fn about(&self, kind: &str, name: &str) -> ObjectRef {
        ObjectRef::new(kind, self.name, name)
    }

    pub(crate) fn pods(&self) -> &OwnerIndex<'a> {
        self.pods.get_or_init(|| self.owned(&resources::PODS))
    }

    pub(crate) fn sets(&self) -> &OwnerIndex<'a> {
        self.sets.get_or_init(|| self.owned(&resources::REPLICA_SETS))
    }

    pub(crate) fn jobs(&self) -> &OwnerIndex<'a> {
        self.jobs.get_or_init(|| self.owned(&resources::JOBS))
    }

    fn owned(&self, resource: &GroupResource) -> OwnerIndex<'a> {
        let mut owned = OwnerIndex::new();
        for glance in self.inquiry.glances(resource, Some(self.name)) {
            let (kind, name) = glance.owner().unwrap_or_default();
            let owner = (kind.to_owned(), name.to_owned());
            owned.entry(owner).or_default().push(glance);
        }
        owned
    }

    /// The newest event of an object with this reason that `fits`. Their names begin with the object's, so none is searched for.
    pub(crate) fn said(
        &self,
        of: &Value,
        reason: &str,
        fits: impl Fn(&Value) -> bool,
    ) -> Option<EventSummary> {
        if self.is_spent() {
            return None;
        }
        let name = object::name(of);
        let begins = name.get(..EVENT_NAME_BYTES).map_or_else(|| format!("{name}."), str::to_owned);
        let prefix = ObjectKey::prefix(&resources::EVENTS, Some(self.name)) + &begins;
        let stored = self.inquiry.look.state.under(&prefix, EVENTS_MAX);
        let events =
            stored.into_iter().take_while(|it| self.affords(it.len() / SEARCHED_PER_PARSED));
        let events = events.filter(|it| mentions(it, reason) && self.affords(it.len()));
        let events = events.filter_map(|it| serde_json::from_slice::<Value>(it).ok());
        let is_meant = |it: &Value| {
            it["reason"] == reason && it["involvedObject"]["uid"] == object::uid(of) && fits(it)
        };
        let said = events.filter(is_meant).map(|it| EventSummary {
            message: text(&it, &["message"]).to_owned(),
            first: time_of(&it["firstTimestamp"]),
            last: time_of(&it["lastTimestamp"]),
        });
        said.max_by_key(|it| (it.last, it.first))
    }

    /// All that is wrong here. In a namespace that ends, nothing else is worth telling.
    pub(crate) fn all(&self) -> Vec<Trouble> {
        let namespace = self.inquiry.get(resources::NAMESPACES, "", self.name);
        if let Some(ending) = namespace.and_then(|it| self.ending(&it)) {
            return vec![ending];
        }
        let mut all = workload::all(self);
        all.extend(service::all(self));
        all.extend(pvc::all(self));
        all.extend(ingress::all(self));
        all.retain(Trouble::is_wrong);
        all.extend(self.is_spent().then(|| self.incomplete()));
        all
    }

    /// The namespace: the worst that is in it.
    pub(crate) fn itself(&self) -> Option<Trouble> {
        let namespace = self.inquiry.get(resources::NAMESPACES, "", self.name)?;
        let about = ObjectRef::new("Namespace", "", self.name);
        let told = self.ending(&namespace).unwrap_or_else(|| {
            match self.all().into_iter().min_by_key(Trouble::rank) {
                Some(worst) => worst.into_finding().told(&about, &format!("In {about}")),
                None => about.fine("has nothing wrong in it"),
            }
        });
        Some(Trouble { namespace: self.name.to_owned(), ..told })
    }

    fn ending(&self, namespace: &Value) -> Option<Trouble> {
        let since = Some(object::deletion_timestamp(namespace)?);
        let says = |kind| holds(namespace, kind).map(|it| quote(text(it, &["message"])));
        let own = list_at(namespace, &["spec", "finalizers"]).iter().filter_map(Value::as_str);
        let own: Vec<&str> =
            own.chain(object::finalizers(namespace)).filter(|it| *it != "kubernetes").collect();
        let finding =
            match (says("NamespaceFinalizersRemaining"), says("NamespaceContentRemaining")) {
                (Some(held), left) => {
                    let list = |it: &str| it.split_once(": ").map_or(it, |it| it.1).to_owned();
                    let left = left.map(|it| format!(" ({})", list(&it))).unwrap_or_default();
                    finalizers(&format!("{}{left}", list(&held)))
                }
                (None, None) if !own.is_empty() => finalizers(&own.join(", ")),
                (None, left) => {
                    let next =
                        format!("Wait; `kubectl get all -n {}` shows what is left", self.name);
                    Finding::new(
                        Reason::Ending,
                        left.unwrap_or_else(|| "it is emptied".to_owned()),
                        next,
                    )
                }
            };
        // Its pods may take their time to end.
        let severity = self.inquiry.patient(2 * ENDS_WITHIN_SECONDS, since);
        let about = ObjectRef::new("Namespace", "", self.name);
        let told =
            finding.with(severity).since(since).told(&about, &format!("{about} is not gone yet"));
        Some(Trouble { namespace: self.name.to_owned(), ..told })
    }
}

/// Those of an owner.
pub(crate) fn of<'o, 'a>(
    owned: &'o OwnerIndex<'a>,
    kind: &str,
    name: &str,
) -> &'o [ObjectSummary<'a>] {
    owned.get(&(kind.to_owned(), name.to_owned())).map_or(&[], Vec::as_slice)
}

/// That finalizers keep something.
pub(crate) fn finalizers(which: &str) -> Finding {
    Finding::new(
        Reason::FinalizerWaits,
        format!("it waits for the finalizer {}", quote(which)),
        "Start the controller that the finalizer is of; if that is gone for good, take the finalizer out with `kubectl edit`",
    )
}
