//! The labels and annotations that `podium stack` gives its objects, and their accessors.

use std::sync::LazyLock;

use podium_types::stack_annotations::FINISHED_REPLICAS;

use crate::{Container, ContainerStatus, Metadata, Pod, Service, Workload};

/// The label of every object of a stack, with the stack's name.
pub const STACK: &str = "podium.dev/stack";
/// The label of a service's objects and pods, with the service's name.
pub const SERVICE: &str = "podium.dev/stack-service";
/// The annotation with the hash of a pod template.
pub const REVISION: &str = "podium.dev/stack-revision";
/// The annotation of a Deployment that `podium stack stop` has scaled to zero, with its earlier replicas.
pub const STOPPED_REPLICAS: &str = "podium.dev/stack-stopped-replicas";
/// The annotation of a claim with what it stands for: `volume NAME`, `directory PATH`, `file PATH` or
/// `anonymous SERVICE:TARGET`.
pub const SOURCE: &str = "podium.dev/stack-source";
pub const ADDRESS_POOL: &str = "podium.dev/address-pool";

impl Metadata {
    /// Returns the stack whose label the object has, or an empty string.
    pub fn stack(&self) -> &str {
        self.label(STACK).unwrap_or_default()
    }

    /// Returns the Compose service whose label the object has, or an empty string.
    pub fn service(&self) -> &str {
        self.label(SERVICE).unwrap_or_default()
    }

    /// Returns the revision of a pod or pod template, or an empty string.
    pub fn revision(&self) -> &str {
        self.annotation(REVISION).unwrap_or_default()
    }

    /// Returns the Compose volume, directory or file that a claim stands for, or an empty string.
    pub fn source(&self) -> &str {
        self.annotation(SOURCE).unwrap_or_default()
    }

    /// Whether the claim stands for a directory or a file of the project.
    pub fn is_bind_mount(&self) -> bool {
        matches!(self.source().split_once(' '), Some(("directory" | "file", _)))
    }
}

impl Service {
    /// Returns the AddressPool that it requests, or an empty string.
    pub fn address_pool(&self) -> &str {
        self.metadata.annotation(ADDRESS_POOL).unwrap_or_default()
    }
}

/// The pods of a stack have one container.
impl Pod {
    /// Returns the first container, or an empty one.
    pub fn container(&self) -> &Container {
        static EMPTY: LazyLock<Container> = LazyLock::new(Container::default);
        self.spec.containers.first().unwrap_or(&EMPTY)
    }

    /// Returns the first container's status, which is empty until the node has reported it.
    pub fn container_status(&self) -> &ContainerStatus {
        static EMPTY: LazyLock<ContainerStatus> = LazyLock::new(ContainerStatus::default);
        self.status.container_statuses.first().unwrap_or(&EMPTY)
    }

    pub fn restarts(&self) -> u64 {
        self.container_status().restart_count.try_into().unwrap_or_default()
    }
}

impl Workload {
    pub fn revision(&self) -> &str {
        self.spec.template.metadata.revision()
    }

    pub fn is_stopped(&self) -> bool {
        // `kubectl scale` leaves the annotation.
        self.spec.replicas == 0 && self.metadata.annotation(STOPPED_REPLICAS).is_some()
    }

    /// Whether all its pods have exited with 0, and nothing has asked for another run.
    pub fn has_finished(&self) -> bool {
        let has_finished_replicas =
            self.spec.replicas == 0 && self.metadata.annotation(FINISHED_REPLICAS).is_some();
        !self.is_stopped() && (has_finished_replicas || self.status.conditions.is_true("Complete"))
    }

    /// Returns the replicas that a Deployment has, or had before it stopped or finished.
    pub fn count_wanted_replicas(&self) -> u64 {
        let mut recorded = [STOPPED_REPLICAS, FINISHED_REPLICAS]
            .into_iter()
            .filter_map(|key| self.metadata.annotation(key)?.parse().ok());
        if self.spec.replicas > 0 {
            self.spec.replicas
        } else {
            recorded.next().unwrap_or_default()
        }
    }

    pub fn image(&self) -> &str {
        &self.spec.template.container().image
    }
}
