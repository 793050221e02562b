//! RBAC authorizer.
//!
//! ```text
//!   user, groups ──► ClusterRoleBindings and RoleBindings ──► roles ──► any matching rule allows
//! ```
//!
//! Each decision uses the store snapshot that the caller passes in. Parsed roles and bindings are cached until they
//! change ([`memory`]), so a request costs two binding lookups and no JSON parsing.
//!
//! `admission::rbac_escalation` prevents privilege escalation. The default roles in [`defaults`] apply even before a
//! leader has created them.

pub mod defaults;

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::{Arc, LazyLock};

use futures::FutureExt as _;
use podium_store::{
    EphemeralStore, Operation, Record, StoreHandle as _, Transaction, TransactionId, View,
};
use podium_types::k8s::api::rbac::v1::{RoleRef, Subject as Grantee};
use podium_types::kind::resources;
use podium_types::kinds::rbac::rule::{self, PolicyRule, ResourceAccess};
use podium_types::selector::FieldSelector;
use podium_types::{ObjectKey, canonical};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Attributes, Decision, Subject};
use crate::authentication::User;
use crate::authentication::service_account::account_name;
use crate::decode_cache::DecodeCache;

/// The RBAC authorizer. Its only state is caches.
#[derive(Debug, Default)]
pub struct RbacAuthorizer {
    bindings: DecodeCache<Bindings>,
    rules: DecodeCache<Vec<PolicyRule>>,
}

/// Index from subject to roles, for one namespace or the cluster scope.
#[derive(Debug, Default)]
struct Bindings(BTreeMap<BindingSubject, BTreeSet<RoleKey>>);

/// The subject of a binding.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BindingSubject {
    User(String),
    Group(String),
}

/// A role's name and store key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RoleKey {
    /// The role's kind in lower case, such as `clusterrole`.
    kind: &'static str,
    name: String,
    stored: String,
}

/// The fields of a Role or ClusterRole that authorization needs.
#[derive(Deserialize)]
struct StoredRole {
    #[serde(default)]
    rules: Option<Vec<PolicyRule>>,
}

/// The fields of a RoleBinding or ClusterRoleBinding that authorization needs.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredBinding {
    role_ref: RoleRef,
    #[serde(default)]
    subjects: Option<Vec<Grantee>>,
}

/// A store view that holds only the default roles. Used until the leader has created them in the real store.
static BOOTSTRAP_VIEW: LazyLock<View> = LazyLock::new(|| {
    let put = |(key, object): (ObjectKey, Value)| Operation::Put {
        key: key.storage_key().into(),
        value: canonical::encode(&object).into(),
    };
    let operations = defaults::objects().into_iter().map(put).collect();
    let store = EphemeralStore::default();
    let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
    // The in-memory store completes immediately.
    let _ = store.transact(transaction).now_or_never();
    store.local()
});

impl RbacAuthorizer {
    /// Authorizes a request. A denial lists any bound roles that do not exist.
    pub(crate) fn decide(&self, request: Attributes<'_>, state: &View) -> Decision {
        let Attributes { user, verb, subject, fields } = request;
        match subject {
            Subject::Path(path) => {
                self.evaluate(user, "", state, |rule| rule::allows_path(rule, verb, path))
            }
            Subject::Object { resource, subresource, namespace, name } => {
                // A field selector on the name makes this a request for that single object.
                let has_selector = name.is_empty() && matches!(verb, "list" | "watch");
                let fields = if has_selector { fields } else { "" };
                let selector = FieldSelector::parse(resource, fields).ok();
                let selected =
                    selector.as_ref().and_then(|selector| selector.exact("metadata.name"));
                let group = &*resource.names.group;
                let plural = &*resource.names.resource;
                let name = selected.unwrap_or(name);
                let access = ResourceAccess { verb, group, resource: plural, subresource, name };
                self.evaluate(user, namespace, state, |rule| rule::allows(rule, access))
            }
        }
    }

    /// Allows the request if any rule of the user's roles in the namespace satisfies `allows`.
    fn evaluate(
        &self,
        user: &User,
        namespace: &str,
        state: &View,
        allows: impl Fn(&PolicyRule) -> bool,
    ) -> Decision {
        let mut missing = Vec::new();
        let is_allowed = self.any_role(user, namespace, state, |role, rules| match rules {
            Some(rules) => rules.iter().any(&allows),
            None => {
                missing.push(describe_missing(role));
                false
            }
        });
        if is_allowed {
            return Decision::Allow;
        }
        Decision::Deny(match missing.as_slice() {
            [] => String::new(),
            [only] => format!("RBAC: {only}"),
            several => format!("RBAC: [{}]", several.join(", ")),
        })
    }

    /// Returns all of a user's rules in a namespace, and the bound roles that do not exist.
    #[must_use]
    pub fn rules_of(
        &self,
        user: &User,
        namespace: &str,
        state: &View,
    ) -> (Vec<PolicyRule>, Vec<String>) {
        let mut granted = Vec::new();
        let mut missing = Vec::new();
        self.any_role(user, namespace, state, |role, rules| {
            match rules {
                Some(rules) => granted.extend(rules.iter().cloned()),
                None => missing.push(describe_missing(role)),
            }
            false
        });
        (granted, missing)
    }

    /// Returns the rules of the role that a binding references, or `None` if it does not exist. An empty namespace
    /// means cluster scope.
    #[must_use]
    pub fn rules_for_role_ref(
        &self,
        role: &RoleRef,
        namespace: &str,
        state: &View,
    ) -> Option<Arc<Vec<PolicyRule>>> {
        self.rules_at(&RoleKey::new(role, namespace)?.stored, state)
    }

    /// Visits the user's cluster-wide roles, then those in the namespace, until `visit` returns true. Returns whether
    /// it did. A role that does not exist is visited without rules.
    fn any_role(
        &self,
        user: &User,
        namespace: &str,
        state: &View,
        mut visit: impl FnMut(&RoleKey, Option<&[PolicyRule]>) -> bool,
    ) -> bool {
        let bindings = ObjectKey::prefix(&resources::CLUSTER_ROLE_BINDINGS, Some(""));
        // Until the store has any ClusterRoleBinding, the default roles and bindings apply.
        let state = if state.range(&bindings).next().is_some() { state } else { &BOOTSTRAP_VIEW };
        let in_namespace = || ObjectKey::prefix(&resources::ROLE_BINDINGS, Some(namespace));
        let prefixes = [Some(bindings), (!namespace.is_empty()).then(in_namespace)];
        for prefix in prefixes.into_iter().flatten() {
            let bindings =
                self.bindings.get_or_parse(&prefix, || state.range(&prefix), Bindings::read);
            for role in bindings.list_roles(user) {
                let rules = self.rules_at(&role.stored, state);
                if visit(role, rules.as_ref().map(|rules| rules.as_slice())) {
                    return true;
                }
            }
        }
        false
    }

    fn rules_at(&self, role: &str, state: &View) -> Option<Arc<Vec<PolicyRule>>> {
        let record = state.get(role)?;
        Some(self.rules.get_or_parse(
            role,
            || iter::once(record),
            |records| {
                let role = records.first().and_then(|record| parse::<StoredRole>(record));
                role.and_then(|role| role.rules).unwrap_or_default()
            },
        ))
    }
}

impl Bindings {
    /// Indexes the roles of stored bindings by subject. Skips malformed bindings.
    fn read(records: &[Arc<Record>]) -> Self {
        let mut roles_by_subject = BTreeMap::<_, BTreeSet<_>>::new();
        for record in records {
            let Some(binding) = parse::<StoredBinding>(record) else { continue };
            let namespace = ObjectKey::parse(&record.key).map(|key| key.namespace);
            let namespace = namespace.unwrap_or_default();
            let Some(role) = RoleKey::new(&binding.role_ref, &namespace) else { continue };
            for subject in binding.subjects.iter().flatten() {
                if let Some(holder) = BindingSubject::new(subject, &namespace) {
                    roles_by_subject.entry(holder).or_default().insert(role.clone());
                }
            }
        }
        Self(roles_by_subject)
    }

    fn list_roles(&self, user: &User) -> impl Iterator<Item = &RoleKey> {
        let user_and_groups = iter::once(BindingSubject::User(user.name.clone()))
            .chain(user.groups.iter().cloned().map(BindingSubject::Group));
        user_and_groups.filter_map(|holder| self.0.get(&holder)).flatten()
    }
}

impl BindingSubject {
    fn new(subject: &Grantee, namespace: &str) -> Option<Self> {
        let name = subject.name.clone();
        match subject.kind.as_str() {
            "User" => Some(Self::User(name)),
            "Group" => Some(Self::Group(name)),
            "ServiceAccount" => {
                let explicit = subject.namespace.as_deref().filter(|explicit| !explicit.is_empty());
                let namespace = explicit.unwrap_or(namespace);
                (!namespace.is_empty()).then(|| Self::User(account_name(namespace, &name)))
            }
            _ => None,
        }
    }
}

impl RoleKey {
    fn new(role: &RoleRef, namespace: &str) -> Option<Self> {
        let (kind, resource, namespace) = match role.kind.as_str() {
            "ClusterRole" => ("clusterrole", resources::CLUSTER_ROLES, ""),
            "Role" if !namespace.is_empty() => ("role", resources::ROLES, namespace),
            _ => return None,
        };
        let stored = ObjectKey::new(resource, namespace, &role.name).storage_key();
        Some(Self { kind, name: role.name.clone(), stored })
    }
}

fn parse<T: DeserializeOwned>(record: &Record) -> Option<T> {
    // A malformed object grants nothing.
    serde_json::from_slice(&record.value).ok()
}

fn describe_missing(role: &RoleKey) -> String {
    format!("{}.rbac.authorization.k8s.io {:?} not found", role.kind, role.name)
}
