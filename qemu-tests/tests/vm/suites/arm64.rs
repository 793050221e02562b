//! A cluster that mixes architectures: an arm64 machine joins two x86-64 voters, runs pods, and is upgraded and rolled back with them.
//!
//! `make test-arm64` builds both images and runs it.

use std::path::Path;

use anyhow::{Context as _, ensure};
use podium_init::Architecture::{self, Amd64, Arm64};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::registry::content::busybox_for;
use podium_qemu_tests::scenario::{Rig, blank, image, refused};
use podium_qemu_tests::versions::{BaseImage, MACHINES};
use serde_json::{Value, json};

use crate::suites::parameters;

/// The index of the arm64 machine, n3.
const ARM: u16 = 2;

#[test]
fn mixed_cluster_runs_pods_and_upgrades() -> anyhow::Result<()> {
    let arm64_image = parameters::arm64_image()?;
    let images = [OsImage::open(&image()?)?, OsImage::open(&arm64_image)?];
    let options = ClusterOptions {
        machines: 3,
        expect: Some(2),
        join_only: vec![ARM],
        memory_mebibytes: 768,
        processors: 1,
        timings_factor: parameters::arm64_timings_factor()?,
        firmware: Firmware::Uefi,
        machine_images: vec![(ARM, arm64_image)],
        ..blank("vm-arm64")?
    };
    let mut rig = Rig::prepare(&options)?;
    rig.run(&[
        ("arm64 machine joins two amd64 voters", join),
        ("multi-architecture image answers through a Service", serve),
        ("image for the wrong architecture fails", wrong_architecture),
    ])?;
    upgrade_and_roll_back(&mut rig, &images).with_context(|| rig.cluster.consoles())
}

fn join(rig: &mut Rig) -> anyhow::Result<()> {
    (0..ARM).try_for_each(|machine| rig.cluster.machine(machine).power_on())?;
    rig.wait_ready()?;
    rig.wait_for_voters(&[0, 1])?;
    rig.cluster.machine(ARM).power_on()?;
    rig.wait_ready()?;
    rig.wait_for_voters(&[0, 1, ARM])?;
    for (node, architecture) in [("node/n1", "amd64"), ("node/n3", "arm64")] {
        for path in [r".metadata.labels.kubernetes\.io/arch", ".status.nodeInfo.architecture"] {
            let found = rig.field("default", node, path)?;
            ensure!(found == architecture, "{node} has {path}: {found}");
        }
    }
    let version = rig.cluster.api_of(ARM)?.get("/version")?.json()?;
    ensure!(version["platform"] == "linux/arm64", "{version}");
    Ok(())
}

/// A pod spec for a node of `architecture`, under the default seccomp profile.
fn pod_spec(image: &str, architecture: Architecture, script: &str) -> Value {
    json!({
        "nodeSelector": {"kubernetes.io/arch": architecture},
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": image, "command": ["/bin/sh", "-c", script]}],
    })
}

fn serve(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let both =
        [busybox_for(&cache, "library/both", Amd64)?, busybox_for(&cache, "library/both", Arm64)?];
    rig.cluster.registry().context("no registry")?.push_index(&both)?;
    for architecture in Architecture::ALL {
        let script = "uname -m > /tmp/index.html; exec httpd -f -p 80 -h /tmp";
        let (metadata, labels) = (json!({"name": architecture}), json!({"app": architecture}));
        let template =
            json!({"metadata": {"labels": labels}, "spec": pod_spec("both", architecture, script)});
        let items = json!([
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
             "spec": {"selector": {"matchLabels": labels}, "template": template}},
            {"apiVersion": "v1", "kind": "Service", "metadata": metadata,
             "spec": {"selector": labels, "ports": [{"port": 80}]}},
        ]);
        rig.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    }
    wait_for_services(rig)?;
    let status = rig.shell("default", "deploy/arm64", "cat /proc/self/status")?;
    ensure!(status.contains("Seccomp:\t2"), "the container has no seccomp filter: {status}");
    Ok(())
}

/// Waits until a pod of each architecture reaches the other's Service by name.
fn wait_for_services(rig: &mut Rig) -> anyhow::Result<()> {
    for (client, server) in [(Amd64, Arm64), (Arm64, Amd64)] {
        let answer = rig.until(&format!("the Service {server} to answer"), |rig| {
            let script = format!("timeout 20 wget -qO- http://{server}");
            rig.shell("default", &format!("deploy/{client}"), &script).map(Some)
        })?;
        ensure!(answer.trim() == server.kernel_name(), "the Service {server} answers {answer:?}");
    }
    Ok(())
}

fn wrong_architecture(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let registry = rig.cluster.registry().context("no registry")?;
    registry.push_index(&[busybox_for(&cache, "library/amd64-index", Amd64)?])?;
    registry.push(&busybox_for(&cache, "library/amd64-manifest", Amd64)?)?;
    for name in ["amd64-index", "amd64-manifest"] {
        let spec = pod_spec(name, Arm64, "true");
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        rig.apply(&pod.to_string())?;
    }
    let waits = |rig: &mut Rig, pod: &str, reason: &str| {
        rig.until(&format!("{pod} to report {reason}"), |rig| {
            let path = ".status.containerStatuses[0].state.waiting.reason";
            Ok((rig.field("default", pod, path)? == reason).then_some(()))
        })
    };
    waits(rig, "pod/amd64-index", "ImagePullBackOff")?;
    rig.until("an Event about the platform", |rig| {
        let events = rig.kubectl.run(&["events", "--for", "pod/amd64-index"])?;
        Ok(events.contains("no match for platform linux/arm64 in manifest").then_some(()))
    })?;
    waits(rig, "pod/amd64-manifest", "CrashLoopBackOff")?;
    let log = rig.until("the container's log", |rig| {
        Ok(Some(rig.kubectl.run(&["logs", "amd64-manifest"])?).filter(|log| !log.is_empty()))
    })?;
    ensure!(log == "exec /bin/sh: exec format error\n", "{log:?}");
    rig.kubectl.run(&["delete", "pod", "amd64-index", "amd64-manifest"]).map(drop)
}

/// Writes the version after `image` to `file`, and returns it as an argument.
fn write_next(image: &OsImage, file: &Path) -> anyhow::Result<String> {
    std::fs::write(file, BaseImage::read(image)?.derive(Default::default())?)?;
    Ok(file.display().to_string())
}

/// Returns each machine's running slot.
fn running(rig: &mut Rig) -> anyhow::Result<Vec<Value>> {
    rig.until("the Machines", |rig| {
        let machines = rig.list(MACHINES)?;
        Ok(Some(machines.iter().map(|it| it["status"]["os"]["running"].clone()).collect()))
    })
}

fn upgrade_and_roll_back(rig: &mut Rig, [amd64, arm64]: &[OsImage; 2]) -> anyhow::Result<()> {
    rig.wait_blessed(&amd64.version()?.to_string())?;
    let (before, next) = (running(rig)?, BaseImage::read(amd64)?.next().to_string());
    let folder = rig.cluster.layout().cluster();
    let amd64 = write_next(amd64, &folder.join("next-amd64.efi"))?;
    let arm64 = write_next(arm64, &folder.join("next-arm64.efi"))?;

    refused(rig.podium(&["upgrade", &amd64]), "no image for the architecture arm64 (n3)")?;
    let machines = rig.list(MACHINES)?;
    let is_untouched =
        |it: &Value| it["spec"]["os"].is_null() && it["status"]["os"]["other"].is_null();
    ensure!(machines.iter().all(is_untouched), "{machines:?}");
    println!("an upgrade without an arm64 image is rejected");

    print!("{}", rig.podium(&["upgrade", &arm64, &amd64])?);
    rig.wait_blessed(&next)?;
    let after = running(rig)?;
    ensure!(after[0] == after[1] && after[0]["digest"] != after[2]["digest"], "{after:?}");
    wait_for_services(rig)?;

    print!("{}", rig.podium(&["upgrade", "--rollback"])?);
    let back = running(rig)?;
    ensure!(back == before, "the machines run {back:?}, not {before:?}");
    wait_for_services(rig)
}
