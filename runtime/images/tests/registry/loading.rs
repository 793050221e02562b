//! Tests of image import, with skopeo's archives and invalid ones.

use std::process::Command;

use bytes::Bytes;
use futures::stream;
use podium_images::{ArchiveUpload, LoadError, LoadedArchive};
use serde_json::Value;

use super::*;

const NAME: &str = "k8s.gcr.io/redis:e2e";

/// Files by name.
type Files = BTreeMap<String, Vec<u8>>;

/// Makes the test independent of the host's free space.
fn roomy(config: &mut Config) {
    config.limits.free_percent = 0;
}

fn offline() -> Machine {
    let url = "https://127.0.0.1:1".to_owned();
    Machine::with(roomy, Mirror { url, ..Mirror::default() })
}

fn blob(content: &[u8]) -> String {
    format!("blobs/sha256/{}", Digest::of(content).hex())
}

fn layout(image: &TestImage, name: &str, architecture: &str) -> Files {
    let mut files = Files::new();
    let mut put = |kind: &str, content: Vec<u8>| {
        let kind = format!("application/vnd.oci.image.{kind}");
        let said =
            json!({"mediaType": kind, "digest": Digest::of(&content), "size": content.len()});
        files.insert(blob(&content), content);
        said
    };
    let rootfs = json!({"type": "layers", "diff_ids": image.diff_ids});
    let config = json!({"os": "linux", "architecture": architecture, "config": image.config, "rootfs": rootfs});
    let config = put("config.v1+json", config.to_string().into());
    let layers: Value =
        image.layers.iter().map(|it| put("layer.v1.tar+gzip", it.clone())).collect();
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
    let mut entry = put("manifest.v1+json", manifest.to_string().into());
    entry["annotations"] = json!({"org.opencontainers.image.ref.name": name});
    let index = json!({"schemaVersion": 2, "manifests": [entry]});
    files.insert("index.json".to_owned(), index.to_string().into());
    files.insert("oci-layout".to_owned(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec());
    files
}

fn tar(files: &Files) -> Vec<u8> {
    archive(&files.iter().map(|(name, it)| (name.as_str(), it.as_slice())).collect::<Vec<_>>())
}

async fn load(
    machine: &Machine,
    archive: &[u8],
    name: Option<&str>,
) -> Result<Vec<ContainerImage>, LoadError> {
    let name = name.map(|name| name.parse().unwrap());
    let offer = ArchiveUpload { bytes: archive.len() as u64, name, platform: amd64() };
    let pieces = archive.chunks(10_000).map(|piece| Ok(Bytes::copy_from_slice(piece)));
    machine.images.load(offer, stream::iter(pieces)).await
}

fn loaded(machine: &Machine) -> Vec<String> {
    machine.images.loaded().unwrap().iter().map(|image| image.reference.to_string()).collect()
}

#[tokio::test]
async fn archives_of_skopeo_are_loaded_under_their_own_names() {
    let (base, top) = (archive(&[("bin/tool", &noise(50_000))]), archive(&[("etc/word", b"top")]));
    // A duplicate layer, as real images have.
    let image = TestImage { config: json!({"Cmd": ["tool"]}), ..TestImage::default() }
        .with_layer(&base, gzip(&base))
        .with_layer(&top, gzip(&top))
        .with_layer(&top, gzip(&top));
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("source.tar");
    fs::write(&source, tar(&layout(&image, "app:1", "amd64"))).unwrap();
    for form in ["docker-archive", "oci-archive"] {
        let file = folder.path().join(form);
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["--insecure-policy", "copy", "--quiet"]);
        skopeo.arg(format!("oci-archive:{}", source.display()));
        assert!(
            skopeo.arg(format!("{form}:{}:shop/web:1", file.display())).status().unwrap().success()
        );
        let mut machine = offline();
        load(&machine, &fs::read(file).unwrap(), None).await.unwrap();
        assert!(names(machine.path("ingest")).is_empty(), "{form}");
        machine.reopen();
        assert_eq!(loaded(&machine), ["docker.io/shop/web:1"], "{form}");
        let image = machine.images.get(&"shop/web:1".parse().unwrap()).unwrap();
        assert_eq!(image.defaults.cmd, ["tool"]);
        let read = |name: &str| image.layers.iter().find_map(|it| fs::read(it.join(name)).ok());
        assert_eq!(
            (read("etc/word"), read("bin/tool")),
            (Some(b"top".into()), Some(noise(50_000)))
        );
    }
}

#[tokio::test]
async fn load_enforces_the_signature_policy() {
    let (mut machine, archive) = (offline(), tar(&layout(&redis(), NAME, "amd64")));
    load(&machine, &archive, None).await.unwrap();
    let (images, keys) = ("k8s.gcr.io".to_owned(), vec![vec![0; 91]]);
    machine.config.signatures = vec![podium_images::SignatureRule { images, keys }];
    machine.reopen();
    assert_eq!(machine.images.find_usable(&NAME.parse().unwrap(), &[]).await.unwrap(), None);
    let said = load(&machine, &archive, None).await.unwrap_err().to_string();
    assert!(said.contains("imageSignatures asks for a signature of k8s.gcr.io"), "{said}");
    load(&machine, &archive, Some("own.example/redis:1")).await.unwrap();
}

#[tokio::test]
async fn loaded_image_is_pinned_until_unloaded() {
    let (mut machine, name) = (offline(), NAME.parse().unwrap());
    load(&machine, &tar(&layout(&redis(), NAME, "amd64")), None).await.unwrap();
    machine.reopen();
    let mut collector =
        Collector::new(machine.images.clone(), Thresholds::default(), BTreeSet::new);
    let full = || Ok(DiskSpace { total_bytes: 1_000_000, free_bytes: 0 });
    for seconds in [0, 1000] {
        assert!(collector.run_pass(full, Duration::from_secs(seconds)).await.unwrap().is_some());
    }
    assert!(machine.images.unload(&name).unwrap());
    assert!(!machine.images.unload(&name).unwrap(), "it is loaded no more");
    assert!(machine.images.get(&name).is_some() && loaded(&machine).is_empty());
    collector.run_pass(full, Duration::from_secs(2000)).await.unwrap();
    assert_eq!(machine.images.get(&name), None);
}

#[tokio::test]
async fn pull_keeps_the_pin_unless_the_tag_has_moved() {
    let registry = TestRegistry::start().await;
    let machine = Machine::with(roomy, mirror(&registry));
    registry.publish("redis", "e2e", &redis());
    load(&machine, &tar(&layout(&redis(), NAME, "amd64")), None).await.unwrap();
    machine.pull(NAME).await.unwrap();
    assert_eq!(loaded(&machine), [NAME]);
    registry.publish("redis", "e2e", &TestImage { config: json!({}), ..redis() });
    machine.pull(NAME).await.unwrap();
    assert!(loaded(&machine).is_empty());
}

#[tokio::test]
async fn unnamed_image_needs_an_explicit_name() {
    let (machine, file) = (offline(), tar(&layout(&redis(), "latest", "amd64")));
    let refused = load(&machine, &file, None).await.unwrap_err().to_string();
    assert!(refused.contains("has a name"), "{refused}");
    let digest = load(&machine, &file, Some("app")).await.unwrap().remove(0).digest;
    load(&machine, &file, Some(&format!("other@{digest}"))).await.unwrap();
    let other = format!("docker.io/library/other@{digest}");
    assert_eq!(loaded(&machine), ["docker.io/library/app:latest", other.as_str()]);
}

#[tokio::test]
async fn invalid_archive_is_rejected_and_adds_no_names() {
    let good = layout(&redis(), NAME, "amd64");
    let with = |name: &str, content: Option<&[u8]>| {
        let mut files = good.clone();
        files.remove(name);
        files.extend(content.map(|content| (name.to_owned(), content.to_vec())));
        tar(&files)
    };
    let holding = |word: &str| {
        let holds = |content: &[u8]| String::from_utf8_lossy(content).contains(word);
        good.iter().find(|(_, content)| holds(content)).unwrap().0.clone()
    };
    let layer = blob(&redis().layers[1]);
    let lying = TestImage { diff_ids: vec![Digest::of(b"").to_string(); 2], ..redis() };
    let by_digest = format!("app@{}", Digest::of(b""));
    for (file, reason) in [
        (with(&layer, Some(b"other")), "layer digest mismatch"),
        (with(&holding("rootfs"), Some(b"{}")), "config digest mismatch"),
        (with(&holding("config.v1"), Some(b"{}")), "manifest digest mismatch"),
        (tar(&layout(&lying, NAME, "amd64")), "(diff id) digest mismatch"),
        (tar(&layout(&redis(), &by_digest, "amd64")), "manifest digest mismatch"),
        (tar(&layout(&redis(), NAME, "arm64")), "made for linux/arm64, not for linux/amd64"),
        (with(&layer, None), "has no file blobs/sha256/"),
        (with("index.json", None), "lists no image"),
        (with("index.json", Some(&vec![b' '; 5 << 20])), "has more than"),
        (gzip(&tar(&good)), "is compressed"),
        (noise(2000), "not a tar archive"),
    ] {
        let machine = offline();
        let refused = load(&machine, &file, None).await.unwrap_err().to_string();
        assert!(refused.contains(reason), "not {reason:?}, but {refused}");
        assert!(
            names(machine.path("names")).is_empty() && names(machine.path("ingest")).is_empty()
        );
    }
}

#[tokio::test]
async fn archive_with_wrong_or_excessive_length_is_rejected() {
    let machine = offline();
    for (bytes, reason) in [(3, "more than 3"), (5, "1 bytes are missing"), (1 << 60, "to spare")] {
        let offer = ArchiveUpload { bytes, name: None, platform: amd64() };
        let body = stream::iter([Ok(Bytes::from_static(b"four"))]);
        let refused = machine.images.load(offer, body).await.unwrap_err().to_string();
        assert!(refused.contains(reason), "not {reason:?}, but {refused}");
    }
}

#[tokio::test]
async fn archive_is_kept_for_other_machines_until_it_is_unloaded() {
    let machine = offline();
    let layer = archive(&[("file", b"text")]);
    let image = TestImage::default().with_layer(&layer, layer.clone());
    let uploaded = tar(&layout(&image, NAME, "amd64"));
    load(&machine, &uploaded, None).await.unwrap();
    let index = || -> Vec<LoadedArchive> {
        serde_json::from_reader(
            machine.images.open_layer_for_peer(&LoadedArchive::index_id()).unwrap(),
        )
        .unwrap()
    };
    let [kept] = &index()[..] else { panic!("one archive") };
    assert_eq!(
        machine.images.open_layer_for_peer(&kept.id).unwrap().metadata().unwrap().len(),
        uploaded.len() as u64
    );
    machine.images.unload(&NAME.parse().unwrap()).unwrap();
    assert!(index().is_empty() && machine.images.open_layer_for_peer(&kept.id).is_none());
}
