//! Release channel for automatic OS upgrades. Once an hour, the leader fetches the ClusterUpgrade's channel file and
//! writes any newer release into the object, which starts the upgrade.
//!
//! The file is JSON in the format of the object's `spec`:
//!
//! ```json
//! {"version": "0.2.0", "image": {"digest": "sha256:…", "signature": "…", "url": "https://…"}}
//! ```
//!
//! It may have `architectures` beside `image`, which 0.1.0 reads. The object gets only the images that the cluster's
//! machines need.
//!
//! The server is untrusted. The image must be signed by a key in the machine config, and only newer versions are
//! accepted, which prevents a downgrade to a vulnerable release.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use podium_api::{Pipeline, Status, User, step_executor};
use podium_images::{ArtifactSource, Images, PullError};
use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::{CLUSTER, ClusterUpgradeSpec};
use podium_types::{ClusterUpgrade, Machine, ObjectKey, OsImage, OsRelease, Step};
use serde_json::{Value, json};

use super::preflight::check_signature;

/// Polling interval.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum size of the channel file, which describes one release.
const FILE_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
enum ChannelError {
    #[error(transparent)]
    StoredObject(serde_json::Error),
    #[error(transparent)]
    Download(#[from] PullError),
    #[error("{0} has more than {FILE_BYTES_MAX} bytes")]
    TooLarge(String),
    #[error("cannot parse the channel file: {0}")]
    Parse(#[source] serde_json::Error),
    #[error("a release channel requires cluster.upgradeKeys in the machine config")]
    NoKeys,
    #[error("{version}: {finding}")]
    Signature { version: String, finding: String },
    #[error("{version} has no image for {architecture}")]
    NoImage { version: String, architecture: String },
    #[error(transparent)]
    Write(#[from] Status),
}

/// The release channel poller.
pub struct Channel {
    pub pipeline: Pipeline,
    /// Client for downloads.
    pub images: Images,
    /// `cluster.upgradeKeys`
    pub keys: Vec<[u8; 32]>,
    /// The version running on this machine.
    pub running: String,
}

impl Channel {
    /// Polls while this member is the leader. Never returns.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let leadership = self.pipeline.store().standing();
                if !leadership.leads {
                    self.pipeline.store().standing_other_than(leadership).await;
                    continue;
                }
                match self.poll().await {
                    Ok(Some(version)) => {
                        tracing::info!(%version, "the channel has a later version");
                    }
                    Ok(None) => {}
                    Err(error) => tracing::warn!("cannot check the release channel: {error}"),
                }
                tokio::time::sleep(INTERVAL).await;
            }
        })
    }

    /// Polls once. Returns the newer version written into the object, if any.
    async fn poll(&self) -> Result<Option<String>, ChannelError> {
        let key = ObjectKey::new(resources::CLUSTER_UPGRADES, "", CLUSTER);
        let view = self.pipeline.store().local();
        let Some(record) = view.get(&key.storage_key()) else { return Ok(None) };
        let upgrade: ClusterUpgrade =
            serde_json::from_slice(&record.value).map_err(ChannelError::StoredObject)?;
        let Some(channel) = &upgrade.spec.channel else { return Ok(None) };
        let file = self.read(&channel.url).await?;
        let version =
            if upgrade.spec.version.is_empty() { &self.running } else { &upgrade.spec.version };
        let current = OsRelease { version: version.clone(), ..OsRelease::default() };
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        let architectures = view.range(&prefix).filter_map(|record| {
            serde_json::from_slice::<Machine>(&record.value).ok()?.status?.architecture
        });
        let architectures = architectures.collect();
        let Some((version, spec)) =
            parse_newer_release(&file, &current, &architectures, &self.keys)?
        else {
            return Ok(None);
        };
        // The patch fails if the object has changed since it was read.
        let metadata = json!({"uid": upgrade.metadata.uid, "resourceVersion": record.mod_revision.0.to_string()});
        let patch = json!({"metadata": metadata, "spec": spec});
        let step = Step::Patch { key, subresource: None, patch };
        let user = User::system("controller:os-channel");
        step_executor::execute_step(&self.pipeline, &user, step).await?;
        Ok(Some(version))
    }

    async fn read(&self, url: &str) -> Result<Vec<u8>, ChannelError> {
        let mut body = self.images.file(&ArtifactSource::Url(url.to_owned())).await?.body;
        let mut contents = Vec::new();
        while let Some(chunk) = body.try_next().await? {
            contents.extend_from_slice(&chunk);
            if contents.len() > FILE_BYTES_MAX {
                return Err(ChannelError::TooLarge(url.to_owned()));
            }
        }
        Ok(contents)
    }
}

/// If the file's release is newer than the current one, returns its version and a merge patch of the spec for these
/// architectures.
fn parse_newer_release(
    file: &[u8],
    current: &OsRelease,
    architectures: &BTreeSet<String>,
    keys: &[[u8; 32]],
) -> Result<Option<(String, Value)>, ChannelError> {
    let offered: ClusterUpgradeSpec = serde_json::from_slice(file).map_err(ChannelError::Parse)?;
    let version = offered.version;
    if !(OsRelease { version: version.clone(), ..OsRelease::default() }).is_later_than(current) {
        return Ok(None);
    }
    if keys.is_empty() {
        return Err(ChannelError::NoKeys);
    }
    let verify = |image: &OsImage| match check_signature(image, keys) {
        Some(refusal) => {
            Err(ChannelError::Signature { version: version.clone(), finding: refusal.found })
        }
        None => Ok(json!(image)),
    };
    let image_for = |name: &String| match offered.architectures.get(name) {
        Some(release) => verify(&release.image),
        None => Err(ChannelError::NoImage { version: version.clone(), architecture: name.clone() }),
    };
    let mut spec = json!({"version": version, "image": null, "architectures": null});
    // The administrator has accepted losses only for the previous release.
    spec["acceptedLosses"] = Value::Null;
    if offered.architectures.is_empty() {
        spec["image"] = verify(&offered.image)?;
    } else if let [only] = Vec::from_iter(architectures)[..] {
        spec["image"] = image_for(only)?;
    } else {
        for name in architectures {
            // Machines compare an image with its version, so an entry's own version would allow a downgrade.
            spec["architectures"][name] = json!({"version": null, "image": image_for(name)?});
        }
    }
    Ok(Some((version, spec)))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use podium_init::os_image::signed_line;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};

    use super::*;

    #[test]
    fn channel_accepts_only_newer_signed_release() {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a key");
        let key: [u8; 32] = pair.public_key().as_ref().try_into().expect("32 bytes");
        let signature = STANDARD.encode(pair.sign(signed_line(&[0xab; 32]).as_bytes()));
        let file = |version: &str, digest: &str| {
            let digest = format!("sha256:{}", digest.repeat(32));
            json!({"version": version, "image": {"digest": digest, "signature": signature}})
                .to_string()
        };
        let known = OsRelease { version: "0.2.0".to_owned(), ..OsRelease::default() };
        let offered = |file: &str| {
            let offered = parse_newer_release(file.as_bytes(), &known, &BTreeSet::new(), &[key]);
            offered
                .map(|release| release.map(|(version, _)| version))
                .map_err(|error| error.to_string())
        };
        assert_eq!(offered(&file("0.10.0", "ab")), Ok(Some("0.10.0".to_owned())));
        assert_eq!(offered(&file("0.2.0", "ab")), Ok(None));
        assert_eq!(offered(&file("0.1.9", "ab")), Ok(None), "nobody is led back");
        assert!(offered(&file("0.3.0", "cd")).is_err(), "another image than the signed one");
        assert!(offered("<html>").is_err());
        assert!(
            parse_newer_release(file("0.3.0", "ab").as_bytes(), &known, &BTreeSet::new(), &[])
                .is_err(),
            "nobody is trusted"
        );
    }

    #[test]
    fn channel_selects_the_images_of_the_clusters_architectures() {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a key");
        let key: [u8; 32] = pair.public_key().as_ref().try_into().expect("32 bytes");
        let image = |byte: u8| {
            let signature = Some(STANDARD.encode(pair.sign(signed_line(&[byte; 32]).as_bytes())));
            let digest = format!("sha256:{}", format!("{byte:02x}").repeat(32));
            json!(OsImage { digest, signature, ..OsImage::default() })
        };
        let spec = |file: &Value, names: &[&str]| {
            let names = names.iter().map(ToString::to_string).collect();
            let offered = parse_newer_release(
                file.to_string().as_bytes(),
                &OsRelease::default(),
                &names,
                &[key],
            );
            offered
                .map(|release| release.expect("a newer release").1)
                .map_err(|error| error.to_string())
        };
        let mut file = json!({"version": "0.3.0", "image": image(1), "architectures": {
            "amd64": {"image": image(1)}, "arm64": {"version": "0.1.0", "image": image(2)},
        }});
        let single = json!({"version": "0.3.0", "image": image(2), "architectures": null, "acceptedLosses": null});
        assert_eq!(spec(&file, &["arm64"]), Ok(single));
        let mixed = json!({"version": "0.3.0", "image": null, "acceptedLosses": null, "architectures": {
            "amd64": {"version": null, "image": image(1)}, "arm64": {"version": null, "image": image(2)},
        }});
        assert_eq!(spec(&file, &["amd64", "arm64"]), Ok(mixed));
        assert_eq!(spec(&file, &["s390x"]), Err("0.3.0 has no image for s390x".to_owned()));
        file["architectures"]["arm64"]["image"]["signature"] = Value::Null;
        assert!(spec(&file, &["amd64", "arm64"]).is_err(), "one image is unsigned");
    }
}
