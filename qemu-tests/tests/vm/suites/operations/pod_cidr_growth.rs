//! Test of a cluster that exhausts its pod CIDR and adds another.

use anyhow::ensure;
use podium_local_cluster::cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, blank, client_on, project};

/// A Node that takes the last subnet of the first pod CIDR.
const PLACEHOLDER: &str = "{apiVersion: v1, kind: Node, metadata: {name: placeholder}}";

/// Server that responds with the client's source address.
const MIRROR: &str = "mkdir -p /www/cgi-bin
printf '#!/bin/sh\\necho\\necho $REMOTE_ADDR\\n' >/www/cgi-bin/who
chmod +x /www/cgi-bin/who
httpd -p 0.0.0.0:8080 -h /www </dev/null >/dev/null 2>&1";

#[test]
fn a_full_pod_network_grows_under_its_pods() -> anyhow::Result<()> {
    let mut rig = Rig::prepare(&ClusterOptions {
        edit_config: |config| {
            config.cluster.voters = Some(1);
            config.cluster.pod_cidr = Some("10.244.0.0/23".to_owned());
        },
        ..blank("growth")?.with_workers(1)
    })?;
    rig.cluster.machine(0).power_on()?;
    rig.wait_ready()?;
    rig.apply(&client_on("old", "n1"))?;
    rig.wait_for_pods("default", &["old"])?;

    rig.apply(PLACEHOLDER)?;
    let reason = rig.field("kube-system", "troubles/cluster.pod-network", ".reason")?;
    ensure!(reason == "PodNetworkFull", "unexpected reason for an exhausted pod CIDR: {reason:?}");
    rig.apply(&std::fs::read_to_string(project().join("examples/pod-network.yaml"))?)?;
    rig.cluster.machine(1).power_on()?;
    let part = rig.until("n2 to get its part", |rig| {
        Ok(Some(rig.field("default", "node/n2", ".spec.podCIDR")?))
    })?;
    ensure!(part == "10.192.0.0/24", "n2 has {part}");
    rig.kubectl.run(&["delete", "node", "placeholder"])?;
    rig.wait_ready()?;
    rig.apply(&client_on("new", "n2"))?;
    rig.wait_for_pods("default", &["new"])?;

    for (client, server) in [("old", "new"), ("new", "old")] {
        let address = |pod: &str| rig.field("default", &format!("pod/{pod}"), ".status.podIP");
        let (from, to) = (address(client)?, address(server)?);
        rig.strict_shell("default", server, MIRROR)?;
        let ask = format!("timeout 10 wget -qO- http://{to}:8080/cgi-bin/who");
        let seen = rig.until(&format!("{client} to reach {server}"), |rig| {
            rig.strict_shell("default", client, &ask).map(Some)
        })?;
        ensure!(seen == from, "{server} sees {client} as {seen}, and not as {from}");
    }
    Ok(())
}
