//! Release channel for automatic OS upgrades. Once an hour, the leader fetches the ClusterUpgrade's channel file and writes any newer
//! release into the object, which starts the upgrade.
//!
//! The file is JSON in the format of the object's `spec`:
//!
//! ```json
//! {"version": "0.2.0", "image": {"digest": "sha256:…", "signature": "…", "url": "https://…"}}
//! ```
//!
//! The server is untrusted. The image must be signed by a key in the machine config, and only newer versions are accepted, which prevents a
//! downgrade to a vulnerable release.

use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use podium_api::{Pipeline, User, step_executor};
use podium_images::{ArtifactSource, Images};
use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::CLUSTER;
use podium_types::{ClusterUpgrade, ObjectKey, OsRelease, Step};
use serde_json::json;

use super::preflight::signature;

/// Polling interval.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum size of the channel file, which describes one release.
const FILE_BYTES_MAX: usize = 64 * 1024;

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
                let standing = self.pipeline.store().standing();
                if !standing.leads {
                    self.pipeline.store().standing_other_than(standing).await;
                    continue;
                }
                match self.poll().await {
                    Ok(Some(version)) => {
                        tracing::info!(%version, "the channel has a later version");
                    }
                    Ok(None) => {}
                    Err(reason) => tracing::warn!("cannot check the release channel: {reason}"),
                }
                tokio::time::sleep(INTERVAL).await;
            }
        })
    }

    /// Polls once. Returns the newer version written into the object, if any.
    async fn poll(&self) -> Result<Option<String>, String> {
        let key = ObjectKey::new(resources::CLUSTER_UPGRADES, "", CLUSTER);
        let view = self.pipeline.store().local();
        let Some(record) = view.get(&key.storage_key()) else { return Ok(None) };
        let upgrade: ClusterUpgrade =
            serde_json::from_slice(&record.value).map_err(|error| error.to_string())?;
        let Some(channel) = &upgrade.spec.channel else { return Ok(None) };
        let file = self.read(&channel.url).await?;
        let here = OsRelease { version: self.running.clone(), ..OsRelease::default() };
        let known = upgrade.spec.release().unwrap_or(here);
        let Some(OsRelease { version, image }) = newer_release(&file, &known, &self.keys)? else {
            return Ok(None);
        };
        // The patch fails if the object has changed since it was read.
        let metadata = json!({"uid": upgrade.metadata.uid, "resourceVersion": record.mod_revision.0.to_string()});
        let patch = json!({"metadata": metadata, "spec": {"version": version, "image": image}});
        let step = Step::Patch { key, subresource: None, patch };
        let user = User::system("controller:os-channel");
        step_executor::make(&self.pipeline, &user, step).await.map_err(|status| status.message)?;
        Ok(Some(version))
    }

    async fn read(&self, url: &str) -> Result<Vec<u8>, String> {
        let file = self.images.file(&ArtifactSource::Url(url.to_owned())).await;
        let mut body = file.map_err(|error| error.to_string())?.body;
        let mut whole = Vec::new();
        while let Some(piece) = body.try_next().await.map_err(|error| error.to_string())? {
            whole.extend_from_slice(&piece);
            if whole.len() > FILE_BYTES_MAX {
                return Err(format!("{url} has more than {FILE_BYTES_MAX} bytes"));
            }
        }
        Ok(whole)
    }
}

/// Returns the file's release if it is newer than the known one.
fn newer_release(
    file: &[u8],
    known: &OsRelease,
    keys: &[[u8; 32]],
) -> Result<Option<OsRelease>, String> {
    let offered: OsRelease = serde_json::from_slice(file)
        .map_err(|error| format!("cannot parse the channel file: {error}"))?;
    if !offered.is_later_than(known) {
        return Ok(None);
    }
    if keys.is_empty() {
        return Err(
            "a release channel requires cluster.upgradeKeys in the machine config".to_owned()
        );
    }
    match signature(&offered.image, keys) {
        Some(refusal) => Err(format!("{}: {}", offered.version, refusal.found)),
        None => Ok(Some(offered)),
    }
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
            let offered = newer_release(file.as_bytes(), &known, &[key]);
            offered.map(|release| release.map(|release| release.version))
        };
        assert_eq!(offered(&file("0.10.0", "ab")), Ok(Some("0.10.0".to_owned())));
        assert_eq!(offered(&file("0.2.0", "ab")), Ok(None));
        assert_eq!(offered(&file("0.1.9", "ab")), Ok(None), "nobody is led back");
        assert!(offered(&file("0.3.0", "cd")).is_err(), "another image than the signed one");
        assert!(offered("<html>").is_err());
        assert!(
            newer_release(file("0.3.0", "ab").as_bytes(), &known, &[]).is_err(),
            "nobody is trusted"
        );
    }
}
