//! Selects the objects of a restore.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::{ObjectKey, kinds, object, ownership, trash};
use podium_views::{Reference, decode_lossy};
use serde_json::Value;

use crate::volumes::read_volume_name;
use crate::{Objects, RestoreError, helm, route_policies, workload};

/// The saved objects of one restore.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub objects: Objects,
    /// The objects that the user named. They are restored even if their owners are gone.
    pub requested: BTreeSet<ObjectKey>,
    /// The objects that are included only because others need them.
    pub dependencies: BTreeSet<ObjectKey>,
    /// When the objects were deleted or backed up.
    pub saved_at: Option<Timestamp>,
    /// The objects in the cluster that must go, because the source does not have them.
    pub obsolete: Objects,
    /// The claims that were not asked for, each with a selected one that shares a pod with it.
    pub companions: BTreeMap<ObjectKey, ObjectKey>,
    /// The claims whose data is lost and in no backup. With `empty_volumes`, they are replaced with empty ones.
    pub given_up: BTreeSet<ObjectKey>,
    /// The claims with several volumes in the trash, each with the flags that choose one.
    pub ambiguous: BTreeMap<ObjectKey, Vec<String>>,
}

/// `KIND/NAME`, as in kubectl.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    kind: String,
    name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected KIND/NAME, such as namespace/shop")]
pub struct InvalidSelector;

impl FromStr for Selector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts =
            text.split_once('/').filter(|(kind, name)| !kind.is_empty() && !name.is_empty());
        let (kind, name) = parts.ok_or(InvalidSelector)?;
        Ok(Self { kind: kind.to_ascii_lowercase(), name: name.to_owned() })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.kind, self.name)
    }
}

impl Selector {
    /// Whether a key has this kind and name. A custom kind is known only by its plural, because its CRD may be gone.
    #[must_use]
    pub fn matches(&self, key: &ObjectKey) -> bool {
        let (kind, group) = self.kind.split_once('.').unwrap_or((&self.kind, &key.resource.group));
        if key.name != self.name || key.resource.group != group {
            return false;
        }
        if let Some(built_in) = kinds::stored(&key.resource) {
            return built_in.definition.names.matches(kind);
        }
        let plural = &*key.resource.resource;
        matches!(plural.strip_prefix(kind), Some("" | "s" | "es"))
            || kind.strip_suffix('y').is_some_and(|stem| plural.strip_prefix(stem) == Some("ies"))
    }
}

/// Finds the one key that a selector names. `place` says where the keys are, for the error.
pub fn find_key<'a>(
    keys: impl Iterator<Item = &'a ObjectKey>,
    selector: &Selector,
    namespace: Option<&str>,
    place: &'static str,
) -> Result<ObjectKey, RestoreError> {
    let mut matches = keys.filter(|key| {
        selector.matches(key)
            && (key.namespace.is_empty() || namespace.is_none_or(|name| key.namespace == name))
    });
    let first = matches
        .next()
        .ok_or_else(|| RestoreError::NotFound { selector: selector.to_string(), place })?;
    match matches.find(|other| *other != first) {
        Some(second) => Err(RestoreError::AmbiguousName {
            selector: selector.to_string(),
            first: first.to_string(),
            second: second.to_string(),
        }),
        None => Ok(first.clone()),
    }
}

/// Formats a key as the `KIND/NAME` that selects it.
#[must_use]
pub fn format_key(key: &ObjectKey) -> String {
    let kind = kinds::stored(&key.resource).map_or_else(
        || key.resource.to_string(),
        |resource| resource.kind.name.to_ascii_lowercase(),
    );
    format!("{kind}/{}", key.name)
}

/// Returns the named objects with everything that their deletion would take along, and with what those need.
#[must_use]
pub fn select(saved: &Objects, named: &[ObjectKey]) -> Selection {
    let mut selection = Selection::default();
    selection.add(saved, named);
    let uids: BTreeSet<String> =
        selection.objects.values().map(|object| object::uid(object).to_owned()).collect();
    // An operator may leave its claims without an owner, so that they outlast its object.
    for (claim, workload) in ownership::map_claims(saved) {
        if ownership::is_custom(&workload)
            && uids.contains(workload.uid)
            && !selection.objects.contains_key(&claim)
        {
            selection.add_dependency(saved, &claim);
        }
    }
    for key in selection.list_route_policies(saved.keys()) {
        selection.add_route_policy(saved, &key);
    }
    for key in selection.list_needs(saved.keys()) {
        selection.add_dependency(saved, &key);
    }
    selection
}

impl Selection {
    /// Makes the data of the selected workloads part of the request, and adds the [companions](Self::companions) of the
    /// selected claims. A pod must not start on volumes from different times. `has_data` says whether the backup has
    /// the volume of a claim.
    pub fn include_volumes(
        &mut self,
        saved: &Objects,
        skip: &[Selector],
        has_data: impl Fn(&ObjectKey) -> bool,
    ) {
        let is_claim = |key: &ObjectKey| key.resource == resources::PERSISTENT_VOLUME_CLAIMS;
        let is_skipped = |key: &ObjectKey| skip.iter().any(|selector| selector.matches(key));
        self.dependencies.retain(|key| !is_claim(key));
        let claims: Vec<ObjectKey> =
            self.objects.keys().filter(|key| is_claim(key) && has_data(key)).cloned().collect();
        for claim in claims {
            for other in workload::list_companions(saved, &claim) {
                let is_needed = has_data(&other) && (!is_skipped(&claim) || is_skipped(&other));
                if is_needed && !self.objects.contains_key(&other) {
                    self.insert(saved, &other);
                    self.companions.insert(other, claim.clone());
                }
            }
        }
    }

    /// Adds a claim that is [given up](Self::given_up), without its PersistentVolume.
    pub fn give_up(&mut self, key: &ObjectKey, claim: Value) {
        self.objects.insert(key.clone(), claim);
        self.requested.insert(key.clone());
        self.given_up.insert(key.clone());
    }

    /// Whether a copy of the named object under a new name includes this claim.
    #[must_use]
    pub fn is_in_copy(&self, claim: &ObjectKey) -> bool {
        self.requested.iter().any(|named| {
            [claim, &ObjectKey::of_namespace(&claim.namespace)].contains(&named)
                || workload::split_claim_name(&self.objects[named], claim).is_some()
        })
    }

    /// Makes those of the cluster's Secrets [obsolete](Self::obsolete) that record later revisions of the Helm releases in
    /// a selected namespace. Helm would take them for the deployed ones.
    pub fn retire_later_revisions(&mut self, live: Vec<Value>) {
        for record in live {
            let key = object::key_of(resources::SECRETS, &record);
            let saved =
                self.objects.values().filter_map(|saved| helm::compare_revisions(saved, &record));
            let is_later = saved.max().is_some_and(Ordering::is_lt);
            if is_later && self.requested.contains(&ObjectKey::of_namespace(&key.namespace)) {
                self.obsolete.insert(key, record);
            }
        }
    }

    /// Adds the named objects with everything that their deletion would take along. An earlier object with the same key
    /// stays.
    pub(crate) fn add(&mut self, saved: &Objects, named: &[ObjectKey]) {
        self.requested.extend(named.iter().cloned());
        let mut keys: BTreeSet<&ObjectKey> = named.iter().collect();
        let mut uids = BTreeSet::new();
        // Repeat until no more dependents are found.
        loop {
            let count = uids.len();
            for (key, object) in saved {
                let is_taken_along = keys.contains(key)
                    || keys.contains(&ObjectKey::of_namespace(&key.namespace))
                    || keys.contains(&definition_key(key))
                    || object::owner_references(object).any(|owner| uids.contains(owner.uid));
                let is_worth_restoring = || {
                    trash::is_restorable(&key.resource, object)
                        || trash::is_history(&key.resource, object)
                };
                if is_taken_along && is_worth_restoring() && uids.insert(object::uid(object)) {
                    keys.insert(key);
                    self.insert(saved, key);
                }
            }
            if uids.len() == count {
                return;
            }
        }
    }

    /// Lists the unselected policies among `available` that may protect a selected route, Gateway or Ingress.
    pub(crate) fn list_route_policies<'a>(
        &self,
        available: impl Iterator<Item = &'a ObjectKey>,
    ) -> BTreeSet<ObjectKey> {
        let targets = self.objects.keys().filter(|key| route_policies::is_target(&key.resource));
        let namespaces: BTreeSet<&String> = targets.map(|key| &key.namespace).collect();
        let may_protect = |key: &&ObjectKey| {
            namespaces.contains(&key.namespace)
                && route_policies::is_policy(&key.resource)
                && !self.objects.contains_key(key)
        };
        available.filter(may_protect).cloned().collect()
    }

    /// Adds a saved policy as a dependency, if it protects a selected object.
    pub(crate) fn add_route_policy(&mut self, saved: &Objects, key: &ObjectKey) {
        let Some(policy) = saved.get(key) else { return };
        let mut targets =
            self.objects.iter().filter(|(key, _)| route_policies::is_target(&key.resource));
        if targets.any(|(_, target)| route_policies::protects(key, policy, target)) {
            self.add_dependency(saved, key);
        }
    }

    /// Lists the unselected objects among `available` that the selected ones need, and the NetworkPolicies that may
    /// apply to them.
    pub(crate) fn list_needs<'a>(
        &self,
        available: impl Iterator<Item = &'a ObjectKey>,
    ) -> BTreeSet<ObjectKey> {
        let mut needed = BTreeSet::new();
        for (key, object) in
            self.objects.iter().filter(|(key, object)| !trash::is_history(&key.resource, object))
        {
            needed.extend([ObjectKey::of_namespace(&key.namespace), definition_key(key)]);
            needed.extend(workload::list_inputs(object));
            needed.extend(workload::find_account(object));
            needed.extend(route_policies::list_secrets(key, object));
        }
        let sets: Vec<&Value> =
            self.objects.values().filter(|object| object["kind"] == "StatefulSet").collect();
        let with_pods: BTreeSet<&str> = self
            .objects
            .values()
            .filter(|object| workload::locate_template(object).is_some())
            .map(object::namespace)
            .collect();
        let may_isolate = |key: &ObjectKey| {
            key.resource == resources::NETWORK_POLICIES
                && with_pods.contains(key.namespace.as_str())
        };
        let unselected = available.filter(|key| !self.objects.contains_key(key));
        unselected
            .filter(|key| {
                needed.contains(key)
                    || may_isolate(key)
                    || sets.iter().any(|set| workload::uses(set, key))
            })
            .cloned()
            .collect()
    }

    /// Adds a saved object as a dependency, unless it is a NetworkPolicy that applies to none of the selected
    /// workloads.
    pub(crate) fn add_dependency(&mut self, saved: &Objects, key: &ObjectKey) {
        let applies = |policy: &Value| {
            key.resource != resources::NETWORK_POLICIES
                || self.objects.values().any(|object| workload::is_isolated_by(object, policy))
        };
        if saved
            .get(key)
            .is_some_and(|object| trash::is_restorable(&key.resource, object) && applies(object))
        {
            self.insert(saved, key);
            self.dependencies.insert(key.clone());
        }
    }

    /// A claim comes with its PersistentVolume.
    fn insert(&mut self, saved: &Objects, key: &ObjectKey) {
        if !self.objects.contains_key(key)
            && let Some(object) = saved.get(key)
        {
            self.objects.insert(key.clone(), object.clone());
            if let Some((key, volume)) =
                volume_key(key, object).and_then(|key| saved.get_key_value(&key))
            {
                self.objects.insert(key.clone(), volume.clone());
            }
        }
    }
}

fn definition_key(key: &ObjectKey) -> ObjectKey {
    ObjectKey::new(resources::CUSTOM_RESOURCE_DEFINITIONS, "", key.resource.to_string())
}

/// Returns the key of the PersistentVolume that a claim names.
pub(crate) fn volume_key(key: &ObjectKey, claim: &Value) -> Option<ObjectKey> {
    if key.resource != resources::PERSISTENT_VOLUME_CLAIMS {
        return None;
    }
    Some(ObjectKey::new(resources::PERSISTENT_VOLUMES, "", read_volume_name(claim)?))
}

/// Returns the key of the role that a binding refers to.
#[must_use]
pub fn find_role(binding: &Value) -> ObjectKey {
    let Reference { kind, name, .. } = decode_lossy(&binding["roleRef"]);
    if kind == "Role" {
        ObjectKey::new(resources::ROLES, object::namespace(binding), name)
    } else {
        ObjectKey::new(resources::CLUSTER_ROLES, "", name)
    }
}

/// Whether a role is one of Kubernetes' own, which has the same purpose in every cluster.
#[must_use]
pub fn is_default_role(role: &Value) -> bool {
    object::label(role, "kubernetes.io/bootstrapping") == Some("rbac-defaults")
}
