//! The agent's view of this machine's images, and room for them.

mod neighbourhood;

use std::sync::Arc;
use std::time::Duration;

use podium_agent::{Agent, BoxFuture, ImageError, ImageStore, PulledImage};
use podium_api::client::SharedClient;
use podium_api::seams::Clock;
use podium_images::{
    Collector, ContainerImage, Credential, Images, Platform, PullError, Reference, Shortage,
    SignatureRule, StoreError, Thresholds,
};
use podium_init::config::ImageSignatures;
use podium_types::Severity;
use serde_json::Value;

use crate::sinks;

pub(crate) use neighbourhood::Neighbourhood;

/// How often the disk is looked at: a few pulls side by side fill the rest of a small one in minutes.
const LOOK: Duration = Duration::from_secs(60);
/// The same when deleting images did not help, which a person has to hear of but not each minute.
const LOOK_AGAIN: Duration = Duration::from_secs(300);

/// The images of this machine.
pub(crate) struct LocalImages {
    images: Images,
    neighbourhood: Arc<Neighbourhood>,
}

impl LocalImages {
    pub(crate) fn new(images: Images, neighbourhood: Neighbourhood) -> Self {
        Self { images, neighbourhood: Arc::new(neighbourhood) }
    }
}

impl ImageStore for LocalImages {
    fn get<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<Option<PulledImage>, ImageError>> {
        Box::pin(async move {
            let reference = parse(reference)?;
            let found = self.images.usable(&reference, &logins(credentials, &reference)).await;
            let failed = |error| ImageError::Failed(format!("{:#}", anyhow::Error::from(error)));
            Ok(found.map_err(failed)?.map(pulled))
        })
    }

    fn pull<'a>(
        &'a self,
        reference: &'a str,
        credentials: &'a [String],
    ) -> BoxFuture<'a, Result<PulledImage, ImageError>> {
        Box::pin(async move {
            let reference = parse(reference)?;
            let found = logins(credentials, &reference);
            let attempts =
                if found.is_empty() { vec![None] } else { found.iter().map(Some).collect() };
            let mut last: Option<PullError> = None;
            for attempt in attempts {
                // What needs a pod's Secret is for the nodes of that pod alone.
                let image = if attempt.is_some() {
                    self.images.pull(&reference, &Platform::host(), attempt).await
                } else {
                    let neighbours = self.neighbourhood.having(&reference).await;
                    self.images.pull_among(&reference, &Platform::host(), &neighbours).await
                };
                match image {
                    Ok(image) => return Ok(pulled(image)),
                    Err(error) => last = Some(error),
                }
            }
            let why =
                last.map_or_else(String::new, |error| format!("{:#}", anyhow::Error::from(error)));
            Err(ImageError::Failed(why))
        })
    }

    fn stop_signal(&self, reference: &str) -> Option<String> {
        pulled(self.images.get(&parse(reference).ok()?)?).stop_signal
    }

    fn list(&self) -> BoxFuture<'_, Vec<(Vec<String>, u64)>> {
        let images = self.images.clone();
        Box::pin(async move {
            let listed = tokio::task::spawn_blocking(move || images.list()).await;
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

/// Deletes images that no pod uses when their disk fills.
pub(crate) struct ImageCollection {
    pub(crate) images: Images,
    pub(crate) agent: Agent,
    pub(crate) client: SharedClient,
    pub(crate) clock: Arc<dyn Clock>,
    /// The node's name.
    pub(crate) name: String,
}

impl ImageCollection {
    /// Goes on for as long as the node runs.
    pub(crate) async fn run(self) -> ! {
        let agent = self.agent.clone();
        let in_use = move || {
            let references = agent.images_in_use().unwrap_or_default();
            references.iter().filter_map(|reference| reference.parse().ok()).collect()
        };
        let mut collector = Collector::new(self.images.clone(), Thresholds::default(), in_use);
        loop {
            let mut wait = LOOK;
            if self.agent.images_in_use().is_some() {
                let space = || self.images.disk_space();
                let seen = collector.look(space, self.clock.now().monotonic).await;
                if let Some((reason, message)) = trouble(seen) {
                    tracing::warn!("{message}");
                    let notice = sinks::node_notice(&self.name, Severity::Warning, reason, message);
                    sinks::record(&self.client, &*self.clock, &notice).await;
                    wait = LOOK_AGAIN;
                }
            }
            tokio::time::sleep(wait).await;
        }
    }
}

/// What is to be told of a look at the disk, with kubelet's reasons.
fn trouble(seen: Result<Option<Shortage>, StoreError>) -> Option<(&'static str, String)> {
    match seen {
        Ok(None) => None,
        Ok(Some(Shortage { disk, freed_bytes })) => {
            let message = format!(
                "The disk of images is {}% full, and deleting unused images freed only {freed_bytes} bytes. \
                 The rest is images in use, logs, volumes or other data.",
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

fn pulled(image: ContainerImage) -> PulledImage {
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
        layers: image.layers,
        size_bytes: image.size_bytes,
    }
}

/// The config's rules, for the images.
pub(crate) fn signatures(rules: &[ImageSignatures]) -> Vec<SignatureRule> {
    let rules = rules.iter().cloned();
    rules.map(|ImageSignatures { images, keys }| SignatureRule { images, keys }).collect()
}

/// What a pod's documents have for an image's registry.
fn logins(documents: &[String], image: &Reference) -> Vec<Credential> {
    documents.iter().filter_map(|document| credential(document, image.host())).collect()
}

/// The entry for a registry in a `.dockerconfigjson` document: `auths.<host>`, with `username` and `password`, or both in
/// `auth`, joined by a colon and in base64. Hosts may be written as URLs.
fn credential(document: &str, registry: &str) -> Option<Credential> {
    use base64::Engine as _;
    let document: Value = serde_json::from_str(document).ok()?;
    let entry = document.get("auths")?.as_object()?.iter().find_map(|(host, entry)| {
        let host = host.trim_start_matches("https://").trim_start_matches("http://");
        let host = host.split('/').next().unwrap_or_default();
        let known = if host == "index.docker.io" { "docker.io" } else { host };
        (known == registry).then_some(entry)
    })?;
    let text = |field: &str| entry.get(field).and_then(Value::as_str).map(str::to_owned);
    if let (Some(username), Some(password)) = (text("username"), text("password")) {
        return Some(Credential { username, password });
    }
    let joined = base64::engine::general_purpose::STANDARD.decode(text("auth")?).ok()?;
    let (username, password) = std::str::from_utf8(&joined).ok()?.split_once(':')?;
    Some(Credential { username: username.to_owned(), password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn found(document: &Value, registry: &str) -> Option<(String, String)> {
        credential(&document.to_string(), registry).map(|it| (it.username, it.password))
    }

    #[test]
    fn credentials_are_found_by_host_however_it_is_written() {
        let document = json!({"auths": {
            "https://index.docker.io/v1/": {"auth": "YWRhOmFiOmM="},
            "registry.test:5000": {"username": "bob", "password": "b"},
        }});
        assert_eq!(found(&document, "docker.io"), Some(("ada".to_owned(), "ab:c".to_owned())));
        assert_eq!(
            found(&document, "registry.test:5000"),
            Some(("bob".to_owned(), "b".to_owned()))
        );
        assert_eq!(found(&document, "registry.test"), None);
    }

    #[test]
    fn a_malformed_document_is_no_credential() {
        for bad in ["", "{}", r#"{"auths":{"docker.io":{"auth":"!"}}}"#] {
            assert!(credential(bad, "docker.io").is_none(), "{bad}");
        }
    }
}
