//! Tests of image access: signatures, pull credentials and layer integrity.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_images::SignatureRule;
use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use serde_json::Value;

use super::*;

const NAME: &str = "k8s.gcr.io/redis:e2e";
const SIGNS: &str = "https://sigstore.dev/cosign/sign/v1";

fn rule(key: &KeyPair) -> Vec<SignatureRule> {
    vec![SignatureRule {
        images: "k8s.gcr.io".to_owned(),
        keys: vec![key.subject_public_key_info()],
    }]
}

fn asking_for(key: &KeyPair, registry: &TestRegistry) -> Machine {
    Machine::with(|config| config.signatures = rule(key), mirror(registry))
}

/// A manifest with `content` as its only layer.
fn holding(registry: &TestRegistry, content: &str, mut layer: Value) -> Vec<u8> {
    let digest = Digest::of(content.as_bytes());
    registry.put(&format!("/v2/redis/blobs/{digest}"), content.into());
    (layer["digest"], layer["size"]) = (json!(digest), json!(content.len()));
    json!({"schemaVersion": 2, "layers": [layer]}).to_string().into()
}

/// Publishes a signature for the image with digest `of`, under the signature tag of the image with digest `at`.
fn sign(registry: &TestRegistry, key: &KeyPair, of: &Digest, at: &Digest) {
    let critical = json!({"image": {"docker-manifest-digest": of}, "type": "cosign container image signature"});
    let payload = json!({"critical": critical, "optional": null}).to_string();
    let signature = STANDARD.encode(key.sign(payload.as_bytes()).unwrap());
    let layer = json!({"annotations": {"dev.cosignproject.cosign/signature": signature}});
    let manifest = holding(registry, &payload, layer);
    registry.put(&format!("/v2/redis/manifests/sha256-{}.sig", at.hex()), manifest);
}

/// An index with one bundle that attests `predicate` for the image.
fn bundle(registry: &TestRegistry, key: &KeyPair, image: &Digest, predicate: &str) -> Vec<u8> {
    let subject = json!([{"digest": {"sha256": image.hex()}}]);
    let payload = json!({"subject": subject, "predicateType": predicate}).to_string();
    let message = format!("DSSEv1 28 application/vnd.in-toto+json {} {payload}", payload.len());
    let signatures = json!([{"sig": STANDARD.encode(key.sign(message.as_bytes()).unwrap())}]);
    let envelope = json!({"payload": STANDARD.encode(payload), "signatures": signatures});
    let layer = json!({"mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json"});
    let manifest = holding(registry, &json!({"dsseEnvelope": envelope}).to_string(), layer);
    let digest = Digest::of(&manifest);
    registry.put(&format!("/v2/redis/manifests/{digest}"), manifest);
    json!({"schemaVersion": 2, "manifests": [{"digest": digest}]}).to_string().into()
}

async fn is_usable(machine: &Machine, name: &str, logins: &[Credential]) -> bool {
    machine.images.find_usable(&name.parse().unwrap(), logins).await.unwrap().is_some()
}

#[tokio::test]
async fn pull_requires_a_matching_signature_by_a_configured_key() {
    let (registry, key) = (TestRegistry::start().await, KeyPair::generate().unwrap());
    let image = Digest::of(&registry.publish("redis", "e2e", &redis()));
    let machine = asking_for(&key, &registry);
    assert!(refused(machine.pull(NAME).await).ends_with("for k8s.gcr.io (0 other signatures)"));
    for (key, of) in [(&KeyPair::generate().unwrap(), &image), (&key, &Digest::of(b"another"))] {
        sign(&registry, key, of, &image);
        assert!(refused(machine.pull(NAME).await).ends_with("(1 other signatures)"));
    }
    let among = machine.images.pull_among(&NAME.parse().unwrap(), &amd64(), &[]).await;
    assert!(refused(among).contains("is not signed"));
    assert_eq!(names(machine.path("layers")), Vec::<String>::new());
    sign(&registry, &key, &image, &image);
    machine.pull(NAME).await.unwrap();
    assert!(is_usable(&machine, NAME, &[]).await);
}

#[tokio::test]
async fn signature_bundle_is_accepted_and_attestation_is_not() {
    for place in ["referrers/sha256:", "manifests/sha256-"] {
        let (registry, key) = (TestRegistry::start().await, KeyPair::generate().unwrap());
        let image = Digest::of(&registry.publish("redis", "e2e", &redis()));
        let (machine, path) =
            (asking_for(&key, &registry), format!("/v2/redis/{place}{}", image.hex()));
        registry.put(&path, bundle(&registry, &key, &image, "https://spdx.dev/Document"));
        assert!(refused(machine.pull(NAME).await).ends_with("(1 other signatures)"));
        registry.put(&path, bundle(&registry, &key, &image, SIGNS));
        machine.pull(NAME).await.unwrap();
    }
}

#[tokio::test]
async fn stored_image_also_requires_a_signature() {
    let (registry, key) = (TestRegistry::start().await, KeyPair::generate().unwrap());
    let image = Digest::of(&registry.publish("redis", "e2e", &redis()));
    let mut machine = Machine::of(&registry);
    machine.pull(NAME).await.unwrap();
    machine.config.signatures = rule(&key);
    machine.reopen();
    for name in [NAME, &format!("k8s.gcr.io/other@{image}")] {
        assert!(!is_usable(&machine, name, &[]).await, "{name}");
        assert!(refused(machine.pull(name).await).contains("is not signed"));
    }
    sign(&registry, &key, &image, &image);
    machine.pull(NAME).await.unwrap();
    machine.reopen();
    assert!(is_usable(&machine, NAME, &[]).await);
    machine.config.signatures = rule(&KeyPair::generate().unwrap());
    machine.reopen();
    assert!(!is_usable(&machine, NAME, &[]).await, "its key was taken out");
}

#[tokio::test]
async fn stored_private_image_requires_valid_credentials() {
    let (private, own) = (TestRegistry::start().await, TestRegistry::start().await);
    let image = Digest::of(&private.publish("redis", "e2e", &redis()));
    let machine = Machine::with(|it| it.certificates = private.ca.clone() + &own.ca, mirror(&own));
    let name = format!("{}/redis:e2e", private.address);
    let login = |password: &str| [Credential { username: "ada".into(), password: password.into() }];
    let (first, second) = (login("first"), login("second"));
    let pull = async |logins: &[Credential]| {
        machine.images.pull(&name.parse().unwrap(), &amd64(), logins.first()).await
    };
    private.change(|it| it.basic = Some("ada:first".to_owned()));
    pull(&first).await.unwrap();
    assert!(is_usable(&machine, &name, &first).await);

    // Try by digest, and through an index in the attacker's registry.
    let entry = json!({"digest": image, "platform": {"os": "linux", "architecture": "amd64"}});
    let index = json!({"schemaVersion": 2, "manifests": [entry]});
    own.put("/v2/thief/manifests/index", index.to_string().into());
    // And by a tag for which that registry reports the digest.
    own.change(|it| it.head_digest = Some(image.clone()));
    let by_digest = format!("{}/redis@{image}", private.address);
    let thief = format!("{}/thief", own.address);
    for name in [&name, &by_digest, &format!("{thief}@{image}"), &format!("{thief}:index")] {
        assert!(!is_usable(&machine, name, &[]).await && !is_usable(&machine, name, &second).await);
        refused(machine.pull(name).await);
    }

    private.change(|it| it.basic = Some("ada:second".to_owned()));
    private.requests();
    pull(&second).await.unwrap();
    let layer = Digest::of(&redis().layers[0]);
    assert!(private.requests().iter().all(|path| !path.contains(layer.as_str())));
    assert!(is_usable(&machine, &name, &second).await && !is_usable(&machine, &name, &[]).await);
    private.change(|it| it.basic = None);
    pull(&[]).await.unwrap();
    pull(&first).await.unwrap();
    assert!(is_usable(&machine, &name, &[]).await, "it is public now");
}

#[tokio::test]
async fn corrupt_layer_is_detected_and_pulled_again() {
    let registry = TestRegistry::start().await;
    registry.publish("redis", "e2e", &redis());
    let mut machine = Machine::of(&registry);
    let program = machine.pull(NAME).await.unwrap().layers[0].join("bin/redis");
    let spoilers: [fn(&Path) -> std::io::Result<()>; 4] = [
        |file| fs::write(file, "pregram"),
        |file| fs::remove_file(file),
        |file| fs::write(file.with_file_name("more"), ""),
        |file| fs::set_permissions(file, fs::Permissions::from_mode(0o4644)),
    ];
    for (number, spoil) in spoilers.into_iter().enumerate() {
        machine.reopen();
        assert!(is_usable(&machine, NAME, &[]).await);
        spoil(&program).unwrap();
        machine.reopen();
        // With `imagePullPolicy: Always`, the stored image is not checked first.
        assert!(number == 0 || !is_usable(&machine, NAME, &[]).await);
        registry.requests();
        machine.pull(NAME).await.unwrap();
        assert_eq!(fs::read_to_string(&program).unwrap(), "program");
        assert_eq!(
            registry.requests().len(),
            4,
            "tag, manifest, configuration, and that layer alone"
        );
    }
    // A store written by an older version has no checksums.
    fs::remove_dir_all(machine.path("sums")).unwrap();
    machine.reopen();
    assert!(is_usable(&machine, NAME, &[]).await);
    assert_eq!(names(machine.path("sums")), names(machine.path("layers")));
}
