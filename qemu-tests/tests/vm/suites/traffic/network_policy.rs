//! Randomized NetworkPolicy test on a voter and a worker: TCP connectivity between all pairs of six pods, over IPv4 and IPv6, is compared
//! with a model. The worker learns the voter's pods only from their PodRoster.

#[path = "../../../../../orchestrator/network/network-policy-rules/tests/rules/model.rs"]
mod model;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, blank};
use serde_json::{Value, json};

use model::{KEYS, NAMESPACES, PORTS, PolicyModel, namespace_of, ports_of};

const MATRICES: u64 = 4;
const PODS: usize = 6;

fn list(items: impl IntoIterator<Item = Value>) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": items.into_iter().collect::<Value>()})
        .to_string()
}

fn pod(number: usize) -> Value {
    let servers = PORTS.map(|port| format!("httpd -p {port} -h /etc; ")).concat();
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("pod{number}"), "namespace": namespace_of(number)},
        "spec": {
            "nodeName": format!("n{}", 1 + number / 3), "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "server", "image": "busybox", "imagePullPolicy": "IfNotPresent", "ports": ports_of(number),
                "command": ["sh", "-c", format!("{servers}exec sleep 1000000")],
            }],
        },
    })
}

/// Starts the pods and returns their addresses.
fn start_pods(rig: &mut Rig) -> anyhow::Result<Vec<Vec<IpAddr>>> {
    rig.add_ipv6()?;
    rig.until("both nodes to have IPv6", |rig| {
        let nodes = rig.list("/api/v1/nodes")?;
        Ok(nodes.iter().all(|node| node["spec"]["podCIDRs"][1].is_string()).then_some(()))
    })?;
    let namespace =
        |name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    rig.apply(&list(NAMESPACES.map(namespace).into_iter().chain((0..PODS).map(pod))))?;
    let addresses = |number| {
        let (name, namespace) = (format!("pod{number}"), namespace_of(number));
        rig.wait_for_pods(namespace, &[&name])?;
        let said = rig.field(namespace, &format!("pod/{name}"), ".status.podIPs[*].ip")?;
        let addresses: Vec<IpAddr> =
            said.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(addresses.len() == 2, "{name} has {said}");
        Ok(addresses)
    };
    (0..PODS).map(addresses).collect()
}

fn enforce(rig: &Rig, world: &PolicyModel) -> anyhow::Result<()> {
    rig.kubectl.run(&["delete", "networkpolicies", "--all", "--all-namespaces"])?;
    let pods = world
        .pods
        .iter()
        .enumerate()
        .map(|(it, labels)| (format!("pod/pod{it}"), namespace_of(it), labels));
    let namespaces =
        world.namespaces.iter().map(|(name, labels)| (format!("namespace/{name}"), *name, labels));
    for (object, namespace, labels) in pods.chain(namespaces) {
        let labels: Value = KEYS.into_iter().map(|key| (key, json!(labels.get(key)))).collect();
        let patch = json!({"metadata": {"labels": labels}}).to_string();
        rig.kubectl.run(&["patch", "-n", namespace, &object, "--type=merge", "-p", &patch])?;
    }
    rig.apply(&list(world.policies())).map(drop)
}

/// The servers and ports that a pod reaches.
fn reached(rig: &Rig, number: usize, servers: &[IpAddr]) -> anyhow::Result<BTreeSet<String>> {
    let hosts = servers.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" ");
    let ports = PORTS.map(|port| port.to_string()).join(" ");
    let script = format!(
        "for h in {hosts}; do for p in {ports}; do (nc -w 3 $h $p </dev/null >/dev/null && echo $h $p) & done; done; wait"
    );
    let said = rig.shell(namespace_of(number), &format!("pod{number}"), &script)?;
    Ok(said.lines().map(str::to_owned).collect())
}

#[test]
fn random_policies_on_two_machines() -> anyhow::Result<()> {
    let mut options = blank("traffic-policies")?.with_workers(1);
    options.topology.ipv6 = true;
    let mut rig = Rig::boot(&options)?;
    ensure!(rig.voters()?.len() == 1, "one of the machines is a worker");
    let addresses = start_pods(&mut rig)?;
    let servers = addresses.concat();
    for seed in (0..MATRICES).map(|it| rig.cluster.seed().wrapping_add(it)).collect::<Vec<_>>() {
        let (world, begun) = (PolicyModel::draw(seed, &addresses, &[]), Instant::now());
        enforce(&rig, &world)?;
        let mut allowed = 0;
        for (number, own) in addresses.iter().enumerate() {
            let all = servers.iter().flat_map(|server| PORTS.map(|port| (*server, port)));
            let all = all.filter(|(server, port)| {
                world.allows(own[usize::from(server.is_ipv6())], *server, 0, *port)
            });
            let expected: BTreeSet<String> =
                all.map(|(server, port)| format!("{server} {port}")).collect();
            rig.until(&format!("pod{number} to reach what matrix {seed} allows it"), |rig| {
                let found = reached(rig, number, &servers)?;
                let wrong: Vec<_> = found.symmetric_difference(&expected).collect();
                ensure!(
                    wrong.is_empty(),
                    "not as the model says: {wrong:?}\n{}",
                    list(world.policies())
                );
                Ok(Some(()))
            })?;
            allowed += expected.len();
        }
        let (tried, seconds) = (PODS * servers.len() * PORTS.len(), begun.elapsed().as_secs_f64());
        println!(
            "matrix {seed}: {allowed} of {tried} connections pass, as the model says ({seconds:.0} s)"
        );
    }
    Ok(())
}
