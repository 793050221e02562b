//! Cross-node pod network throughput for each overlay mode, compared with the host network and with a plain VXLAN device.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use podium_init::config::document::Document;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};
use serde_json::Value;

use super::Bench;
use super::comparison::{Better, Rounds, Row};
use super::single_node::LIMIT;
use super::statistics::{Table, median, spread};

const ROUNDS: usize = 5;
const SECONDS: &str = "1";

/// A server on the first machine and a client on the second, in both the pod network and the host network.
const PODS: [(&str, u16, bool); 4] = [
    ("server", 0, false),
    ("client", 1, false),
    ("host-server", 0, true),
    ("host-client", 1, true),
];

/// Runs iperf3 between VXLAN devices in two new namespaces, which a bridge connects as it does native machines. `$0` has
/// the unpacked packages, and `$1` is the duration.
const PLAIN_VXLAN: &str = r#"
    mount -t tmpfs none /run
    ip link add lan up type bridge
    for n in 1 2; do
        ip netns add $n
        ip link add port$n master lan up type veth peer name eth0 netns $n
        ip -n $n address add 192.0.2.$n/24 dev eth0
        ip -n $n link set eth0 up
        ip -n $n link add plain up type vxlan id 1 dev eth0 dstport 4789 remote 192.0.2.$((3 - n))
        ip -n $n address add 198.51.100.$n/24 dev plain
    done
    iperf="env LD_LIBRARY_PATH=$(echo "$0"/usr/lib/*-linux-gnu) $0/usr/bin/iperf3"
    ip netns exec 1 $iperf --server --one-off >/dev/null &
    until ip netns exec 1 ss -Hlt | grep -q .; do kill -0 $!; done
    ip netns exec 2 $iperf -J -t "$1" -c 198.51.100.1"#;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let options = bench.native_options("bench-throughput", 2)?;
    let routes: fn(&mut Document) = |config| config.cluster.overlay = Some("routes".to_owned());
    let routed = rounds(&ClusterOptions { edit_config: routes, ..options }, || Ok(()))?;

    let options = bench.native_options("bench-throughput", 2)?;
    let packages = options.layout.cache().join("iperf3");
    let mut plain = Vec::new();
    let vxlan: fn(&mut Document) = |config| config.cluster.overlay = Some("vxlan".to_owned());
    let tunnelled = rounds(&ClusterOptions { edit_config: vxlan, ..options }, || {
        plain.push(transfer_over_plain_vxlan(&packages)?);
        Ok(())
    })?;
    let row = |name: &str, peer, rounds: &Rounds| {
        Row::beside(format!("pod to pod, {name}"), "Mbit/s", peer, rounds, Better::Higher)
    };
    Ok(vec![
        row("routes", "host network", &routed),
        row("VXLAN", "host network", &tunnelled),
        row("VXLAN, beside a plain device", "plain VXLAN", &[tunnelled[0].clone(), plain]),
    ])
}

fn transfer_over_plain_vxlan(packages: &Path) -> anyhow::Result<f64> {
    let mut shell = Command::new("unshare");
    shell.args(["--net", "--mount", "sh", "-ec", PLAIN_VXLAN]).arg(packages).arg(SECONDS);
    read_throughput(&String::from_utf8(debian::run(shell)?)?)
}

/// Measures the default overlay in QEMU, because the host's kernel may lack WireGuard.
pub(crate) fn wireguard(bench: &mut Bench) -> anyhow::Result<String> {
    let [pods, hosts] = rounds(&bench.options("bench-wireguard", 2)?, || Ok(()))?;
    let mut table = Table::new(
        "Pod to pod between two machines, TCP, one stream: Mbit/s, min / **median** / max of five",
        &["pod network", "host network", "ratio of the medians"],
    );
    table.row(&[
        spread(&pods, 0),
        spread(&hosts, 0),
        format!("{:.2}", median(&pods) / median(&hosts)),
    ]);
    Ok(table.finish())
}

/// `after_round` can measure a further peer.
fn rounds(
    options: &ClusterOptions,
    mut after_round: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<Rounds> {
    let (mut rig, [mut pods, mut hosts]) = (Rig::boot(options)?, Rounds::default());
    prepare(&mut rig)?;
    for _ in 0..ROUNDS {
        pods.push(transfer(&rig, "client", "server")?);
        hosts.push(transfer(&rig, "host-client", "host-server")?);
        after_round()?;
    }
    rig.cluster.shut_down(LIMIT)?;
    Ok([pods, hosts])
}

fn prepare(rig: &mut Rig) -> anyhow::Result<()> {
    let image = content::iperf(&rig.cluster.layout().cache())?;
    rig.cluster.registry().context("the rig has a registry")?.push(&image)?;
    for (name, machine, host) in PODS {
        // The host-network server uses a separate port to avoid a conflict with the other server.
        let port = if host { 5202 } else { 5201 };
        rig.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  nodeName: {}\n  hostNetwork: {host}\n  \
             terminationGracePeriodSeconds: 0\n  containers:\n  - {{name: main, image: iperf3, command: [iperf3, -s, -p, '{port}']}}\n",
            machine_name(machine)
        ))?;
    }
    for (name, ..) in PODS {
        let pod = format!("pod/{name}");
        rig.kubectl.run(&["wait", "--for=condition=Ready", &pod, POD_LIMIT])?;
    }
    Ok(())
}

/// Returns the throughput at the server, in Mbit/s.
fn transfer(rig: &Rig, client: &str, server: &str) -> anyhow::Result<f64> {
    let address = rig.kubectl.run(&["get", "pod", server, "-o", "jsonpath={.status.podIP}"])?;
    let port = if server.starts_with("host") { "5202" } else { "5201" };
    let command = ["iperf3", "-J", "-t", SECONDS, "-c", address.trim(), "-p", port];
    let report = rig.kubectl.run(&[&["exec", client, "--"], command.as_slice()].concat())?;
    read_throughput(&report)
}

fn read_throughput(report: &str) -> anyhow::Result<f64> {
    let report: Value = serde_json::from_str(report).context("iperf3's report")?;
    let bits = report.pointer("/end/sum_received/bits_per_second").and_then(Value::as_f64);
    Ok(bits.context("iperf3 reports no throughput")? / 1e6)
}
