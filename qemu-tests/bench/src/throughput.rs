//! Cross-node pod network throughput for each overlay mode, compared with the host network.

use anyhow::Context as _;
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content;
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

/// An overlay mode, and the config change that selects it.
type Overlay = (&'static str, fn(&mut Document));

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let overlays: [Overlay; 2] = [
        ("routes", |config| config.cluster.overlay = Some("routes".to_owned())),
        ("VXLAN", |config| config.cluster.overlay = Some("vxlan".to_owned())),
    ];
    let row = |(name, edit_config): Overlay| {
        let options = bench.native_options("bench-throughput", 2)?;
        let rounds = rounds(&ClusterOptions { edit_config, ..options })?;
        Ok(Row::beside(
            format!("pod to pod, {name}"),
            "Mbit/s",
            "host network",
            &rounds,
            Better::Higher,
        ))
    };
    overlays.into_iter().map(row).collect()
}

/// Measures the default overlay in QEMU, because the host's kernel may lack WireGuard.
pub(crate) fn wireguard(bench: &mut Bench) -> anyhow::Result<String> {
    let [pods, hosts] = rounds(&bench.options("bench-wireguard", 2)?)?;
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

fn rounds(options: &ClusterOptions) -> anyhow::Result<Rounds> {
    let (mut rig, [mut pods, mut hosts]) = (Rig::boot(options)?, Rounds::default());
    prepare(&mut rig)?;
    for _ in 0..ROUNDS {
        pods.push(transfer(&rig, "client", "server")?);
        hosts.push(transfer(&rig, "host-client", "host-server")?);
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
    let report: Value = serde_json::from_str(&report).context("iperf3's report")?;
    let bits = report.pointer("/end/sum_received/bits_per_second").and_then(Value::as_f64);
    Ok(bits.context("iperf3 reports no throughput")? / 1e6)
}
