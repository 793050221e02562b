//! Upgrade validation test: each invalid image is promptly rejected by the expected check, without writing to the boot partition.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http::header::{CONTENT_LENGTH, EXPECT};
use podium_client::https::{HttpResponse, HttpsClient};
use podium_init::config::LEVEL;
use podium_init::os_image::{HEAD_BYTES, STORE_LEVEL, signed_line};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::disk::partition;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank, image};
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

/// Rejection deadline on real hardware; scaled for emulation.
const LIMIT: Duration = Duration::from_secs(5);

/// Returns the only trusted signing key.
fn key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a key")
}

fn another_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[2; 32]).expect("a key")
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("32 bytes")
}

/// An upload and its declared metadata.
struct ImageUpload {
    body: Vec<u8>,
    /// The length that the sender declares.
    length: usize,
    digest: String,
    signature: Option<String>,
}

impl ImageUpload {
    /// Builds an upload with correct metadata.
    fn of(body: Vec<u8>) -> Self {
        let (length, sum) = (body.len(), sha256(&body));
        let digest = signed_line(&sum).rsplit(' ').next().unwrap_or_default().to_owned();
        Self { body, length, digest, signature: Some(sign(&key(), sum)) }
    }
}

fn sign(key: &Ed25519KeyPair, sha256: [u8; 32]) -> String {
    STANDARD.encode(key.sign(signed_line(&sha256).as_bytes()))
}

/// Uploads an image, sending the body only if the server asks for it. An early rejection requires a new request.
fn send(api: &HttpsClient, offer: &ImageUpload) -> anyhow::Result<HttpResponse> {
    let ImageUpload { body, length, digest, signature } = offer;
    let signature = signature.as_deref().unwrap_or_default();
    let signature = signature.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    let path =
        format!("/apis/podium.dev/v1/machines/n1/image?digest={digest}&signature={signature}");
    let head = Request::post(path)
        .header(CONTENT_LENGTH, *length)
        .header(EXPECT, "100-continue")
        .body(())?;
    let mut upload = match api.session()?.begin(head)?.wait_for_continue()? {
        Ok(upload) => upload,
        Err(response) => return Ok(response),
    };
    upload.write(body.clone())?;
    upload.finish()
}

/// Returns the names of the checks that rejected an image.
fn refused_by(answer: &HttpResponse) -> anyhow::Result<Vec<String>> {
    let text = String::from_utf8_lossy(&answer.body);
    ensure!(answer.status == 422, "HTTP {}: {text}", answer.status);
    let status: serde_json::Value = serde_json::from_slice(&answer.body)?;
    let causes = status["details"]["causes"].as_array().context("no causes")?;
    println!("{}", status["message"]);
    Ok(causes.iter().filter_map(|it| it["reason"].as_str().map(str::to_owned)).collect())
}

/// Captures the exact contents of the boot partition, for comparison.
fn boot_partition(disk: &Path) -> anyhow::Result<Vec<u8>> {
    let place = partition(disk, 1)?;
    let mut bytes = vec![0; usize::try_from(place.end - place.start)?];
    File::open(disk)?.read_exact_at(&mut bytes, place.start)?;
    Ok(bytes)
}

/// Replaces text in an image's metadata without changing its length.
fn altered(image: &[u8], from: &str, to: &str) -> anyhow::Result<Vec<u8>> {
    ensure!(from.len() == to.len(), "{from} and {to} have two lengths");
    let at = image.windows(from.len()).position(|window| window == from.as_bytes());
    let at = at.with_context(|| format!("the image does not say {from}"))?;
    let mut image = image.to_vec();
    image[at..at + to.len()].copy_from_slice(to.as_bytes());
    Ok(image)
}

/// Returns invalid uploads, each with the check that must reject it.
fn bad_offers(shipped: &[u8]) -> anyhow::Result<Vec<(&'static str, &'static str, ImageUpload)>> {
    let own = format!("version={}", env!("CARGO_PKG_VERSION"));
    let newer = altered(shipped, &own, "version=0.9.9")?;
    let head = &newer[..2 * HEAD_BYTES];
    ensure!(!head.ends_with(b"#"), "the image has to be spoiled in another way");
    let good = || ImageUpload::of(head.to_vec());
    let says = |from: &str, to: &str| anyhow::Ok(ImageUpload::of(altered(head, from, to)?));
    let signed = |key: &Ed25519KeyPair, sum| Some(sign(key, sum));
    Ok(vec![
        ("digest", "it names no digest", ImageUpload { digest: "sha256:12".to_owned(), ..good() }),
        ("signature", "nobody has signed it", ImageUpload { signature: None, ..good() }),
        (
            "signature",
            "somebody else has signed it",
            ImageUpload { signature: signed(&another_key(), sha256(head)), ..good() },
        ),
        (
            "signature",
            "another image was signed",
            ImageUpload { signature: signed(&key(), sha256(b"another")), ..good() },
        ),
        ("room", "it is larger than the partition", ImageUpload { length: 200 << 20, ..good() }),
        ("image", "it is a script", ImageUpload::of(b"#!/bin/sh\n".repeat(1000))),
        ("image", "it is another program for UEFI", says(".podium", ".foreig")?),
        ("version", "it is what runs", ImageUpload::of(shipped[..2 * HEAD_BYTES].to_vec())),
        (
            "architecture",
            "it is for another processor",
            says("architecture=amd64", "architecture=arm64")?,
        ),
        (
            "config",
            "it does not read the config",
            says(
                &format!("\nconfig={LEVEL}"),
                &format!("\nconfig={}", "0".repeat(LEVEL.to_string().len())),
            )?,
        ),
        (
            "store",
            "it does not read the store",
            says(&format!("\nstore={STORE_LEVEL}"), "\nstore=1")?,
        ),
        ("drivers", "it has no driver for the disk", says("virtio_blk", "virtio_xyz")?),
        (
            "digest",
            "it is not what was named",
            ImageUpload { body: [&head[..head.len() - 1], b"#"].concat(), ..good() },
        ),
        ("image", "it was cut off before its digest was taken", good()),
    ])
}

fn bad_upgrades_are_refused_and_nothing_is_written(rig: &mut Rig) -> anyhow::Result<()> {
    let path = image()?.join(format!("podium-{}.efi", env!("CARGO_PKG_VERSION")));
    let shipped = std::fs::read(&path).with_context(|| path.display().to_string())?;
    let offers = bad_offers(&shipped)?;
    let api = rig.cluster.api()?;
    let early = ImageUpload::of(altered(&shipped[..2 * HEAD_BYTES], "version=0", "version=1")?);
    ensure!(refused_by(&send(&api, &early)?)? == ["fallback"], "it is not blessed yet");
    let blessed = "--for=jsonpath={.status.os.running.blessed}=true";
    rig.kubectl.run(&["wait", blessed, "machine/n1", POD_LIMIT])?;

    let disk = rig.cluster.machine(0).disk();
    let before = boot_partition(&disk)?;
    let limit = LIMIT * rig.cluster.accelerator().0.timings_factor();
    for (check, what, offer) in offers {
        let began = Instant::now();
        let answer = send(&api, &offer).with_context(|| what.to_owned())?;
        let (checks, took) =
            (refused_by(&answer).with_context(|| what.to_owned())?, began.elapsed());
        ensure!(checks == [check], "{what}: refused by {checks:?}");
        ensure!(took <= limit, "{what}: refused after {took:?}");
    }
    ensure!(boot_partition(&disk)? == before, "the boot partition has changed");

    // Positive control: the same upload without a defect.
    let own = format!("version={}", env!("CARGO_PKG_VERSION"));
    let good = ImageUpload::of(altered(&shipped, &own, "version=0.9.9")?);
    let answer = send(&api, &good)?;
    ensure!(answer.status == 200, "{}", String::from_utf8_lossy(&answer.body));
    ensure!(boot_partition(&disk)? != before, "nothing was written");
    let staged = format!("--for=jsonpath={{.status.os.other.digest}}={}", good.digest);
    rig.kubectl.run(&["wait", &staged, "machine/n1", POD_LIMIT])?;
    Ok(())
}

#[test]
fn machine_rejects_invalid_upgrade_images() -> anyhow::Result<()> {
    let options = ClusterOptions {
        firmware: Firmware::Uefi,
        edit_config: |config| {
            config.cluster.upgrade_keys = vec![STANDARD.encode(key().public_key())];
        },
        ..blank("vm-refusals")?
    };
    Rig::boot(&options)?.run(&[(
        "bad upgrades are refused and nothing is written",
        bad_upgrades_are_refused_and_nothing_is_written,
    )])
}
