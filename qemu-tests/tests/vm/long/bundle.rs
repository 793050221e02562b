//! Offline workflow test with only the `podium` CLI: a bundle is booted, saved as a snapshot with its image, and restored beside the
//! original.

use anyhow::{Context as _, ensure};
use podium_local_cluster::layout::Layout;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{POD_LIMIT, image, podium, project};
use podium_qemu_tests::tools::Tool;
use serde_json::Value;

const IMAGE: &str = "nowhere.invalid/bundled:1";
const NAMES: [&str; 2] = ["vm-bundle", "vm-bundle-again"];

/// Stops the test's clusters on drop.
struct Rigs;

impl Rigs {
    fn clear(&self) {
        for name in NAMES {
            let _ = podium(&["down", "--name", name, "--force", "--delete"]);
        }
        let _ = podium(&["snapshot", "remove", NAMES[0]]);
    }
}

impl Drop for Rigs {
    fn drop(&mut self) {
        self.clear();
    }
}

fn pod(name: &str, policy: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{restartPolicy: Never, containers: [\
         {{name: it, image: '{IMAGE}', imagePullPolicy: {policy}, command: [grep, -x, bundled, /etc/label]}}]}}}}"
    )
}

fn succeeds(kubectl: &Tool, pod: &str) -> anyhow::Result<()> {
    kubectl.run(&["wait", "--for=create", pod, POD_LIMIT])?;
    kubectl.run(&["wait", "--for=jsonpath={.status.phase}=Succeeded", pod, POD_LIMIT]).map(drop)
}

#[test]
fn bundle_boots_clusters_with_its_images() -> anyhow::Result<()> {
    let (rigs, work) = (Rigs, tempfile::tempdir()?);
    rigs.clear();
    let file = |name: &str| work.path().join(name).display().to_string();
    let (bundle, manifests, archive) = (file("bundle"), file("pod.yaml"), file("image.tar"));
    let layout = |name| Layout::new(&project().join(".podium"), name);
    let cache = layout(NAMES[0])?.cache();
    let kubectl = |name| Tool::kubectl(&cache, 37, &layout(name)?.kubeconfig());
    content::labelled(&cache, "bundled", "bundled")?.write_archive(IMAGE, archive.as_ref())?;
    std::fs::write(&manifests, pod("first", "IfNotPresent"))?;
    let image = image()?.display().to_string();
    podium(&["bundle", &bundle, "--apply", &manifests, "--from", &archive, "--image", &image])?;

    podium(&["up", "--offline", "--name", NAMES[0], "--nodes", "1", "--bundle", &bundle])?;
    succeeds(&kubectl(NAMES[0])?, "pod/first")?;

    podium(&["snapshot", "save", NAMES[0], "--name", NAMES[0]])?;
    podium(&["snapshot", "load", NAMES[0], "--name", NAMES[1], "--image", &image])?;
    kubectl(NAMES[1])?.feed(&["apply", "-f", "-"], &pod("second", "Never"))?;
    succeeds(&kubectl(NAMES[1])?, "pod/second")?;
    ensure!(!kubectl(NAMES[0])?.run(&["get", "pods"])?.contains("second"), "the two are one");

    podium(&["down", "--name", NAMES[0], "--force"])?;
    let listed: Value = serde_json::from_str(&podium(&["list", "--output", "json"])?)?;
    let all = listed["clusters"].as_array().context("a list")?;
    let state = |name| all.iter().find(|it| it["name"] == name).and_then(|it| it["state"].as_str());
    ensure!(NAMES.map(state) == [Some("down"), Some("up")], "{listed}");
    Ok(())
}
