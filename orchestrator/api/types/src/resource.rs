//! API resource definitions (the counterpart of Kubernetes' REST strategies): a kind's [`ResourceDefinition`], and the
//! [`Resource`] for each served version.
//!
//! A definition holds all kind-specific behavior, so request handlers never match on kind names. The built-in
//! definitions are in [`crate::kinds`], one per file. A custom resource uses an ordinary definition built at run time.

use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::Value;

use crate::crd;
use crate::key::GroupResource;
use crate::kind::{Kind, Name};
use crate::names;
use crate::schema::MergeMarker;
use crate::selector::Field;
use crate::table::{self, Column};
use crate::validation::Report;

/// An API verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Creates an object (POST).
    Create,
    /// DELETE of one object.
    Delete,
    /// DELETE of a collection.
    DeleteCollection,
    /// GET of one object.
    Get,
    /// GET of a collection.
    List,
    /// Partially updates an object (PATCH).
    Patch,
    /// Replaces an object (PUT).
    Update,
    /// Streams changes (a long-running GET).
    Watch,
}

impl Verb {
    /// The verbs that most resources support.
    pub const ALL: &'static [Self] = &[
        Self::Create,
        Self::Delete,
        Self::DeleteCollection,
        Self::Get,
        Self::List,
        Self::Patch,
        Self::Update,
        Self::Watch,
    ];
    /// The verbs of a readable and writable subresource.
    pub const PART: &'static [Self] = &[Self::Get, Self::Patch, Self::Update];

    /// Returns the verb's name, as used in discovery and authorization.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Get => "get",
            Self::List => "list",
            Self::Patch => "patch",
            Self::Update => "update",
            Self::Watch => "watch",
        }
    }
}

/// The scope of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Namespaced,
    Cluster,
}

/// A subresource, such as status or scale.
#[derive(Debug, Clone)]
pub struct Subresource {
    /// The name in the URL path.
    pub name: &'static str,
    /// The kind of requests and responses, or `None` for the parent's kind.
    pub kind: Option<Arc<Kind>>,
    pub verbs: &'static [Verb],
    pub action: Action,
}

impl Subresource {
    /// The status subresource, which the system writes separately from the spec.
    #[must_use]
    pub fn status() -> Self {
        Self { name: "status", kind: None, verbs: Verb::PART, action: Action::Part }
    }

    /// The scale subresource.
    #[must_use]
    pub fn scale() -> Self {
        let kind = Some(Arc::new(Kind::built_in("autoscaling", "v1", "Scale")));
        Self { name: "scale", kind, verbs: Verb::PART, action: Action::Scale }
    }

    /// An HTTP proxy subresource. `action` selects the target.
    #[must_use]
    pub fn proxy(action: Action) -> Self {
        const VERBS: &[Verb] = &[Verb::Create, Verb::Delete, Verb::Get, Verb::Patch, Verb::Update];
        Self { name: "proxy", kind: None, verbs: VERBS, action }
    }
}

/// The operation that a subresource performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Reads and writes one part of the object: `status`, `finalize`.
    Part,
    /// Reads and writes the number of replicas.
    Scale,
    /// Binds a pod to a node.
    Bind,
    /// Evicts a pod, if the eviction is allowed.
    Evict,
    /// Issues a ServiceAccount token.
    IssueToken,
    /// Sends a container's log.
    Log,
    /// Runs a command in a container.
    Exec,
    /// Attaches to a container's process.
    Attach,
    /// Connects to ports of a pod.
    PortForward,
    /// Proxies a request to a pod.
    PodProxy,
    /// Proxies a request to a pod of a Service.
    ServiceProxy,
    /// Serves the node agent's (kubelet) API.
    NodeProxy,
    /// Sends a machine's log, starting from boot.
    MachineLog,
    /// Returns a machine's own health report.
    MachineReport,
    /// Sends a machine's audit log files.
    MachineAudit,
    /// Lists the packets recently dropped by a machine's packet filter.
    MachineDrops,
    /// Writes an OS image to a machine's inactive boot slot.
    MachineImage,
    /// Loads, lists or unpins container images on a machine.
    MachineContainerImages,
    /// Reads the machine config, applies a new one provisionally, or confirms the new one.
    MachineConfig,
    /// Wipes a machine's disk contents.
    MachineReset,
    /// Reboots a machine or powers it off.
    MachinePower,
    /// Lists a machine's disks, processes, sockets or the like.
    MachineInspect,
    /// Captures a machine's packets.
    MachineCapture,
    /// Issues a client certificate for a user's key.
    PersonCertificate,
}

/// The deletion strategy of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    /// Deleted immediately, unless there are finalizers.
    Immediate,
    /// Deleted immediately unless there are finalizers, and dependents are orphaned by default.
    Orphaning,
    /// A running pod is first terminated gracefully.
    Grace,
    /// A namespace is marked Terminating and emptied first.
    Namespace,
    /// A CustomResourceDefinition gets a finalizer that holds it until its custom resources are deleted.
    Definition,
}

/// Whether admission webhooks and policies see the writes of Podium's own components to a kind. They always see those
/// of users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemWrites {
    /// The components keep their own state in these objects, and must be able to while a webhook is down.
    Exempt,
    /// The objects hold only what users write.
    Admitted,
}

/// The kind of query that a virtual resource answers. Such resources are not stored. Most are reviews: the client
/// creates one and gets the result in its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewKind {
    /// The caller's identity.
    Identity,
    /// An authorization check for the caller.
    Access,
    /// An authorization check for another subject.
    AccessOf,
    /// The caller's permissions in a namespace.
    Rules,
    /// Authentication of a token on behalf of the server that received it.
    Token,
    /// The resource usage of a node or a pod, computed on read.
    Usage,
    /// Diagnoses, computed on read.
    Trouble,
    /// The health of the control plane, computed on read.
    Components,
}

impl ReviewKind {
    /// Returns true if clients get and list the resource, instead of creating a review.
    #[must_use]
    pub fn is_computed_on_read(self) -> bool {
        matches!(self, Self::Usage | Self::Trouble | Self::Components)
    }
}

/// Conversion between the storage version and another served version.
#[derive(Debug, Clone, Copy)]
pub struct Conversion {
    pub from_storage: fn(&Value) -> Value,
    pub to_storage: fn(&Value) -> Value,
}

/// One version in which objects are served.
#[derive(Debug, Clone)]
pub struct ServedVersion {
    pub kind: Arc<Kind>,
    /// The conversion to and from the storage version. `None` for the storage version itself.
    pub conversion: Option<Conversion>,
    /// The selectable fields, in addition to name and namespace.
    pub fields: Vec<Field>,
}

/// The names of a resource in URL paths and on command lines.
#[derive(Debug, Clone)]
pub struct Names {
    /// Group and plural name under which objects are stored.
    pub resource: GroupResource,
    pub singular: Name,
    /// Short names for kubectl.
    pub short: Vec<Name>,
    /// Categories, such as `all`.
    pub categories: Vec<Name>,
}

/// All kind-specific behavior of an API resource.
#[derive(Clone)]
pub struct ResourceDefinition {
    pub names: Names,
    pub scope: Scope,
    /// The served versions, with the storage version first.
    pub versions: Vec<ServedVersion>,
    pub verbs: &'static [Verb],
    pub subresources: Vec<Subresource>,
    pub deletion: Deletion,
    /// Every `podium.dev` kind must declare this. The API server has the rules for the other kinds.
    pub system_writes: Option<SystemWrites>,
    /// For a virtual resource, the kind of query that it answers. `None` if its objects are stored.
    pub review_kind: Option<ReviewKind>,
    /// Whether an update may leave out the resourceVersion.
    pub unconditional_update: bool,
    /// Whether a delete returns the object instead of a Status.
    pub returns_deleted: bool,
    /// Whether `metadata.generation` tracks changes to the desired state.
    pub has_generation: bool,
    /// The strategic merge patch strategies of the kind's types.
    pub merge_markers: &'static [MergeMarker],
    /// Defaulting, validation and table output.
    pub rules: Arc<dyn Rules>,
    /// Additional settings of a custom resource version.
    pub custom: Option<Arc<crd::Version>>,
}

impl ResourceDefinition {
    /// Defines a plain namespaced built-in resource with the single version v1.
    #[must_use]
    pub fn new(resource: GroupResource, kind: &'static str, rules: impl Rules + 'static) -> Self {
        let Name::Borrowed(group) = &resource.group else {
            unreachable!("the groups of built-in kinds are constants")
        };
        let kind = Kind::built_in(group, "v1", kind);
        Self::from_kind(resource, kind, rules)
    }

    /// Defines a plain namespaced resource from a kind with its own schema, such as a custom resource.
    #[must_use]
    pub fn from_kind(resource: GroupResource, kind: Kind, rules: impl Rules + 'static) -> Self {
        let kind = Arc::new(kind);
        let singular = kind.name.to_lowercase().into();
        Self {
            names: Names { resource, singular, short: Vec::new(), categories: Vec::new() },
            scope: Scope::Namespaced,
            versions: vec![ServedVersion { kind, conversion: None, fields: Vec::new() }],
            verbs: Verb::ALL,
            subresources: Vec::new(),
            deletion: Deletion::Immediate,
            system_writes: None,
            review_kind: None,
            unconditional_update: true,
            returns_deleted: false,
            has_generation: false,
            merge_markers: &[],
            rules: Arc::new(rules),
            custom: None,
        }
    }

    /// Defines a review resource, such as TokenReview, which supports only `create` and is not stored.
    #[must_use]
    pub fn review(resource: GroupResource, kind: &'static str, question: ReviewKind) -> Self {
        Self {
            scope: Scope::Cluster,
            verbs: &[Verb::Create],
            review_kind: Some(question),
            ..Self::new(resource, kind, DefaultRules)
        }
    }

    /// Defines a metrics resource that is computed on read.
    #[must_use]
    pub fn metrics(
        resource: GroupResource,
        kind: &'static str,
        rules: impl Rules + 'static,
    ) -> Self {
        Self {
            verbs: &[Verb::Get, Verb::List],
            review_kind: Some(ReviewKind::Usage),
            ..Self::from_kind(resource, Kind::built_in("metrics.k8s.io", "v1beta1", kind), rules)
        }
    }

    /// Sets the short names.
    #[must_use]
    pub fn short(mut self, names: &[&'static str]) -> Self {
        self.names.short = names.iter().map(|name| Name::Borrowed(*name)).collect();
        self
    }

    /// Includes the resource in `kubectl get all`.
    #[must_use]
    pub fn with_all_category(mut self) -> Self {
        self.names.categories = vec![Name::Borrowed("all")];
        self
    }

    /// Sets the fields that field selectors support.
    #[must_use]
    pub fn selectable(mut self, fields: Vec<Field>) -> Self {
        self.versions[0].fields = fields;
        self
    }

    /// Whether the resource has a status subresource.
    #[must_use]
    pub fn has_status(&self) -> bool {
        self.subresources.iter().any(|part| part.name == "status")
    }
}

impl fmt::Debug for ResourceDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.names.resource)
    }
}

/// Kind-specific defaulting, update strategy, validation and table output. All objects are in the storage version. The
/// default methods suit a plain data object.
pub trait Rules: Send + Sync {
    /// Applies defaults, as Kubernetes does during decoding. Idempotent.
    fn set_defaults(&self, object: &mut Value) {
        let _ = object;
    }

    /// Prepares a new object by resetting its status to the initial one.
    fn prepare_create(&self, object: &mut Value) {
        let _ = object;
    }

    /// Preserves server-managed fields in an update. The status is already preserved.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        let _ = (new, old);
    }

    /// Preserves the fields that a subresource update must not change. For `status`, everything outside the status is
    /// already preserved.
    fn prepare_subresource(&self, part: &str, new: &mut Value, old: &Value) {
        let _ = (part, new, old);
    }

    /// The metadata fields that a status update may change.
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &["annotations"]
    }

    /// Whether an update changes the desired state.
    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        new.get("spec") != old.get("spec")
    }

    /// Validates an object name and returns the errors.
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_subdomain(name)
    }

    /// Validates an object. `old` is the stored object in an update. Metadata is already validated.
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let _ = (report, object, old);
    }

    /// Applies additional validation to a request that was made in a version other than the storage version.
    fn validate_converted(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let _ = (report, object, old);
    }

    /// Validates an object's status.
    fn validate_status(&self, report: &mut Report, object: &Value) {
        let _ = (report, object);
    }

    /// Validates a subresource update against the stored object `old`.
    fn validate_subresource(&self, report: &mut Report, part: &str, object: &Value, old: &Value) {
        let _ = (report, part, object, old);
    }

    /// The table columns. The first is the name, except for Events.
    fn columns(&self) -> Vec<Column> {
        vec![table::NAME, table::AGE]
    }

    /// The cells of an object's row, one for each column.
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![table::name(object), table::age_cell(object, now)]
    }
}

/// The rules for a kind that needs no defaulting or validation of its own.
#[derive(Debug, Clone, Copy)]
pub struct DefaultRules;

impl Rules for DefaultRules {}

/// A kind as it is served in one version.
#[derive(Clone)]
pub struct Resource {
    pub definition: Arc<ResourceDefinition>,
    /// The group, version and kind of the served objects.
    pub kind: Arc<Kind>,
    /// The group and plural name in URL paths.
    pub names: GroupResource,
    form: usize,
}

impl Resource {
    /// All versions of a kind, with the storage version first.
    #[must_use]
    pub fn all_of(definition: &Arc<ResourceDefinition>) -> Vec<Arc<Self>> {
        let served = |(form, version): (usize, &ServedVersion)| {
            let resource = definition.names.resource.resource.clone();
            let names = GroupResource { group: version.kind.group.clone(), resource };
            let definition = Arc::clone(definition);
            let kind = Arc::clone(&version.kind);
            Arc::new(Self { definition, kind, names, form })
        };
        definition.versions.iter().enumerate().map(served).collect()
    }

    /// The group and resource under which objects are stored.
    #[must_use]
    pub fn storage_resource(&self) -> &GroupResource {
        &self.definition.names.resource
    }

    /// Whether this is the storage version.
    #[must_use]
    pub fn is_stored_form(&self) -> bool {
        self.form == 0 && self.definition.custom.as_ref().is_none_or(|version| version.stored)
    }

    /// The conversion to and from the storage version, if they differ.
    #[must_use]
    pub fn conversion(&self) -> Option<Conversion> {
        self.definition.versions.get(self.form)?.conversion
    }

    /// The selectable fields, in addition to name and namespace.
    #[must_use]
    pub fn fields(&self) -> &[Field] {
        self.definition.versions.get(self.form).map_or(&[], |form| &form.fields)
    }

    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        &*self.definition.rules
    }

    #[must_use]
    pub fn namespaced(&self) -> bool {
        self.definition.scope == Scope::Namespaced
    }

    /// Whether the resource supports a verb.
    #[must_use]
    pub fn has(&self, verb: Verb) -> bool {
        self.definition.verbs.contains(&verb)
    }

    /// A subresource by its name.
    #[must_use]
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.definition.subresources.iter().find(|part| part.name == name)
    }

    /// The table cells of an object in this version, one per column.
    #[must_use]
    pub fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match self.conversion() {
            Some(conversion) => self.rules().cells(&(conversion.to_storage)(object), now),
            None => self.rules().cells(object, now),
        }
    }
}

impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        self.names == other.names && self.kind == other.kind
    }
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.names, self.kind.api_version())
    }
}

/// For tests: the built-in resource whose objects have this kind, as `Pod` or `events.k8s.io/Event`.
#[cfg(test)]
pub(crate) fn of(name: &str) -> &'static Resource {
    let (group, name) =
        name.split_once('/').map_or((None, name), |(group, name)| (Some(group), name));
    let is = |resource: &&std::sync::Arc<Resource>| {
        resource.kind.name == name && group.is_none_or(|group| resource.kind.group == group)
    };
    crate::kinds::served().iter().find(is).expect("a kind that is stored")
}

impl Names {
    /// Whether kubectl would read `argument` as this resource: a plural, singular or short name in any case, optionally
    /// with the group.
    #[must_use]
    pub fn matches(&self, argument: &str) -> bool {
        let (name, group) = argument.split_once('.').unwrap_or((argument, &self.resource.group));
        let mut names = [&self.resource.resource, &self.singular].into_iter().chain(&self.short);
        self.resource.group.eq_ignore_ascii_case(group)
            && names.any(|candidate| candidate.eq_ignore_ascii_case(name))
    }
}
