//! Upload of OS image files to one machine of each architecture, which verifies the image and shares it with the others.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_client::exit::ExitReason;
use podium_client::https::HttpResponse;
use podium_image::checksum;
use podium_init::os_image::Manifest;
use podium_remedy::remedy;
use serde::Deserialize;

use super::super::objects::{MACHINES, Machine, find_leader};
use super::target::{self, ByArchitecture, Image, Release};
use super::{POLL_INTERVAL, findings};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, UploadProgress};
use crate::image::read_head;
use crate::progress;

/// An emulated machine writes an image, and reads it back, in a minute or two.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(600);

/// The image files of one command.
pub(super) struct Upload<'a> {
    pub(super) files: &'a [PathBuf],
    pub(super) accepted_losses: &'a [String],
    /// The digests that the ClusterUpgrade already requests.
    pub(super) requested_digests: &'a [&'a str],
}

/// The Status with which a machine rejects an image.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Rejection {
    details: RejectionDetails,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RejectionDetails {
    causes: Vec<Cause>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Cause {
    reason: String,
    message: String,
}

impl Upload<'_> {
    /// Provides one file for each architecture, after checking that none is missing.
    pub(super) fn provide_all(
        &self,
        api: &Api,
        fleet: &ByArchitecture<Vec<Machine>>,
    ) -> anyhow::Result<ByArchitecture<Release>> {
        let mut releases = ByArchitecture::new();
        for (architecture, file) in target::assign_files(self.files, fleet)? {
            let machines = &fleet[&architecture];
            let manifest = Manifest::read(&read_head(file)?).ok();
            findings::warn_of_older_machines(api, machines, manifest.as_ref());
            releases.insert(architecture, self.provide(api, file, machines, fleet.len() > 1)?);
        }
        Ok(releases)
    }

    /// Makes an OS image file available in the cluster, and returns its release. Unless one of `machines` has it, the
    /// file is uploaded to one, which reports its version. `is_mixed` is true for a cluster of several architectures.
    fn provide(
        &self,
        api: &Api,
        file: &Path,
        machines: &[Machine],
        is_mixed: bool,
    ) -> anyhow::Result<Release> {
        let digest =
            format!("sha256:{}", progress::during("reading the image", || checksum(file))?);
        let signature = read_signature(file)?;
        let image = Image::new(&digest, signature.as_ref());
        let is_wanted = is_mixed || self.requested_digests.contains(&digest.as_str());
        if let Some(version) = find_available(machines, &digest, is_wanted) {
            return Ok(Release { version: version.to_owned(), image });
        }
        let name = file.display();
        let receiver = choose_receiver(machines, &find_leader(api).unwrap_or_default())
            .with_context(|| {
                format!("no machine is ready to receive {name}; see `podium status`")
            })?;
        let mut query = format!("digest={digest}");
        if let Some(signature) = &signature {
            query += &format!("&signature={}", escaped(signature));
        }
        // An older machine neither refuses a loss nor understands this parameter.
        let checks_losses =
            |machine: &Machine| machine.name() == receiver && machine.has_build_record();
        if !self.accepted_losses.is_empty() && machines.iter().any(checks_losses) {
            query += &format!("&acceptedLosses={}", escaped(&self.accepted_losses.join(",")));
        }
        let version = progress::during(&format!("{receiver} is receiving {name}"), || {
            upload(api, &receiver, file, &query)?;
            wait_for_version(api, &receiver, &digest)
        })?;
        progress::note(format!("{receiver} has {version}"));
        Ok(Release { version, image })
    }
}

/// Returns the version of an image that needs no upload, because a ready machine can share it. An image that all
/// machines run is uploaded, and so refused. Neither condition applies to an image that `is_wanted` in any case: the
/// ClusterUpgrade requests it already, or it is for one of several architectures.
fn find_available<'a>(machines: &'a [Machine], digest: &str, is_wanted: bool) -> Option<&'a str> {
    let is_needed = machines.iter().any(|machine| machine.status.os.running.digest != digest);
    let mut sources =
        machines.iter().filter(|machine| is_wanted || (is_needed && machine.is_ready()));
    let slot = sources.find_map(|machine| machine.status.os.find_slot(digest))?;
    Some(&slot.version)
}

/// Reads `FILE.sig`, if it exists.
fn read_signature(file: &Path) -> anyhow::Result<Option<String>> {
    let mut path = file.as_os_str().to_owned();
    path.push(".sig");
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context(PathBuf::from(path).display().to_string()),
    }
}

/// Chooses the upload target with the least impact: a worker, or else a follower.
fn choose_receiver(machines: &[Machine], leader: &str) -> Option<String> {
    let ready = machines.iter().filter(|machine| machine.is_ready());
    let receiver = ready
        .min_by_key(|machine| (machine.name() == leader, machine.is_voter(), machine.name()))?;
    Some(receiver.name().to_owned())
}

/// Sends an image file to a machine, which verifies it.
fn upload(api: &Api, machine: &str, file: &Path, query: &str) -> anyhow::Result<()> {
    let image = File::open(file).with_context(|| file.display().to_string())?;
    let path = format!("{MACHINES}/{machine}/image?{query}");
    let response = api.upload(&path, &image, IMAGE_TIMEOUT, &UploadProgress::default())?;
    check_upload_response(machine, &response)
}

/// Checks the upload response. A rejection lists one reason per line.
fn check_upload_response(machine: &str, response: &HttpResponse) -> anyhow::Result<()> {
    // A body that is not a Status has no causes, and the HTTP code decides.
    let rejection = serde_json::from_slice(&response.body).unwrap_or_default();
    let causes = api::decode::<Rejection>(&rejection).unwrap_or_default().details.causes;
    if response.status != 422 || causes.is_empty() {
        return api::text(response).map(drop);
    }
    let format_cause = |cause: &Cause| format!("\n  {}: {}", cause.reason, cause.message);
    bail!("{machine} rejected the image{}", causes.iter().map(format_cause).collect::<String>())
}

/// Waits until the machine reports the uploaded image's version.
fn wait_for_version(api: &Api, machine: &str, digest: &str) -> anyhow::Result<String> {
    let version = progress::until(IMAGE_TIMEOUT, POLL_INTERVAL, || {
        let Machine { status, .. } = api.read_as(&format!("{MACHINES}/{machine}"))?;
        Ok(status.os.find_slot(digest).map(|slot| slot.version.clone()))
    })?;
    let timeout_message = remedy!(
        "timed out waiting for {machine} to report the image; see `podium logs {machine}`",
        machine
    )
    .to_string();
    version.ok_or_else(|| ExitReason::Late.because(timeout_message))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::tests::machine;
    use super::*;

    #[test]
    fn upload_prefers_worker_then_follower() {
        let mut machines = vec![machine("n1", true, "True", Value::Null)];
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n1"), "there is no other");
        machines.push(machine("n2", true, "True", Value::Null));
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n2"));
        machines.push(machine("n3", false, "Unknown", Value::Null));
        machines.push(machine("n4", false, "True", Value::Null));
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n4"));
    }

    #[test]
    fn image_that_a_machine_has_is_not_uploaded_again() {
        let slots = |running: &str, other: &str| json!({"running": {"digest": running}, "other": {"digest": other}});
        let is_available = |ready: &str, os: Value, is_wanted: bool| {
            find_available(&[machine("n1", true, ready, os)], "new", is_wanted).is_some()
        };
        assert!(is_available("True", slots("old", "new"), false), "it is staged");
        assert!(is_available("False", slots("old", "new"), true), "the machine reboots into it");
        assert!(is_available("True", slots("new", "old"), true), "the command is repeated");
        assert!(!is_available("False", slots("old", "new"), false), "no peer could fetch it");
        assert!(
            !is_available("True", slots("new", "old"), false),
            "the machine explains the refusal"
        );
        assert!(!is_available("True", slots("old", "older"), true));
    }

    #[test]
    fn image_rejection_lists_one_reason_per_line() {
        let cause =
            json!({"reason": "firmware", "message": "none; podium down, then podium up --uefi"});
        let body = json!({"details": {"causes": [cause]}}).to_string().into_bytes();
        let refused =
            check_upload_response("n1", &HttpResponse { status: 422, body }).expect_err("refused");
        let expected =
            "n1 rejected the image\n  firmware: none; podium down, then podium up --uefi";
        assert_eq!(refused.to_string(), expected);
    }
}
