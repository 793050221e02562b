//! What a kind of objects with a path is: its [`ResourceDefinition`], and the [`Resource`]s in which it is served.
//!
//! A definition holds everything that is particular to a kind; what handles requests reads it and matches on no name. The
//! built-in ones are in [`crate::kinds`], a file for each. A custom kind is a definition like any other, made while the
//! program runs.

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

/// What can be asked of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// POST.
    Create,
    /// DELETE of one.
    Delete,
    /// DELETE of all.
    DeleteCollection,
    /// GET of one.
    Get,
    /// GET of all.
    List,
    /// PATCH.
    Patch,
    /// PUT.
    Update,
    /// GET that goes on.
    Watch,
}

impl Verb {
    /// What most resources have.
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
    /// What parts of objects have that are read and written.
    pub const PART: &'static [Self] = &[Self::Get, Self::Patch, Self::Update];

    /// As discovery and the authorizer spell it.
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

/// Where objects are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// In a namespace.
    Namespaced,
    /// In the cluster.
    Cluster,
}

/// What stands below an object's path.
#[derive(Debug, Clone)]
pub struct Subresource {
    /// As in the path.
    pub name: &'static str,
    /// What bodies and answers are; `None`: the object itself.
    pub kind: Option<Arc<Kind>>,
    /// What can be asked.
    pub verbs: &'static [Verb],
    /// What it does.
    pub action: Action,
}

impl Subresource {
    /// The status, which the system writes apart from what users ask for.
    #[must_use]
    pub fn status() -> Self {
        Self { name: "status", kind: None, verbs: Verb::PART, action: Action::Part }
    }

    /// The number of replicas.
    #[must_use]
    pub fn scale() -> Self {
        let kind = Some(Arc::new(Kind::built_in("autoscaling", "v1", "Scale")));
        Self { name: "scale", kind, verbs: Verb::PART, action: Action::Scale }
    }

    /// What HTTP requests are passed on to; `action` says who that is.
    #[must_use]
    pub fn proxy(action: Action) -> Self {
        const VERBS: &[Verb] = &[Verb::Create, Verb::Delete, Verb::Get, Verb::Patch, Verb::Update];
        Self { name: "proxy", kind: None, verbs: VERBS, action }
    }
}

/// What a subresource does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Reads and writes one part of the object: `status`, `finalize`.
    Part,
    /// Reads and writes the number of replicas.
    Scale,
    /// Puts a pod on a node.
    Bind,
    /// Deletes a pod if nothing is against it.
    Evict,
    /// Gives a token of a ServiceAccount.
    IssueToken,
    /// Sends a container's log.
    Log,
    /// Runs a program in a container.
    Exec,
    /// Joins a container's program.
    Attach,
    /// Connects to ports of a pod.
    PortForward,
    /// Passes a request on to a pod.
    PodProxy,
    /// Passes a request on to a pod of a Service.
    ServiceProxy,
    /// Answers a request as the agent of a node does.
    NodeProxy,
    /// Sends what a machine said while it booted, and since.
    MachineLog,
    /// Tells how a machine is, in its own words.
    MachineReport,
    /// Sends the files of the audit log that a machine has.
    MachineAudit,
    /// Tells which packets a machine's filter has dropped lately.
    MachineDrops,
    /// Puts an image of the operating system into a machine's other slot.
    MachineImage,
    /// Puts images of containers on a machine, says which are there, or lets one go.
    MachineContainerImages,
    /// Tells a machine's config, has it try another, or keep that.
    MachineConfig,
    /// Has a machine forget what is on its disk.
    MachineReset,
    /// Gives a person a certificate for a key.
    PersonCertificate,
}

/// How deletions go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    /// At once, unless there are finalizers.
    Immediate,
    /// The same, and what it owns stays unless the request says otherwise.
    Orphaning,
    /// A pod that runs gets time to end.
    Grace,
    /// A namespace is emptied first, and says so in its phase.
    Namespace,
    /// A CustomResourceDefinition gets a finalizer, which keeps it until its objects have gone.
    Definition,
}

/// What somebody wants to know by an object that is not stored. Most are made, and answered in their status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewKind {
    /// Who they are.
    Identity,
    /// Whether they may do something.
    Access,
    /// Whether somebody else may.
    AccessOf,
    /// What they may do in a namespace.
    Rules,
    /// Whose a token is: the question of those who were shown it.
    Token,
    /// What a node or a pod uses: asked by reading.
    Usage,
    /// What is wrong: asked by reading.
    Trouble,
}

/// The way between the stored form and another.
#[derive(Debug, Clone, Copy)]
pub struct Conversion {
    /// From the stored form to this one.
    pub from_storage: fn(&Value) -> Value,
    /// From this form to the stored one.
    pub to_storage: fn(&Value) -> Value,
}

/// One version in which objects are served.
#[derive(Debug, Clone)]
pub struct ServedVersion {
    /// What objects of this form are.
    pub kind: Arc<Kind>,
    /// `None` for the stored form.
    pub conversion: Option<Conversion>,
    /// By what objects can be selected, beside name and namespace.
    pub fields: Vec<Field>,
}

/// What objects are called in paths and on command lines.
#[derive(Debug, Clone)]
pub struct Names {
    /// Group and plural name under which objects are stored.
    pub resource: GroupResource,
    /// For one.
    pub singular: Name,
    /// For people in a hurry.
    pub short: Vec<Name>,
    /// `all`.
    pub categories: Vec<Name>,
}

/// Everything that is particular to a kind of objects that have a path.
#[derive(Clone)]
pub struct ResourceDefinition {
    /// What they are called.
    pub names: Names,
    /// Where they are.
    pub scope: Scope,
    /// In which versions they are served, the stored one first.
    pub forms: Vec<ServedVersion>,
    /// What can be asked of them.
    pub verbs: &'static [Verb],
    /// What stands below them.
    pub subresources: Vec<Subresource>,
    /// How deletions go.
    pub deletion: Deletion,
    /// What its objects ask; `None`: they are stored.
    pub question: Option<ReviewKind>,
    /// Whether an update may leave out the resourceVersion.
    pub unconditional_update: bool,
    /// Whether a deletion is answered with the object instead of a Status.
    pub returns_deleted: bool,
    /// Whether `metadata.generation` counts the changes that somebody has to act upon.
    pub counts_generations: bool,
    /// How strategic merge patches treat lists of its types.
    pub merge_marks: &'static [MergeMarker],
    /// What its values mean.
    pub rules: Arc<dyn Rules>,
    /// What more there is to say of a version of a custom kind.
    pub custom: Option<Arc<crd::Version>>,
}

impl ResourceDefinition {
    /// Namespaced objects that are only data, in the one version v1.
    #[must_use]
    pub fn new(resource: GroupResource, kind: &'static str, rules: impl Rules + 'static) -> Self {
        let Name::Borrowed(group) = &resource.group else {
            unreachable!("the groups of built-in kinds are constants")
        };
        let kind = Kind::built_in(group, "v1", kind);
        Self::of(resource, kind, rules)
    }

    /// The same of a kind with a schema of its own, as custom ones have it.
    #[must_use]
    pub fn of(resource: GroupResource, kind: Kind, rules: impl Rules + 'static) -> Self {
        let kind = Arc::new(kind);
        let singular = kind.name.to_lowercase().into();
        Self {
            names: Names { resource, singular, short: Vec::new(), categories: Vec::new() },
            scope: Scope::Namespaced,
            forms: vec![ServedVersion { kind, conversion: None, fields: Vec::new() }],
            verbs: Verb::ALL,
            subresources: Vec::new(),
            deletion: Deletion::Immediate,
            question: None,
            unconditional_update: true,
            returns_deleted: false,
            counts_generations: false,
            merge_marks: &[],
            rules: Arc::new(rules),
            custom: None,
        }
    }

    /// Objects that ask something, and can only be made.
    #[must_use]
    pub fn question(resource: GroupResource, kind: &'static str, question: ReviewKind) -> Self {
        Self {
            scope: Scope::Cluster,
            verbs: &[Verb::Create],
            question: Some(question),
            ..Self::new(resource, kind, DefaultRules)
        }
    }

    /// Objects that are measured when somebody reads them.
    #[must_use]
    pub fn measured(
        resource: GroupResource,
        kind: &'static str,
        rules: impl Rules + 'static,
    ) -> Self {
        Self {
            verbs: &[Verb::Get, Verb::List],
            question: Some(ReviewKind::Usage),
            ..Self::of(resource, Kind::built_in("metrics.k8s.io", "v1beta1", kind), rules)
        }
    }

    /// The same with short names.
    #[must_use]
    pub fn short(mut self, names: &[&'static str]) -> Self {
        self.names.short = names.iter().map(|name| Name::Borrowed(*name)).collect();
        self
    }

    /// The same, shown by `kubectl get all`.
    #[must_use]
    pub fn in_all(mut self) -> Self {
        self.names.categories = vec![Name::Borrowed("all")];
        self
    }

    /// The same with fields that objects can be selected by.
    #[must_use]
    pub fn selectable(mut self, fields: Vec<Field>) -> Self {
        self.forms[0].fields = fields;
        self
    }

    /// Whether objects have a status, written apart.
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

/// What the values of a kind mean. All objects are in their stored form. What is not said here is right for an object that
/// is only data.
pub trait Rules: Send + Sync {
    /// Sets what fields hold when nobody says, as Kubernetes does while it decodes an object. Idempotent.
    fn set_defaults(&self, object: &mut Value) {
        let _ = object;
    }

    /// Brings a new object into its first state: no status but the initial one.
    fn prepare_create(&self, object: &mut Value) {
        let _ = object;
    }

    /// Keeps in a changed object what only the server changes. (The status is kept already.)
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        let _ = (new, old);
    }

    /// Keeps in an object of which a part was written what that part does not say. Of `status`, all but the status is kept already.
    fn prepare_part(&self, part: &str, new: &mut Value, old: &Value) {
        let _ = (part, new, old);
    }

    /// The fields of the metadata that are written with the status, beside annotations.
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &[]
    }

    /// Whether a change is one that somebody has to act upon.
    fn needs_action(&self, new: &Value, old: &Value) -> bool {
        new.get("spec") != old.get("spec")
    }

    /// The reasons why a text cannot be the name of an object.
    fn name_reasons(&self, name: &str) -> Vec<String> {
        names::dns_subdomain(name)
    }

    /// Reports what speaks against an object, in the place of `old` if there is one. Metadata is checked already.
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let _ = (report, object, old);
    }

    /// Reports what speaks against the status of an object. Statuses are written by the system, which is trusted with most.
    fn validate_status(&self, report: &mut Report, object: &Value) {
        let _ = (report, object);
    }

    /// Reports what speaks against an object of which a part was written, in the place of `old`.
    fn validate_part(&self, report: &mut Report, part: &str, object: &Value, old: &Value) {
        let _ = (report, part, object, old);
    }

    /// The columns of its table; the first names the object, except for events.
    fn columns(&self) -> Vec<Column> {
        vec![table::NAME, table::AGE]
    }

    /// The cells of an object's row, one for each column.
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![table::name(object), table::since_creation(object, now)]
    }
}

/// Rules of a kind that is only data.
#[derive(Debug, Clone, Copy)]
pub struct DefaultRules;

impl Rules for DefaultRules {}

/// A kind as it is served in one version.
#[derive(Clone)]
pub struct Resource {
    /// What it is.
    pub definition: Arc<ResourceDefinition>,
    /// What its objects say that they are.
    pub kind: Arc<Kind>,
    /// Group and plural name in its paths.
    pub names: GroupResource,
    form: usize,
}

impl Resource {
    /// All versions of a kind, the stored one first.
    #[must_use]
    pub fn all_of(definition: &Arc<ResourceDefinition>) -> Vec<Arc<Self>> {
        let served = |(form, it): (usize, &ServedVersion)| {
            let resource = definition.names.resource.resource.clone();
            let names = GroupResource { group: it.kind.group.clone(), resource };
            let (definition, kind) = (Arc::clone(definition), Arc::clone(&it.kind));
            Arc::new(Self { definition, kind, names, form })
        };
        definition.forms.iter().enumerate().map(served).collect()
    }

    /// Under which names its objects are stored.
    #[must_use]
    pub fn stored_as(&self) -> &GroupResource {
        &self.definition.names.resource
    }

    /// Whether this is the form in which its objects are stored.
    #[must_use]
    pub fn is_stored_form(&self) -> bool {
        self.form == 0 && self.definition.custom.as_ref().is_none_or(|version| version.stored)
    }

    /// How to get from the stored form to this one, if they differ.
    #[must_use]
    pub fn conversion(&self) -> Option<Conversion> {
        self.definition.forms.get(self.form)?.conversion
    }

    /// By what its objects can be selected, beside name and namespace.
    #[must_use]
    pub fn fields(&self) -> &[Field] {
        self.definition.forms.get(self.form).map_or(&[], |form| &form.fields)
    }

    /// What its values mean.
    #[must_use]
    pub fn rules(&self) -> &dyn Rules {
        &*self.definition.rules
    }

    /// Whether its objects live in namespaces.
    #[must_use]
    pub fn namespaced(&self) -> bool {
        self.definition.scope == Scope::Namespaced
    }

    /// Whether a verb can be asked.
    #[must_use]
    pub fn has(&self, verb: Verb) -> bool {
        self.definition.verbs.contains(&verb)
    }

    /// A subresource by its name.
    #[must_use]
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.definition.subresources.iter().find(|part| part.name == name)
    }

    /// The cells of an object's row, one for each of the rules' columns. The object is in this form.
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
