//! Test of `podium load`, which distributes container images without a registry.

use anyhow::ensure;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, refused};
use serde_json::{Value, json};

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("a loaded image runs on all machines without a registry", a_loaded_image_runs_everywhere)];

fn a_loaded_image_runs_everywhere(rig: &mut Rig) -> anyhow::Result<()> {
    const IMAGE: &str = "nowhere.invalid/loaded:1";
    let (label, file) = (getrandom::u64()?.to_string(), tempfile::NamedTempFile::new()?);
    let path = file.path().display().to_string();
    std::fs::write(&path, "something else")?;
    refused(rig.podium(&["load", &path]), "n3: not a tar archive")?;
    let image = content::labelled(&rig.cluster.layout().cache(), "loaded", &label)?;
    image.write_archive(IMAGE, file.path())?;
    rig.podium(&["load", &path])?;
    let loaded: Value = serde_json::from_str(&rig.podium(&["load", "--output", "json"])?)?;
    ensure!(loaded["images"][0]["name"] == IMAGE, "{loaded}");
    ensure!(loaded["images"][0]["machines"] == json!(["n1", "n2", "n3"]), "{loaded}");
    let pod = |node: &str| {
        let command = ["grep", "-x", &label, "/etc/label"];
        let container =
            json!({"name": "it", "image": IMAGE, "imagePullPolicy": "Never", "command": command});
        let spec = json!({"nodeName": node, "restartPolicy": "Never", "containers": [container]});
        let metadata = json!({"name": format!("loaded-{node}"), "labels": {"app": "loaded"}});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string()
    };
    rig.apply(&["n1", "n2", "n3"].map(pod).concat())?;
    let succeeded = "--for=jsonpath={.status.phase}=Succeeded";
    rig.kubectl.run(&["wait", succeeded, "pod", "-l", "app=loaded", POD_LIMIT])?;
    rig.kubectl.run(&["delete", "pod", "-l", "app=loaded"])?;
    rig.podium(&["unload", IMAGE])?;
    refused(rig.podium(&["unload", IMAGE]), "is not loaded").map(drop)
}
