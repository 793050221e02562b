//! Compatibility tests for the node-local state of earlier releases: keys, pod records, the image store and the persistent machine log
//! (flight recorder).

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_compatibility::Fixture;
use podium_dataplane::overlay::PrivateKey;
use podium_images::{Config, Images, Reference};
use podium_init::flight_recorder;
use podium_peer::NodeKey;
use podium_pod_lifecycle::PodRecord;
use podium_shim_protocol::record;
use serde_json::json;

use crate::string;

#[test]
fn pod_records_from_earlier_release_match_their_pod_status() {
    for fixture in Fixture::all() {
        assert!(fixture.pods().count() >= 3);
        for pod in fixture.pods() {
            let file = fixture.path(&format!("pods/{}/record", string(&pod["metadata"]["uid"])));
            let record = record::read::<PodRecord>(&file).expect("the record decodes");
            let record = record.expect("the record exists").into_latest();
            assert_eq!(pod["metadata"]["name"], record.name);
            let status = &pod["status"]["containerStatuses"][0];
            let container = &record.containers[string(&status["name"])];
            assert_eq!(status["imageID"], container.image.as_ref().expect("an image").id);
            if let Some(terminated) = status["state"].get("terminated") {
                let ended = container.ended.as_ref().expect("a termination");
                assert_eq!(terminated["exitCode"], ended.exit.code);
                assert_eq!(terminated["reason"], ended.reason);
            } else {
                assert_eq!(pod["status"]["podIP"], json!(record.addresses.first()));
            }
        }
    }
}

#[tokio::test]
async fn stored_image_is_usable_without_a_pull() {
    for fixture in Fixture::all() {
        let images =
            Images::open(fixture.path("images"), Config::default()).expect("the store opens");
        let reference: Reference = "tiny:1".parse().expect("a reference");
        let image = images.find_usable(&reference, &[]).await.expect("the layers are readable");
        let image = image.expect("the records decode and the layer checksums match");
        assert_eq!(image.defaults.env, ["COLOR=blue"]);
        assert_eq!(image.defaults.user, "1000");
        let read = |path| image.layers.iter().find_map(|it| fs::read_to_string(it.join(path)).ok());
        assert_eq!(read("etc/kept").as_deref(), Some("lower"));
        assert_eq!(read("opt/added").as_deref(), Some("upper"));
        assert_eq!(images.loaded().expect("the names decode").contains(&image), fixture.is_full());

        let pod = &fixture.report["objects"]["/api/v1/namespaces/default/pods/tiny"];
        let reported = string(&pod["status"]["containerStatuses"][0]["imageID"]);
        let pulled = images.get(&reported.parse().expect("a reference")).expect(reported);
        assert_eq!(pulled.layers, image.layers);
    }
}

#[test]
fn boot_log_from_earlier_release_is_readable() {
    for fixture in Fixture::full() {
        let boots = flight_recorder::boots(&fixture.path("recorder"));
        let machine = &fixture.report["objects"]["/apis/podium.dev/v1/machines/n1"];
        assert_eq!(machine["status"]["version"], boots[0].about.version);
        assert!(boots[0].cause().contains("power button"), "{}", boots[0].cause());
        let recorded: Vec<String> = boots[0].lines().iter().map(ToString::to_string).collect();
        let log = string(&fixture.report["log"]).lines();
        let reported: Vec<&str> = log.filter(|line| line.starts_with('[')).collect();
        assert!(reported.len() > 10);
        assert_eq!(recorded[..reported.len()], reported);
    }
}

#[test]
fn private_keys_from_earlier_release_match_their_public_keys() {
    for fixture in Fixture::all() {
        let spec = &fixture.report["objects"]["/apis/podium.dev/v1/machines/n1"]["spec"];
        let identity = fs::read(fixture.path("identity/node.key")).expect("read the key");
        let identity = NodeKey::from_pkcs8(&identity).expect("the identity key decodes");
        assert_eq!(spec["identityKey"], STANDARD.encode(identity.public()));
        let overlay =
            fs::read_to_string(fixture.path("identity/overlay.key")).expect("read the key");
        let overlay: PrivateKey = overlay.trim().parse().expect("the WireGuard key decodes");
        assert_eq!(spec["publicKey"], overlay.public().to_string());
    }
}
