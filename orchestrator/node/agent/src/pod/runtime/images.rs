//! Image lookup, pulls and in-use tracking for a pod's containers and image volumes (the kubelet's image manager).

use std::collections::BTreeSet;
use std::time::Instant;

use podium_pod_lifecycle::{ImageInfo, PodEvent, PullFailure};
use podium_types::k8s::api::core::v1::ImageVolumeSource;
use tokio::sync::AcquireError;

use super::PodRuntime;
use crate::interface::{ImageError, PulledImage};
use crate::pod::spec;
use crate::volumes::image::{self as image_volumes, PinError, PinnedImage};

/// An image volume that has no image.
#[derive(Debug, thiserror::Error)]
#[error("cannot get the image of volume \"{volume}\": {source}")]
pub(super) struct ImageVolumeError {
    volume: String,
    source: PullError,
}

/// A failure to pull or pin the image of a volume.
#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("the pod is being deleted")]
    PodDeleted,
    #[error("image {reference} is not present, and its pull policy is Never")]
    NotPresent { reference: String },
    /// The node is stopping and starts no more pulls.
    #[error(transparent)]
    Stopping(#[from] AcquireError),
    #[error(transparent)]
    Store(#[from] ImageError),
    #[error(transparent)]
    Pin(#[from] PinError),
}

impl PodRuntime {
    /// References of all images that the pod uses or is about to.
    pub(crate) fn images_in_use(&self) -> Vec<String> {
        let mut volume_images = Vec::new();
        for (name, source) in image_volumes::list(&self.pod()) {
            volume_images.extend(source.reference.clone());
            volume_images
                .extend(PinnedImage::read(&self.volume_dirs(), name).map(|pinned| pinned.id));
        }
        self.with_state(|state| {
            let container_images =
                spec::containers(&state.pod).filter_map(|container| container.image.clone());
            let ephemeral_images = podium_pod_lifecycle::ephemeral_containers(&state.pod)
                .filter_map(|container| container.image.clone());
            container_images
                .chain(ephemeral_images)
                .chain(state.running.image_ids.values().cloned())
                .chain(volume_images)
                .collect()
        })
    }

    pub(super) async fn inspect_image(&self, container: String, image: &str) -> PodEvent {
        let found = match self.host.env.images.get(image, &self.credentials()).await {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(pod = %self.name, image, %error, "cannot query the image store");
                None
            }
        };
        let found = found.map(|found| self.record_image(&container, image, found));
        PodEvent::ImageInspected { container, found }
    }

    /// Looks up the image of a container whose start an earlier process of the node began.
    pub(super) async fn restore_image(&self, container: &str) {
        if self.with_state(|state| state.images.contains_key(container)) {
            return;
        }
        let image = spec::container(&self.pod(), container).and_then(|spec| spec.image.clone());
        self.inspect_image(container.to_owned(), &image.unwrap_or_default()).await;
    }

    pub(super) async fn pull_image(&self, container: String, image: &str) -> PodEvent {
        let started = Instant::now();
        let failed = |failure, message| PodEvent::ImagePullFailed {
            container: container.clone(),
            failure,
            message,
        };
        let Ok(_permit) = self.host.pull_permits.acquire().await else {
            return failed(PullFailure::Failed, "the node is stopping".to_owned());
        };
        match self.host.env.images.pull(image, &self.credentials()).await {
            Ok(pulled) => {
                let image = self.record_image(&container, image, pulled);
                PodEvent::ImagePulled { container, image, took: started.elapsed() }
            }
            Err(ImageError::InvalidReference(message)) => failed(PullFailure::InvalidName, message),
            Err(ImageError::Failed(message)) => failed(PullFailure::Failed, message),
        }
    }

    /// Pulls the image of each image volume that has none yet, and pins the volume to it. Pod deletion cancels the
    /// pull, because teardown would otherwise wait for it.
    pub(super) async fn pin_volume_images(&self) -> Result<(), ImageVolumeError> {
        let (pod, folders) = (self.pod(), self.volume_dirs());
        for (name, source) in image_volumes::list(&pod) {
            if PinnedImage::read(&folders, name).is_some() {
                continue;
            }
            let pinned = tokio::select! {
                pinned = self.pull_volume_image(source) => pinned,
                () = self.deleted.notified() => Err(PullError::PodDeleted),
            };
            let written = pinned.and_then(|pinned| Ok(pinned.write(&folders, name)?));
            written.map_err(|source| ImageVolumeError { volume: name.to_owned(), source })?;
        }
        Ok(())
    }

    async fn pull_volume_image(
        &self,
        source: &ImageVolumeSource,
    ) -> Result<PinnedImage, PullError> {
        let reference = source.reference.as_deref().unwrap_or_default();
        let images = &self.host.env.images;
        let present = images.get(reference, &self.credentials()).await?;
        let image = match (source.pull_policy.as_deref(), present) {
            (Some("Never"), None) => {
                return Err(PullError::NotPresent { reference: reference.to_owned() });
            }
            (Some("Always"), _) | (_, None) => {
                let _permit = self.host.pull_permits.acquire().await?;
                images.pull(reference, &self.credentials()).await?
            }
            (_, Some(image)) => image,
        };
        let layers = image.layers.iter().map(|layer| layer.to_string_lossy().into_owned());
        Ok(PinnedImage { id: image_info(reference, &image).id, layers: layers.collect() })
    }

    /// Records the image for a container's next instance.
    fn record_image(&self, container: &str, requested: &str, image: PulledImage) -> ImageInfo {
        let info = image_info(requested, &image);
        self.with_state(|state| {
            state.running.image_ids.insert(container.to_owned(), info.id.clone());
            state.images.insert(container.to_owned(), image);
        });
        info
    }

    /// Returns the registry credentials from the pod's `imagePullSecrets`, skipping missing Secrets.
    pub(super) fn credentials(&self) -> Vec<String> {
        let pod = self.pod();
        let secrets = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.image_pull_secrets.as_deref())
            .unwrap_or_default();
        // A pod could name one large Secret thousands of times.
        let mut names = BTreeSet::new();
        let documents =
            secrets.iter().filter(|secret| names.insert(&secret.name)).filter_map(|secret| {
                let secret = self.host.env.objects.secret(&self.name.namespace, &secret.name)?;
                let data = secret.data.as_ref()?;
                let document = data.get(".dockerconfigjson").or_else(|| data.get(".dockercfg"))?;
                String::from_utf8(document.0.clone()).ok()
            });
        documents.collect()
    }
}

fn image_info(requested: &str, image: &PulledImage) -> ImageInfo {
    let repository = image.reference.split('@').next().unwrap_or_default();
    let repository = match repository.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        Some(_) | None => repository,
    };
    ImageInfo {
        requested: requested.to_owned(),
        name: image.reference.clone(),
        id: format!("{repository}@{}", image.digest),
        size_bytes: image.size_bytes,
    }
}
