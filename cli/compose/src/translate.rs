//! Translates a [`Project`] to the Kubernetes objects of one namespace.
//!
//! | Compose | Kubernetes |
//! |---|---|
//! | A service | A Deployment, DaemonSet or Job, and Services for its stable address and its pods' addresses |
//! | Published ports | A LoadBalancer or NodePort Service |
//! | `x-podium.ingress` | An Ingress |
//! | Networks | Pod labels, and a NetworkPolicy per service |
//! | Volumes, and paths that a service writes | PersistentVolumeClaims |
//! | Secrets, configs, and paths that services only read | Immutable Secrets and ConfigMaps, named by their content |
//!
//! `depends_on` becomes the order of [`Stack::workloads`], which the caller has to enforce, as Docker Compose does.

mod archive;
mod build;
mod claims;
mod container;
mod dependencies;
mod environment;
mod health;
mod image;
mod image_volumes;
mod ingress;
mod loopback;
mod mounts;
pub mod names;
mod network;
mod object;
mod placement;
mod pod;
mod pod_volumes;
mod ports;
mod section;
mod sources;
mod unsupported;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use self::build::Build;
pub use self::claims::BindMount;
use self::claims::Claims;
pub use self::container::escape;
pub use self::dependencies::Condition;
pub use self::image::{RequestedImage, ResolvedImage};
pub use self::network::ExternalNetwork;
use self::network::Networks;
pub use self::object::Object;
use self::pod::PodBuilder;
pub use self::ports::PublishedPort;
use self::section::{Report, Section};
use self::sources::Sources;
pub use self::sources::UsedSource;
use crate::error::{Error, ErrorKind, Location, Warning};
use crate::files::Files;
use crate::load::Project;

/// The inputs of the translation besides the project.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The size of a new claim, unless the file gives one.
    pub volume_size_bytes: u64,
    /// Allows a new, empty claim at a path whose data is in a claim that the project no longer uses.
    pub allows_empty_volumes: bool,
    /// The namespace enforces the Pod Security level `restricted`, so pods get the settings that it requires.
    pub is_restricted: bool,
    /// The namespace enforces a Pod Security level that rejects host ports.
    pub forbids_host_ports: bool,
    /// The AddressPool that published ports request.
    pub address_pool: Option<String>,
    /// The Secret with registry credentials.
    pub pull_secret: Option<String>,
    /// Uses the `image` of a service that also has `build`.
    pub prefers_images: bool,
    /// The result of each [`Build`], by its service.
    pub built_images: BTreeMap<String, String>,
    /// The `VOLUME`s that need a volume, as nodes have reported them in this deployment, by the name of the workload.
    pub image_volumes: BTreeMap<String, BTreeSet<String>>,
    /// What the nodes have found in this deployment, by the name of the workload.
    pub resolved_images: BTreeMap<String, ResolvedImage>,
    /// The labels of each node, by its name. Empty if the user may not list them.
    pub nodes: BTreeMap<String, BTreeMap<String, String>>,
    /// The sources that the workloads of all stacks use, each with the name of its stack.
    pub used_sources: Vec<(String, UsedSource)>,
    /// `None` if there is no cluster to ask. External objects are then assumed to exist.
    pub existing: Option<Existing>,
}

/// The objects in the stack's namespace that affect the translation.
#[derive(Clone, Debug, Default)]
pub struct Existing {
    pub claims: Vec<PersistentVolumeClaim>,
    /// The pod template of each of the stack's workloads, by its name.
    pub templates: BTreeMap<String, PodTemplateSpec>,
    /// The node of one pod of each workload, by the workload's name.
    pub pod_nodes: BTreeMap<String, String>,
    /// The [`names::IMAGE_NODE`] of each workload.
    pub image_nodes: BTreeMap<String, String>,
    /// The names of the workloads that are Jobs.
    pub jobs: BTreeSet<String>,
    /// 0.4.0 has deployed the stack first. What that release accepted is not refused.
    pub is_from_first_release: bool,
    /// The keys of each Secret.
    pub secrets: BTreeMap<String, Vec<String>>,
    /// The keys of each ConfigMap.
    pub config_maps: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default)]
pub struct Stack {
    /// Everything except the workloads, in the order in which to create it.
    pub objects: Vec<Object>,
    /// Each workload follows its dependencies.
    pub workloads: Vec<Workload>,
    pub builds: Vec<Build>,
    /// The local paths that the caller must copy to their claims before it starts the workloads.
    pub bind_mounts: Vec<BindMount>,
    pub ports: Vec<PublishedPort>,
    /// The claims that the project declares as external.
    pub external_claims: BTreeSet<String>,
    pub external_networks: Vec<ExternalNetwork>,
    pub warnings: BTreeSet<Warning>,
}

/// The object that runs a service.
#[derive(Debug)]
pub struct Workload {
    pub object: Object,
    pub location: Location,
    /// The hash of the pod template, which pods have in the annotation [`names::REVISION`].
    pub revision: String,
    pub image: RequestedImage,
    /// The file gives the service ports or a health check, so it is not meant to exit.
    pub is_server: bool,
    /// The workloads that must meet a condition before this one is created or updated.
    pub dependencies: BTreeMap<String, Condition>,
    /// The service is a task, and the stack is deployed only when it has finished.
    pub must_complete: bool,
    /// How long changed pods must run before the deployment counts as a success.
    pub monitor: Duration,
    /// How long a container may run without passing its health check. `None` if the file has no check of its own.
    pub unhealthy_after: Option<Duration>,
}

/// What all parts of the translation share.
struct Context<'a> {
    project: &'a Project,
    settings: &'a Settings,
    files: &'a dyn Files,
    report: Report,
}

impl<'a> Context<'a> {
    fn existing(&self) -> Option<&'a Existing> {
        self.settings.existing.as_ref()
    }

    fn is_from_first_release(&self) -> bool {
        self.existing().is_some_and(|existing| existing.is_from_first_release)
    }

    fn metadata(&self, name: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.project.name.clone()),
            labels: Some([(names::STACK.to_owned(), self.project.name.clone())].into()),
            ..ObjectMeta::default()
        }
    }

    fn service_metadata(&self, name: &str, service: &str) -> ObjectMeta {
        ObjectMeta { labels: Some(self.service_labels(service)), ..self.metadata(name) }
    }

    fn service_labels(&self, service: &str) -> BTreeMap<String, String> {
        [
            (names::STACK.to_owned(), self.project.name.clone()),
            (names::SERVICE.to_owned(), names::service(service)),
        ]
        .into()
    }
}

/// Translates the project for the namespace of its name. Fails with everything that cannot be honoured.
pub fn translate(
    project: &Project,
    files: &dyn Files,
    settings: &Settings,
) -> Result<Stack, Vec<Error>> {
    let is_lenient =
        settings.existing.as_ref().is_none_or(|existing| existing.is_from_first_release);
    let context = Context { project, settings, files, report: Report::new(is_lenient) };
    let mut stack = translate_project(&context);
    mark_objects(&context, &mut stack);
    let mut warnings = context.report.finish()?;
    warnings.extend(project.warnings.iter().cloned());
    Ok(Stack { warnings, ..stack })
}

/// Translates each service, after its dependencies, to a workload and its supporting objects. Errors are collected in
/// `context.report`.
fn translate_project(context: &Context<'_>) -> Stack {
    let root = Section::new("", &context.project.root, &context.report);
    // These keys are read elsewhere. A key that is neither read nor accepted is reported.
    root.accept(&["name", "networks", "volumes", "secrets", "configs"]);
    let services: BTreeMap<&str, Section<'_>> =
        root.named_sections("services", "service").into_iter().collect();
    if services.is_empty() {
        root.refuse(
            "services",
            "the project has no active service; `podium stack remove STACK` removes a stack",
        );
    }
    let mounts = mounts::read_all(context, &services);
    let claims = Claims::plan(context, &mounts);
    let networks = Networks::read(context, &services);
    let graph = dependencies::Graph::read(&services);
    let builds = build::read_all(context, &services);
    let sources = Sources::plan(context, &services, &mounts);
    let mut stack = Stack { objects: claims.objects(), ..Stack::default() };
    stack.objects.extend(networks.build_shared_services(context));
    let mut revisions = BTreeMap::new();
    for name in &graph.order {
        let service = &services[name];
        let mut pod = PodBuilder::new(context, name, service);
        let extension = service.section("x-podium");
        image::configure(context, service, &builds, &mut pod);
        container::configure(context, service, &mut pod);
        environment::configure(context, service, &mut pod);
        health::configure(service, &mut pod);
        pod_volumes::configure(context, service, &mounts[name], &claims, &mut pod);
        image_volumes::annotate(context, &mounts[name], &mut pod);
        sources.configure(&mut pod);
        let mut ports = ports::configure(context, service, &networks, &mut pod);
        loopback::configure(context, &services, &networks, &ports, &mut pod);
        ingress::configure(context, service, extension.as_ref(), &mut ports, &mut pod);
        networks.configure(context, &services, extension.as_ref(), &ports, &mut pod);
        // These are hashed into the revision, so that the service restarts when such a dependency changes.
        let dependency_revisions: Vec<&String> =
            graph.restart_causes(name).filter_map(|cause| revisions.get(cause)).collect();
        let workload = workload::build(context, service, &graph, &dependency_revisions, &mut pod);
        revisions.insert(*name, workload.revision.clone());
        for object in pod.objects {
            add_object(&mut stack.objects, object, service);
        }
        stack.ports.extend(ports.published);
        stack.workloads.push(workload);
    }
    ports::check_unique(context, &stack.ports);
    stack.builds = builds;
    stack.bind_mounts = claims.list_bind_mounts(context, &mounts);
    stack.external_claims = claims::list_external(context);
    stack.external_networks = networks.external;
    stack
}

/// Annotates the objects of a deployment as its own.
fn mark_objects(context: &Context<'_>, stack: &mut Stack) {
    let Some(existing) = context.existing() else { return };
    let workloads = stack.workloads.iter_mut().map(|workload| &mut workload.object);
    for object in stack.objects.iter_mut().chain(workloads) {
        object.annotate(names::OBJECT, object.name().to_owned());
        let is_lasting =
            ["DaemonSet", "Deployment", "Job", "PersistentVolumeClaim"].contains(&object.kind());
        if is_lasting && existing.is_from_first_release {
            object.annotate(names::FIRST_RELEASE, "0.4.0".to_owned());
        }
    }
}

/// Adds an object, unless an equal one is there already.
fn add_object(objects: &mut Vec<Object>, object: Object, service: &Section<'_>) {
    match objects
        .iter()
        .find(|other| other.kind() == object.kind() && other.name() == object.name())
    {
        None => objects.push(object),
        Some(other) if *other == object && !matches!(object, Object::Service(_)) => {}
        Some(_) => service
            .fail(ErrorKind::Conflict { kind: object.kind(), name: object.name().to_owned() }),
    }
}
