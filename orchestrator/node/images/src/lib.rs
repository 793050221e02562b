//! Image service for the node agent: pulls, lookups and image garbage collection (as in the kubelet).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod built_in;
pub mod loaded_images;
mod lookup;
pub mod peer_to_peer_protocol;
mod peer_to_peer_pull;

use std::sync::Arc;
use std::time::Duration;

use podium_agent::{Agent, BoxFuture, ImageError, ImageStore, PulledImage};
use podium_api::client::SharedClient;
use podium_api::host_traits::Clock;
use podium_images::{
    Collector, Config, ContainerImage, Images, Mirror, Platform, PullError, Reference, Registry,
    Shortage, SignatureRule, StoreError, Thresholds, credentials_for,
};
use podium_init::config::{self, ImageSignatures, MachineConfig};
use podium_node_common::events;
use podium_types::Severity;

pub use built_in::BuiltInImage;
pub use lookup::find_pull_obstacle;
pub use peer_to_peer_pull::PeerSelector;

/// Image GC interval. A few concurrent pulls can fill a small disk in minutes.
const GC_INTERVAL: Duration = Duration::from_secs(60);
/// Image GC interval after a failed collection, which limits repeated warnings.
const GC_FAILED_INTERVAL: Duration = Duration::from_secs(300);

/// The container images of this machine.
pub struct LocalImages {
    images: Images,
    peer_selector: Arc<PeerSelector>,
    built_in: BuiltInImage,
}

impl LocalImages {
    pub fn new(images: Images, peer_selector: PeerSelector, built_in: BuiltInImage) -> Self {
        Self { images, peer_selector: Arc::new(peer_selector), built_in }
    }
}

impl ImageStore for LocalImages {
    fn get<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<Option<PulledImage>, ImageError>> {
        Box::pin(async move {
            if BuiltInImage::is_named_by(reference) {
                return self.built_in.get().await.map(Some);
            }
            let reference = parse(reference)?;
            let image = self
                .images
                .find_usable(&reference, &credentials_for(credentials, &reference))
                .await;
            let failed = |error| ImageError::Failed(format!("{:#}", anyhow::Error::from(error)));
            Ok(image.map_err(failed)?.map(to_pulled_image))
        })
    }

    /// Pulls with each matching credential in turn, until one succeeds or the error does not depend on credentials.
    fn pull<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<PulledImage, ImageError>> {
        Box::pin(async move {
            if BuiltInImage::is_named_by(reference) {
                return self.built_in.get().await;
            }
            let reference = parse(reference)?;
            let logins = credentials_for(credentials, &reference);
            let attempts =
                if logins.is_empty() { vec![None] } else { logins.iter().map(Some).collect() };
            let mut last_error: Option<PullError> = None;
            for login in attempts {
                // Images that need a pull secret are not shared between peers.
                let image = if login.is_some() {
                    self.images.pull(&reference, &Platform::host(), login).await
                } else {
                    let peers = self.peer_selector.peers_with(&reference).await;
                    self.images.pull_among(&reference, &Platform::host(), &peers).await
                };
                match image {
                    Ok(image) => return Ok(to_pulled_image(image)),
                    Err(error) => last_error = Some(error),
                }
                let cause = last_error.as_ref().and_then(PullError::last_registry_error);
                if cause.is_some_and(|cause| !cause.depends_on_credentials()) {
                    break;
                }
            }
            let message = last_error
                .map_or_else(String::new, |error| format!("{:#}", anyhow::Error::from(error)));
            Err(ImageError::Failed(message))
        })
    }

    fn stop_signal(&self, reference: &str) -> Option<String> {
        to_pulled_image(self.images.get(&parse(reference).ok()?)?).stop_signal
    }

    fn list(&self) -> BoxFuture<'_, Vec<(Vec<String>, u64)>> {
        let images = self.images.clone();
        Box::pin(async move {
            let listed = podium_tasks::spawn_blocking(move || images.list()).await;
            let images = match listed {
                Ok(Ok(images)) => images,
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot list the images");
                    Vec::new()
                }
                Err(_) => Vec::new(),
            };
            images
                .into_iter()
                .map(|image| (vec![image.reference.to_string()], image.size_bytes))
                .collect()
        })
    }
}

/// Image garbage collector: deletes unused images when their disk fills up.
pub struct ImageCollection {
    pub images: Images,
    pub agent: Agent,
    pub client: SharedClient,
    pub clock: Arc<dyn Clock>,
    /// The node's name.
    pub name: String,
}

impl ImageCollection {
    /// Runs garbage collection for the lifetime of the node.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let agent = self.agent.clone();
            let in_use = move || {
                let references = agent.images_in_use().unwrap_or_default();
                references.iter().filter_map(|reference| reference.parse().ok()).collect()
            };
            let mut collector = Collector::new(self.images.clone(), Thresholds::default(), in_use);
            loop {
                let mut wait = GC_INTERVAL;
                if self.agent.images_in_use().is_some() {
                    let space = || self.images.disk_space();
                    let result = collector.run_pass(space, self.clock.now().monotonic).await;
                    if let Some((reason, message)) = gc_failure(result) {
                        tracing::warn!("{message}");
                        let event =
                            events::node_event(&self.name, Severity::Warning, reason, message);
                        events::record(&self.client, &*self.clock, &event).await;
                        wait = GC_FAILED_INTERVAL;
                    }
                }
                tokio::time::sleep(wait).await;
            }
        })
    }
}

/// Returns the reason and message of the Event for a failed image garbage collection. The reasons are the kubelet's.
fn gc_failure(result: Result<Option<Shortage>, StoreError>) -> Option<(&'static str, String)> {
    match result {
        Ok(None) => None,
        Ok(Some(Shortage { disk, freed_bytes })) => {
            let message = format!(
                "The image file system is {}% full, and deleting unused images freed only {freed_bytes} bytes. \
                 The remaining space is taken by images in use, logs, volumes or other data.",
                disk.used_percent()
            );
            Some(("FreeDiskSpaceFailed", message))
        }
        Err(error) => {
            let message = format!("cannot delete unused images: {:#}", anyhow::Error::from(error));
            Some(("ImageGCFailed", message))
        }
    }
}

fn parse(reference: &str) -> Result<Reference, ImageError> {
    reference.parse::<Reference>().map_err(|error| ImageError::InvalidReference(error.to_string()))
}

fn to_pulled_image(image: ContainerImage) -> PulledImage {
    let defaults = image.defaults;
    PulledImage {
        reference: image.reference.to_string(),
        digest: image.digest.to_string(),
        entrypoint: defaults.entrypoint,
        cmd: defaults.cmd,
        env: defaults.env,
        user: defaults.user,
        working_dir: defaults.working_dir,
        stop_signal: Some(defaults.stop_signal).filter(|signal| !signal.is_empty()),
        volumes: defaults.volumes.into_keys().collect(),
        health_check: defaults.healthcheck.map(|check| podium_agent::ImageHealthCheck {
            test: check.test,
            interval: std::time::Duration::from_nanos(check.interval),
            timeout: std::time::Duration::from_nanos(check.timeout),
            retries: check.retries,
        }),
        layers: image.layers,
        size_bytes: image.size_bytes,
    }
}

/// The image puller's settings from the machine config.
pub fn config(machine: &MachineConfig) -> Config {
    let mirror = |mirror: &config::Mirror| Mirror {
        url: mirror.url.clone(),
        ca: mirror.ca_pem.clone(),
        username: mirror.credential.as_ref().map(|login| login.username.clone()),
        password: mirror.credential.as_ref().map(|login| login.password.clone()),
        skip_verify: mirror.insecure_skip_verify,
        override_path: mirror.override_path,
    };
    let registry = |registry: &config::Registry| Registry {
        mirrors: registry.mirrors.iter().map(mirror).collect(),
        skip_fallback: registry.skip_fallback,
        ca: registry.ca_pem.clone(),
        skip_verify: registry.insecure_skip_verify,
        plain_http: registry.plain_http,
    };
    let rule = |ImageSignatures { images, keys }| SignatureRule { images, keys };
    Config {
        registries: machine
            .registries
            .iter()
            .map(|entry| (entry.host.clone(), registry(entry)))
            .collect(),
        certificates: machine.machine.certificates.clone().unwrap_or_default(),
        signatures: machine.image_signatures.iter().cloned().map(rule).collect(),
        ..Config::default()
    }
}
