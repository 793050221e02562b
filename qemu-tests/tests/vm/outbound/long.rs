//! Outbound scenarios that boot their own cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Machine;
use podium_local_cluster::cluster::{HOST_ADDRESS, HOST_NAME, Outbound};
use podium_local_cluster::topology::Subnet;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank, podium, project, refused};
use podium_qemu_tests::tools::Tool;

use super::servers::{self, BODY_BYTES, HUB};

const NAME: &str = "vm-outbound-cli";

#[test]
fn image_missing_from_the_mirror_is_pulled_from_its_registry() -> anyhow::Result<()> {
    let (mut options, directory) = (blank("vm-outbound")?, tempfile::tempdir()?);
    let hub = servers::hub(&options.layout.cache(), directory.path())?;
    let remote = |port| SocketAddr::from(([203, 0, 113, 7], port));
    let dns = servers::nameserver(HUB, Ipv4Addr::new(203, 0, 113, 7))?;
    let stand_ins = Some(
        [(remote(443), hub.address()), (remote(80), servers::web()?), (remote(53), dns)].into(),
    );
    options.outbound = Some(Outbound { nameservers: vec![dns], stand_ins, ..Outbound::default() });
    options.machine =
        Some(Machine { certificates: Some(hub.ca_pem().to_owned()), ..Machine::default() });
    options.topology.subnets.push(Subnet { machines: vec![0], nat: false });
    let rig = Rig::boot(&options)?;
    run_pod(&rig.kubectl, "client", "only-on-hub")?;
    fetch(&rig.kubectl, "client", HUB, 80)?;
    refused(fetch(&rig.kubectl, "client", HUB, 81), "Connection refused")?;
    let over_udp = rig.exec(&["nslookup", "-type=a", HUB, "203.0.113.7"])?;
    ensure!(over_udp.contains("Address: 203.0.113.7\n"), "{over_udp}");
    Ok(())
}

#[test]
fn podium_up_reaches_the_host_and_its_proxy_unless_offline() -> anyhow::Result<()> {
    drop(Cleanup);
    let (ClusterOptions { layout, image, .. }, _cleanup) = (blank(NAME)?, Cleanup);
    let directory = tempfile::tempdir()?;
    let hub = servers::hub(&layout.cache(), directory.path())?;
    let (proxy, port) = (servers::proxy(hub.address())?, servers::web()?.port());
    let dns = servers::nameserver("web.example.test", HOST_ADDRESS)?.to_string();
    let ca = directory.path().join("ca.crt").display().to_string();
    let behind_proxy = |arguments: &[&str]| {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command.args(arguments).args(["--name", NAME]).current_dir(project()).env_clear();
        command.env("PATH", std::env::var("PATH")?).env("SSL_CERT_FILE", &ca);
        command.env("HTTPS_PROXY", format!("http://{proxy}"));
        debian::run(command)
    };
    let image = image.display().to_string();
    let up = ["up", "--nodes=2", "--expect=1", "--image", &image, "--ca-certificates", &ca];
    let kubectl = Tool::kubectl(&layout.cache(), 37, &layout.kubeconfig())?;

    behind_proxy(&[&up[..], &["--dns", &dns]].concat())?;
    let nodes = kubectl.run(&["get", "nodes", "--output=name"])?;
    ensure!(nodes == "node/n1\nnode/n2\n", "{nodes}");
    // The nameserver does not know Docker Hub, so only the proxy leads there.
    run_pod(&kubectl, "online", "only-on-hub")?;
    fetch(&kubectl, "online", HOST_NAME, port)?;
    fetch(&kubectl, "online", "web.example.test", port)?;
    mount_four_large_claims(&kubectl)?;
    kubectl.run(&["delete", "pods", "--all", "--now"])?;
    podium(&["down", "--name", NAME])?;

    behind_proxy(&[&up[..], &["--offline"]].concat())?;
    behind_proxy(&["load", "only-on-hub", "--as", "loaded:1"])?;
    run_pod(&kubectl, "offline", "loaded:1")?;
    for name in [HOST_NAME, "web.example.test"] {
        refused(fetch(&kubectl, "offline", name, port), "bad address")?;
    }
    let connect = format!("nc -w 3 {HOST_ADDRESS} {port}");
    refused(kubectl.run(&["exec", "offline", "--", "sh", "-c", &connect]), "timed out").map(drop)
}

/// Deletes the CLI's cluster when dropped.
struct Cleanup;

impl Drop for Cleanup {
    fn drop(&mut self) {
        let _ = podium(&["down", "--name", NAME, "--force", "--delete"]);
    }
}

fn run_pod(kubectl: &Tool, name: &str, image: &str) -> anyhow::Result<()> {
    kubectl.run(&["run", name, "--image", image, "--command", "--", "sleep", "1000000"])?;
    wait_until_ready(kubectl, name)
}

fn wait_until_ready(kubectl: &Tool, pod: &str) -> anyhow::Result<()> {
    let ready = kubectl.run(&["wait", "--for=condition=Ready", "pod", pod, POD_LIMIT]);
    ready.map(drop).with_context(|| kubectl.run(&["events"]).unwrap_or_default())
}

fn fetch(kubectl: &Tool, pod: &str, host: &str, port: u16) -> anyhow::Result<String> {
    let started = Instant::now();
    let script = format!("set -o pipefail; wget -q -O - http://{host}:{port}/ | wc -c");
    let length = kubectl.run(&["exec", pod, "--", "sh", "-c", &script])?;
    ensure!(length.trim() == BODY_BYTES.to_string(), "{host} sent {length} bytes");
    println!("{BODY_BYTES} bytes from {host}: {:.1}s", started.elapsed().as_secs_f64());
    Ok(length)
}

fn mount_four_large_claims(kubectl: &Tool) -> anyhow::Result<()> {
    let claim = "{accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}";
    let names = ["a", "b", "c", "d"];
    let volumes = names
        .map(|it| format!("{{name: {it}, ephemeral: {{volumeClaimTemplate: {{spec: {claim}}}}}}}"));
    let mounts = names.map(|it| format!("{{name: {it}, mountPath: /{it}}}"));
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: claims}}\nspec: {{volumes: [{}], containers: [\
         {{name: it, image: busybox, command: [sleep, '1000000'], volumeMounts: [{}]}}]}}",
        volumes.join(", "),
        mounts.join(", ")
    );
    kubectl.feed(&["apply", "-f", "-"], &pod)?;
    wait_until_ready(kubectl, "claims")
}
