//! The pod template of one service, while the parts of the translation fill it in.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::k8s::api::core::v1::{
    Container, PodSecurityContext, PodSpec, PodTemplateSpec, SecurityContext, Sysctl,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use super::section::Section;
use super::{Context, Object, RequestedImage, names};

pub(super) struct PodBuilder<'a> {
    /// The service's name in the file.
    pub(super) service: &'a str,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) spec: PodSpec,
    pub(super) container: Container,
    /// The pod can write to a claim.
    pub(super) writes_claim: bool,
    /// The pod can write to data in a directory of its machine.
    pub(super) writes_machine_path: bool,
    pub(super) requested_image: RequestedImage,
    /// The annotations of the workload itself, which restart no pod.
    pub(super) workload_annotations: BTreeMap<&'static str, String>,
    /// See [`super::Workload::unhealthy_after`].
    pub(super) unhealthy_after: Option<Duration>,
    /// The other objects that the service needs.
    pub(super) objects: Vec<Object>,
}

impl<'a> PodBuilder<'a> {
    pub(super) fn new(context: &Context<'_>, name: &'a str, service: &Section<'_>) -> Self {
        service.accept(&["attach", "profiles"]);
        Self {
            service: name,
            labels: context.service_labels(name),
            annotations: BTreeMap::new(),
            spec: PodSpec {
                // Docker provides neither, and variables such as `DB_PORT=tcp://…` break applications.
                automount_service_account_token: Some(false),
                enable_service_links: Some(false),
                ..PodSpec::default()
            },
            container: Container { name: names::service(name), ..Container::default() },
            writes_claim: false,
            writes_machine_path: false,
            requested_image: RequestedImage::default(),
            workload_annotations: BTreeMap::new(),
            unhealthy_after: None,
            objects: Vec::new(),
        }
    }

    /// The name of the service's objects.
    pub(super) fn name(&self) -> String {
        self.container.name.clone()
    }

    pub(super) fn annotate(&mut self, key: &str, value: impl Into<String>) {
        self.annotations.insert(key.to_owned(), value.into());
    }

    pub(super) fn security(&mut self) -> &mut SecurityContext {
        self.container.security_context.get_or_insert_default()
    }

    pub(super) fn pod_security(&mut self) -> &mut PodSecurityContext {
        self.spec.security_context.get_or_insert_default()
    }

    /// Sets a sysctl, unless it is set already.
    pub(super) fn add_sysctl(&mut self, name: &str, value: &str) {
        let sysctls = self.pod_security().sysctls.get_or_insert_default();
        if !sysctls.iter().any(|sysctl| sysctl.name == name) {
            sysctls.push(Sysctl { name: name.to_owned(), value: value.to_owned() });
        }
    }

    pub(super) fn selector(&self, context: &Context<'_>) -> LabelSelector {
        LabelSelector {
            match_labels: Some(context.service_labels(self.service)),
            match_expressions: None,
        }
    }

    /// Leaves out the claims that the pod has only for its placement. A task must not run again because another service
    /// got a volume.
    pub(super) fn template_without_unmounted_volumes(&self) -> PodTemplateSpec {
        let mounts = self.container.volume_mounts.as_deref().unwrap_or_default();
        let mut template = self.template();
        if let Some(volumes) = template.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
            volumes.retain(|volume| {
                volume.persistent_volume_claim.is_none()
                    || mounts.iter().any(|mount| mount.name == volume.name)
            });
        }
        template
    }

    pub(super) fn template(&self) -> PodTemplateSpec {
        let metadata = ObjectMeta {
            labels: Some(self.labels.clone()),
            annotations: Some(self.annotations.clone()),
            ..ObjectMeta::default()
        };
        let spec = PodSpec { containers: vec![self.container.clone()], ..self.spec.clone() };
        PodTemplateSpec { metadata: Some(metadata), spec: Some(spec) }
    }
}
